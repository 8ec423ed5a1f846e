"""Results depend on `threads` alone, not on the core count, the affinity mask or timing."""

import json
import os
import subprocess
import sys

import pytest

from service.settings import ROOT
from tests.numerics.runtime.operator_table import Setting, compare_runs, run_setting
from tests.support.ranks.runs import GPT
from tests.support.ranks.simulated_cores import confine_to_cores

pytestmark = pytest.mark.mindspore
SPLIT_BY_CORES = ["operator batch matmul, transposed", "operator Conv2d same"]
CASES = [*SPLIT_BY_CORES, "operator product of denormals", "optimizer RMSProp"]


def test_one_thread_on_64_cores_matches_plain_mindspore_on_a_one_core_machine():
    plain = run_setting(Setting(1, is_simulated=True, flags=("--unpinned",), is_avx2=True), SPLIT_BY_CORES)
    control = run_setting(Setting(64, is_simulated=True, flags=("--unpinned",), is_avx2=True), SPLIT_BY_CORES)
    pinned = run_setting(Setting(64, is_simulated=True, is_avx2=True), SPLIT_BY_CORES)
    assert [compare_runs([plain, pinned], case) for case in SPLIT_BY_CORES] == ["equal", "equal"]
    assert "differs" in [compare_runs([plain, control], case) for case in SPLIT_BY_CORES]


@pytest.mark.endurance
def test_many_threads_repeat_their_results_on_any_machine():
    runs = [run_setting(setting, CASES) for setting in (Setting(1, 7), Setting(64, 7, is_simulated=True))]
    assert {case: compare_runs(runs, case) for case in CASES} == dict.fromkeys(CASES, "equal")


def test_a_build_that_cannot_be_pinned_reports_its_core_count():
    code = "from workers.compute.internals import thread_pools as p; p.CORE_COUNT_SYMBOLS['libmindspore'] = b'absent'"
    command = [*confine_to_cores(1), sys.executable, "-c", f"{code}; print(p.pin_thread_pools(1))"]
    assert subprocess.check_output(command, cwd=ROOT, text=True).strip() == f"1 of {os.cpu_count()} cores"


@pytest.mark.endurance
def test_the_gpt_example_has_one_hash_on_one_core_and_on_two():
    options = ["--set", "steps=2", "--set", "shard_batch=3", "--set", "params.parts=4", "--json"]
    command = [sys.executable, "-m", "api.cli", "local", str(GPT), *options]
    one, two = (json.loads(subprocess.check_output([*confine_to_cores(n), *command], cwd=ROOT)) for n in (1, 2))
    assert one["weights_sha256"] == two["weights_sha256"]
