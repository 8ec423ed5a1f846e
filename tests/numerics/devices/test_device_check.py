"""The acceptance run of `muster doctor --device`, on the CPU, on emulated NPUs and on simulated GPUs."""

import os
import re
import signal
import subprocess
import sys
from contextlib import closing
from tempfile import TemporaryDirectory
from typing import NoReturn
from unittest.mock import patch

import mindspore as ms
import pytest

from api.doctor.training import CHECKS
from tests.cann.node import create_node
from tests.cann.worker import Worker
from tests.isolation.installation import create_environment, needs_root, public_folder
from tests.support.acceptance import MUSTER, finish_doctor, list_processes, run_doctor, start_doctor
from tests.support.eventually import eventually
from tests.support.messages import has_code, pattern
from tests.support.ranks.runs import train
from tests.support.service_fixture import TINY
from workers.common.messages.reason import MESSAGES
from workers.common.wire.findings import END
from workers.compute.checks import determinism, speed
from workers.compute.checks.operator_cases import Case
from workers.compute.device import faults
from workers.compute.operators.fused import draw_tensors

pytestmark = pytest.mark.mindspore
SIMULATED = {"MUSTER_SIMULATE_DEVICES": "1", "CUDA_VISIBLE_DEVICES": "0,1"}


def test_check_covers_operators_and_transfers(tmp_path) -> None:
    ended = run_doctor(tmp_path, "--device cpu --check operators --operator matmul --operator Adam --operator Lamb")
    assert ended.code == 0, ended.report
    assert ended.rows["device"][1].startswith("CPU ")
    assert "GB/s, device to host" in ended.rows["transfer"][1]
    assert ended.rows["matmul"] == ended.rows["Adam"] == ("ok", "deterministic")
    assert ended.list_checks("-") == ["Lamb"]


@pytest.mark.sample(1)
@pytest.mark.parametrize("step", ["internals", "operators", "compute", "speed"])
def test_a_complete_check_marks_its_end(tmp_path, step) -> None:
    device = "npu" if step == "speed" else "cpu"
    variables = create_node(tmp_path, tracing=False).variables if device == "npu" else {}
    arguments = ["matmul"] if step == "operators" else []
    command = [sys.executable, "-m", "workers.tools.device_check", step, device, sys.executable, *arguments]
    done = subprocess.run(command, env=os.environ | variables, capture_output=True, text=True, check=False)
    assert END in done.stdout.splitlines(), done.stderr


def is_gradient_repeatable(is_deterministic):
    speed.configure(is_deterministic=is_deterministic)
    x, weight = draw_tensors([(4, 16), (16,)], ms.float32)
    differentiate = ms.grad(lambda x: ms.ops.rms_norm(x, weight)[0])
    return len({differentiate(x).asnumpy().tobytes() for _ in range(2)}) == 1


@pytest.mark.parametrize("is_deterministic", [True, False])
def test_kernels_are_timed_in_the_mode_that_the_report_names(tmp_path, is_deterministic) -> None:
    with closing(Worker(create_node(tmp_path, tracing=False), target="")) as worker:
        assert worker.call(is_gradient_repeatable, is_deterministic) == is_deterministic


def test_failure_is_not_reported_as_a_missing_kernel(monkeypatch: pytest.MonkeyPatch) -> None:
    def fails(case: Case, calls: int) -> NoReturn:
        raise RuntimeError("Launch kernel failed: MatMul")

    monkeypatch.setattr(determinism, "run_operator", fails)
    assert list(determinism.check_determinism(["matmul"])) == [
        ("matmul", False, "failed: Launch kernel failed: MatMul")
    ]


def test_a_device_fault_is_not_blamed_on_the_following_operators(monkeypatch: pytest.MonkeyPatch) -> None:
    def fails(case: Case, calls: int) -> NoReturn:
        raise RuntimeError("Sync stream failed:Ascend_0")

    monkeypatch.setattr(determinism, "run_operator", fails)
    monkeypatch.setattr(faults, "_has_accelerator", lambda: True)
    findings = [(name, passed) for name, passed, _ in determinism.check_determinism(["matmul", "relu"])]
    assert findings == [("matmul", False), ("remaining operators", None)]


def test_unusable_python_skips_the_other_checks(tmp_path) -> None:
    ended = run_doctor(tmp_path, "--device cpu --python /no/python")
    assert (ended.code, ended.list_checks("BAD")) == (1, ["python"])
    assert ended.list_checks("-") == ["internals", "operators", "isolation", *CHECKS]
    assert has_code(ended.rows["python"][1], "heard_python_broken")


def test_missing_device_is_reported(tmp_path) -> None:
    ended = run_doctor(tmp_path, "--device gpu", CUDA_VISIBLE_DEVICES="")
    assert (ended.code, ended.list_checks("BAD")) == (1, ["devices"])


@pytest.mark.endurance
def test_a_device_that_mindspore_cannot_use_fails_with_a_remedy(tmp_path) -> None:
    ended = run_doctor(tmp_path, "--device npu --check operators --check kill", ASCEND_RT_VISIBLE_DEVICES="0")
    assert (ended.code, ended.list_checks("-")) == (1, ["kill"])
    assert has_code(ended.rows["device"][1], "refused_no_npu")


