"""The acceptance run's comparisons, device selection and report."""

import json
import math
import os
import subprocess
import threading

import pytest
from typer.testing import CliRunner

from api.cli.__main__ import app
from api.doctor import isolation
from api.doctor.errors import CheckFailed
from api.doctor.report import Report, Result
from api.doctor.training import TOLERANCES, check_learning, compare_losses, compare_results
from tests.support.messages import pattern
from workers.common.wire.devices import DeviceStatus
from workers.common.wire.findings import split_exit_codes, write_end, write_finding
from workers.host.telemetry import DeviceUsage
from workers.tools import device_check
from workers.tools.device_check import explain_missing_hccl, find_obstacles
from workers.tools.workload import reference


@pytest.mark.parametrize("found", [[1.0], [1.0, 2.1], [math.nan, 2.0], [1.0, math.inf]])
def test_wrong_losses_fail(found):
    assert compare_losses([1.005, 2.0], [1.0, 2.0], 0.01) == pytest.approx(0.005)
    with pytest.raises(CheckFailed):
        compare_losses(found, [1.0, 2.0], 0.01)


def test_a_sum_instead_of_a_mean_of_two_gradients_exceeds_the_tolerances(monkeypatch):
    expected = reference.train(20)
    monkeypatch.setattr(reference, "LEARNING_RATE", 2 * reference.LEARNING_RATE)
    with pytest.raises(CheckFailed):
        compare_losses(reference.train(20), expected, max(TOLERANCES.values()))


@pytest.mark.parametrize("field", ["ledger", "weights_sha256"])
def test_results_must_be_identical(field):
    baseline = {"ledger": "a", "weights_sha256": "b"}
    compare_results(dict(baseline), baseline)
    with pytest.raises(CheckFailed):
        compare_results(baseline | {field: "c"}, baseline)


def test_busy_and_faulty_npus_are_left_alone(tmp_path):
    for number in range(3):
        (tmp_path / f"davinci{number}").touch()
    statuses = [DeviceStatus("npu", 0), DeviceStatus("npu", 2, health="failed", detail="Alarm")]
    found = find_obstacles("npu", DeviceUsage(statuses, {0: [77]}), {}, tmp_path)
    assert found == {"0": "in use by process 77", "1": "", "2": "faulty: Alarm"}


@pytest.mark.parametrize(
    ("finding", "fails_as_root", "cause"),
    [
        ("access", False, "why$"),
        ("device", False, pattern("doctor_team_restricted", why="why")),
        ("matmul", True, pattern("doctor_device_unusable", why="why")),
    ],
    ids=["device file", "restrictions", "device"],
)
def test_a_team_is_tested_on_each_device(tmp_path, monkeypatch, capsys, finding, fails_as_root, cause):  # noqa: PLR0913, PLR0917
    def compute(device, *, may_fail=True):
        has_failed = may_fail and device == "5"
        return subprocess.CompletedProcess([], 0, json.dumps([finding, not has_failed, "why"]), "")

    def run_step(variables):
        os.environ.update(variables, ASCEND_RT_VISIBLE_DEVICES="2,5,7")
        device_check.check_as_team("npu", "python")
        return 0, capsys.readouterr().out, ""

    teams = set()
    together = threading.Barrier(3, timeout=30)

    def run_as_team(node, team, kind, device, *rest):
        teams.add(team)
        together.wait()
        return compute(device)

    def run_as_root(command, env, **options):
        return compute(env["ASCEND_RT_VISIBLE_DEVICES"], may_fail=fails_as_root)

    monkeypatch.setattr(isolation, "check_isolation", lambda settings: None)
    monkeypatch.setattr(device_check, "run_as_team", run_as_team)
    monkeypatch.setattr(subprocess, "run", run_as_root)
    with pytest.raises(CheckFailed, match=f"^a team's process cannot use NPU 5: {cause}"):
        isolation.check_team_access(tmp_path, run_step)
    assert len(teams) == 3


@pytest.mark.parametrize("is_complete", [True, False])
def test_a_crash_is_blamed_on_isolation_only_before_the_end_of_the_check(monkeypatch, capsys, is_complete):
    if is_complete:
        write_finding("matmul", True, "deterministic")
        write_end()
    crashed = subprocess.CompletedProcess([], -11, capsys.readouterr().out, "the stack")
    monkeypatch.setattr(device_check, "run_as_team", lambda *arguments: crashed)
    monkeypatch.setattr(subprocess, "run", lambda command, **options: subprocess.CompletedProcess([], 0, "", ""))
    why = device_check.explain_team_failure(None, "npu", "0", "python")
    assert bool(why) != is_complete
    assert ("code -11" in why) != is_complete
    output, log = capsys.readouterr()
    assert (split_exit_codes(0, output), log) == ((0, [-11] if is_complete else []), "the stack")


