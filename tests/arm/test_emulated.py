"""On aarch64, each execution mode has one hash, and its losses agree with those on x86-64."""

import json
import subprocess
import sys

import pytest

from service.settings import ROOT
from tests.arm.measure import STEPS
from tests.numerics.recipes.kernel_jobs import BF16, BF16_HASHES, HASHES, pause_job
from tests.support.kernel_cases import DIGESTS
from workers.common.wire.findings import END, parse_findings

pytestmark = [pytest.mark.arm, pytest.mark.timeout(7200)]
PYTHON = ROOT / ".tools" / "aarch64" / "bin" / "python"
MODES = ("graph", "blocks", "eager")
IN_EACH_PRECISION = pytest.mark.parametrize(
    ("precision", "hashes"), [({}, HASHES), (BF16, BF16_HASHES)], ids=["fp32", "bf16"]
)


def measure(python, machine, *arguments):
    output = subprocess.check_output([python, "-m", "tests.arm.measure", *arguments], cwd=ROOT, text=True)
    result = json.loads(output.splitlines()[-1])
    assert result["machine"] == machine
    return result["found"]


@pytest.fixture(scope="module")
def emulated(tmp_path_factory):
    return measure(PYTHON, "aarch64", "each_way", tmp_path_factory.mktemp("arm"), *MODES)


@pytest.fixture(scope="module")
def native(tmp_path_factory):
    return measure(sys.executable, "x86_64", "alone", tmp_path_factory.mktemp("x86"), *MODES)


@pytest.mark.parametrize("mode", MODES)
def test_two_ranks_and_a_lost_rank_give_the_hash_of_one_rank(emulated, mode):
    one, two, lost = (emulated[mode][way] for way in ("one", "two", "lost"))
    assert (two["hashes"], lost["hashes"]) == (one["hashes"] * 2, one["hashes"])
    assert two["shared"] > 1, "the ranks read each other's gradients from shared memory"
    assert 0 < lost["lost_at"] < STEPS


@pytest.mark.parametrize("mode", MODES)
def test_the_losses_agree_with_x86(emulated, native, mode):
    expected = dict(native[mode]["losses"])
    assert len(set(expected.values())) == STEPS
    assert dict(emulated[mode]["one"]["losses"]) == pytest.approx(expected, rel=1e-5)


def test_the_self_test_finds_the_private_interfaces():
    output = subprocess.check_output([PYTHON, "-m", "workers.compute.internals.selftest"], cwd=ROOT, text=True)
    assert END in output.splitlines()
    missing = [interface for interface, _, _ in parse_findings(output)]
    only_on_x86 = "libdnnl: the matmul primitive", "libmindspore_ops_cpu: oneDNN's primitives"
    assert missing == [f"{name} in an audited release" for name in only_on_x86]


@pytest.mark.parametrize(("python", "machine"), [(PYTHON, "aarch64"), (sys.executable, "x86_64")], ids=["arm", "x86"])
def test_every_thread_of_a_rank_flushes_subnormals(python, machine, tmp_path):
    found = measure(python, machine, "subnormals", tmp_path)
    assert found.pop("unpinned") == 256 * 256
    assert found == dict.fromkeys(found, 0)


def test_the_cpu_kernels_have_the_results_of_x86():
    """The module fails if its digest of the bf16 products differs."""
    assert json.loads(subprocess.check_output([PYTHON, "-m", "tests.support.kernel_cases"], cwd=ROOT)) == DIGESTS


def run_jobs(folder, precision, *names):
    command = PYTHON, "-m", "tests.numerics.recipes.kernel_jobs", folder, *names, *["--bf16"] * bool(precision)
    return json.loads(subprocess.check_output(command, cwd=ROOT, text=True).splitlines()[-1])


@IN_EACH_PRECISION
def test_jobs_on_the_cpu_kernels_have_the_hashes_of_x86(tmp_path, precision, hashes):
    assert run_jobs(tmp_path, precision) == hashes


@IN_EACH_PRECISION
def test_a_job_on_the_cpu_kernels_moves_from_x86(tmp_path, precision, hashes):
    pause_job("full", tmp_path / "full", **precision)
    assert run_jobs(tmp_path, precision, "full") == {"full": hashes["full"]}