def test_a_simulated_npu_gives_the_weights_of_the_cpu(tmp_path, monkeypatch) -> None:
    expected = train(TINY, 1, tmp_path / "cpu", epochs=1).result
    monkeypatch.setenv("MUSTER_SIMULATE_DEVICES", "1")
    run = train(TINY, 1, tmp_path / "npu", epochs=1, resources={"npu": 1})
    assert any(record.name == "host_device_bytes" for record in run.records)
    assert run.result.weights_sha256 == expected.weights_sha256


@needs_root
@pytest.mark.ray
@pytest.mark.parametrize(
    "selection",
    [
        "--check isolation --check finetune --check throughput --check hccl_ordering --check hccl_speed",
        pytest.param("", marks=pytest.mark.endurance),
    ],
    ids=["fine-tune", "all checks"],
)
def test_emulated_npus_pass_and_the_report_says_what_was_not_tested(tmp_path, selection) -> None:
    # Landlock lets a team write in /tmp, as it must to the device files.
    with public_folder() as folder, TemporaryDirectory(dir="/tmp") as devices:
        python, code = create_environment(folder)
        node = create_node(folder, memory_gib=1, tracing=False, device_folder=devices).publish(python, code)
        ended = run_doctor(tmp_path, f"--device npu {selection}", (python, *MUSTER[1:]), **node.variables)
    assert ended.code == 0, ended.report
    assert {"isolation", "finetune", "hccl_ordering"} <= set(ended.list_checks("ok")), ended.report
    assert ended.rows["finetune"][1].startswith("LoRA in bf16")
    assert has_code(ended.rows["finetune"][1], "fused_used", name=".*attention.*")
    assert not set(CHECKS).intersection(ended.list_checks("-")), ended.report
    assert ("Only the selected checks" in ended.report) == bool(selection)
    assert has_code(ended.rows["hccl_speed"][1], "doctor_speed_inconclusive")
    assert has_code(ended.rows["hccl_record"][1], "doctor_record_kept" if selection else "doctor_record_node")
    assert has_code(ended.report, "acceptance_emulated")
    assert has_code(ended.report, "acceptance_reduced")
    labels = [row[0] for row in ended.read_table("Measurements")]
    measured = {code for code in MESSAGES if code.startswith("measured_")} - {"measured_layer"}  # only at full size
    assert [code for code in measured if not any(re.match(f"{pattern(code)}<br>", label) for label in labels)] == []
    tuned = [row for row in ended.read_table("Hashes") if row[1].startswith("finetune")]
    assert [(row[2].split()[0], row[3]) for row in tuned] == [("ranks=1", tuned[0][3]), ("ranks=2", tuned[0][3])]
    hashes = {(row[0], row[3]) for row in ended.read_table("Hashes")}
    assert len(hashes) == len(dict(hashes)), "each program has one hash"
    assert str(tmp_path) not in ended.report


@pytest.mark.ray
@pytest.mark.endurance
@pytest.mark.parametrize("device", ["cpu", "gpu"])
def test_all_checks_pass(tmp_path, device) -> None:
    """Simulated accelerators use the copying transfer mode."""
    ended = run_doctor(tmp_path, f"--device {device} --operator matmul", **({} if device == "cpu" else SIMULATED))
    skipped = ["bf16"] if device == "cpu" else ["overlap", "bf16"]
    assert (ended.code, [name for name in ended.list_checks("-") if name != "isolation"]) == (0, skipped), ended.report
    assert set(CHECKS) < set(ended.rows)
    assert ("simulated on the CPU" in ended.report) == (device != "cpu")


@pytest.mark.ray
@pytest.mark.endurance
def test_one_device_is_shared_and_a_failure_does_not_stop_the_run(tmp_path) -> None:
    one_core = ("taskset", "-c", str(min(os.sched_getaffinity(0))), *MUSTER)
    ended = run_doctor(tmp_path, "--device cpu --operator unknown --check two_ranks --check script", one_core)
    assert (ended.code, ended.list_checks("BAD")) == (1, ["unknown", "operators"])
    assert ended.rows["two_ranks"][0] == "ok"
    assert ended.rows["script"][1].startswith("ranks=1 ")
    assert "Only one device" in ended.report


@pytest.mark.ray
@pytest.mark.endurance
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_an_interrupted_run_leaves_a_report_and_no_process(tmp_path, number) -> None:
    process = start_doctor(tmp_path, "--device cpu --check one_rank")
    eventually(lambda: list(tmp_path.glob("tmp/*/home/scratch/*/*")), 200)
    process.send_signal(number)
    if number == signal.SIGTERM:
        assert finish_doctor(tmp_path, process).code == 1
    process.wait()
    eventually(lambda: not list_processes(tmp_path), 60)
    assert "INCOMPLETE" in (tmp_path / "report.md").read_text()


def describe_saturation(chip):
    from workers.compute.checks import determinism

    device = type(determinism.get_device("npu"))
    with patch.object(determinism.np, "isinf", determinism.np.isnan), patch.object(device, "read_name", lambda _: chip):
        return {name: passed for name, passed, _ in determinism._check_arithmetic("npu")}["overflow"]


def test_saturation_fails_unless_the_chip_is_a_910a(npu):
    assert [npu.call(describe_saturation, chip) for chip in ("Ascend910ProB", "Ascend910B2")] == [None, False]