def test_an_interrupted_run_names_its_unfinished_checks():
    report = Report("cpu", planned=["kill", "script", "throughput"], results=[Result("kill", True, "")])
    assert report.describe_verdict().endswith("Not finished: script, throughput.")


def test_a_gpu_is_busy_by_its_memory(tmp_path):
    statuses = [DeviceStatus("gpu", index, memory_used=used << 20) for index, used in enumerate((4, 4, 9000))]
    found = find_obstacles("gpu", DeviceUsage(statuses, {}), {"CUDA_VISIBLE_DEVICES": "1,2"}, tmp_path)
    assert found == {"1": "", "2": "in use: 9000 MiB allocated"}
    assert list(find_obstacles("gpu", DeviceUsage(statuses, {}), {}, tmp_path)) == ["0", "1", "2"], "as on WSL"


def test_an_npu_of_another_container_is_busy_by_its_memory(tmp_path):
    chips = (("910B4", 2800, 32768), ("910B4", 26838, 32768), ("310B4", 14541, 15610))
    statuses = [
        DeviceStatus("npu", index, model, memory_used=used << 20, memory_total=total << 20)
        for index, (model, used, total) in enumerate(chips)
    ]
    found = find_obstacles("npu", DeviceUsage(statuses, {}), {"ASCEND_RT_VISIBLE_DEVICES": "0,1,2"}, tmp_path)
    assert found == {"0": "", "1": "in use: 26838 MiB allocated", "2": ""}


def test_a_lost_gpu_without_an_index_is_not_free(tmp_path):
    (tmp_path / "nvidia0").touch()
    lost = DeviceStatus("gpu", None, health="failed", detail="GPU is lost")
    assert find_obstacles("gpu", DeviceUsage([lost], {}), {}, tmp_path) == {"0": "faulty: GPU is lost"}


@pytest.mark.parametrize(
    ("states", "is_complete", "verdict"),
    [((True, None), True, "PASSED"), ((False, True), True, "FAILED"), ((True, True), False, "INCOMPLETE")],
)
def test_verdict(states, is_complete, verdict):
    report = Report("npu", results=[Result("check", state, "") for state in states], is_complete=is_complete)
    assert (report.describe_verdict().partition(":")[0], report.has_passed) == (verdict, verdict == "PASSED")


def test_the_report_masks_credentials_and_keeps_its_structure():
    result = Result("kill", False, "a | b\nt0ken", 1.0, "```\nBearer t0ken at https://me:pa55@mirror/simple")
    text = Report("npu", results=[result], secrets=["t0ken"]).render()
    assert "| BAD | kill | 1.0 | a \\| b **** |" in text
    assert "``````text\n```\nBearer **** at https://****\n``````" in text


@pytest.mark.parametrize(
    "argv",
    [
        "--device tpu",
        "--device cpu --check kil",
        "--check kill",
        "--node a --node b",
        "--device cpu --check hccl",
        "--device gpu --node a --node b",
        "--device npu --node a --node b --check kill",
        "--operator MatMul",
        "--python /bin/python",
        "--device cpu --report no/r",
    ],
)
def test_invalid_options_are_refused_before_anything_runs(argv, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert CliRunner().invoke(app, ["doctor", *argv.split()]).exit_code == 3
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(("outcome", "losses"), [("skipped", [2, 1]), ("passed", [2, 2]), ("passed", [2, math.nan])])
def test_a_fine_tune_must_be_compared_and_must_learn(outcome, losses):
    check_learning({"conformance": [{"outcome": "passed"}]}, [2, 1])
    with pytest.raises(CheckFailed):
        check_learning({"conformance": [{"outcome": outcome, "text": "why"}]}, losses)


def test_only_an_absent_hccl_skips_the_script(tmp_path):
    assert explain_missing_hccl("libabsent.so") == "CANN has no libabsent.so"
    assert "has no all-reduce" in explain_missing_hccl("libc.so.6")
    (broken := tmp_path / "libhccl.so").write_text("not a library")
    assert explain_missing_hccl(str(broken)) == ""
