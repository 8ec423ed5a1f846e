"""The report of `muster doctor --device`: what it hides, what it measures, and that it is written in any case."""

import json
import os
import re
import socket
import subprocess
from contextlib import contextmanager, nullcontext
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from typer.testing import CliRunner

from api.cli.__main__ import app
from api.doctor import jobs, run, speed
from api.doctor.errors import CheckFailed
from api.doctor.processes import run_module
from api.doctor.report import Measurement, Report, Result
from tests.support.acceptance import Outcome
from tests.support.eventually import eventually
from tests.support.messages import has_code
from workers.common.messages.reason import MESSAGES, Reason
from workers.common.wire.findings import END, LATE_EXIT
from workers.common.wire.hccl import HcclStatus, decide_hccl

ENVIRONMENT = {
    "HF_TOKEN": "plain-s3cr3t",
    "OBS_SK": "short|s3cr3t key",
    "ANY_NAME": "s3cr3t+that/is+long+enough",
    "https_proxy": "http://s3cr3t-login:s3cr3t-pass@s3cr3t-proxy.corp:3128",
    "USER": "s3cr3t-user",
}
HOST = "s3cr3t-host.s3cr3t-firm.example"
MACHINE = "s3cr3t-machine"
PLANTED = [
    *ENVIRONMENT.values(),
    *(
        "s3cr3t-login",
        "s3cr3t-pass",
        "host='s3cr3t-proxy.corp'",
        "s3cr3t-operator",
        HOST,
        "S3CR3T-HOST",
        f"{MACHINE}/npu0",
    ),
    *("hf_" + "s3cr3t" * 6, "Authorization: Basic s3cr3t1", "Bearer s3cr3t2", "--api-key s3cr3t3"),
    *('error: {"password": "my s3cr3t"}', "access_token=s3cr3t4", "s3://s3cr3t-bucket/s3cr3t?sig=s3cr3t"),
    "-----BEGIN RSA PRIVATE KEY-----\ns3cr3t\n-----END RSA PRIVATE KEY-----",
    *("s3cr3t@s3cr3t.cn", "-I/home/s3cr3t/x", "/usr/bin:/data/s3cr3t.x", "位于/data/张s3cr3t/env/bin/python"),
    '"/data/s3cr3t/workers/s3cr3t/workers/rank/trainer.py"',
]
ADDRESSES = ["10.73.73.1:6379", "node:192.168.73.73.", "[fd00:73::73]", "fe80::73:73", "73:73:73:0a:bc:73"]
INVENTORY = {"python": "python", "software": "Python 3.11.9, CANN 9.1.0", "warnings": [], "no_collectives": ""}
INVENTORY |= {"cpu": "aarch64 0x48/0xd01", "firmware": "7.1.0.4", "machine": MACHINE, "devices": {"0": ""}}
STATUS = {"index": 0, "model": "910B3", "driver": "24.1.0.3", "detail": "", "memory_total": 64 << 30}


@pytest.fixture
def doctor(tmp_path, monkeypatch):
    """Return a function that runs the command on one NPU. `tool` replaces the helper processes."""
    monkeypatch.setenv("MUSTER_HOME", str(tmp_path))
    monkeypatch.setenv("LC_ALL", "C.UTF-8")
    monkeypatch.setattr(run.AcceptanceRun, "_start_service", lambda self: 1 / 0)
    monkeypatch.setattr(speed, "MIN_DISK_BYTES", 0)

    def invoke(check, tool, status=STATUS, inventory=INVENTORY, report=tmp_path / "report.md"):
        def run_tool(argv, *_):
            found = json.dumps(inventory | {"statuses": [status]})
            return (0, found, "") if argv[1] == "inventory" else tool(*argv[4:])

        monkeypatch.setattr(run, "run_module", run_tool)
        ended = CliRunner().invoke(app, ["doctor", "--device=npu", f"--check={check}", f"--report={report}"])
        return Outcome(ended.exit_code, report.read_text("utf-8") if report.is_file() else ""), ended.output

    return invoke


def print_findings(*findings):
    return "".join(json.dumps(finding) + "\n" for finding in findings)


def time_tasks(*tasks):
    seconds = "0.0016" if tasks[:1] == ("--nondeterministic",) else "0.002"
    return 0, print_findings(*((task, True, seconds) for task in tasks if not task.startswith("--"))), ""


def test_no_source_of_text_brings_a_secret_into_the_file(doctor, tmp_path, monkeypatch):
    os.environ |= ENVIRONMENT | {"ASCEND_HOME_PATH": "/home/s3cr3t/Ascend"}
    monkeypatch.setattr(socket, "gethostname", lambda: HOST)
    (tmp_path / "operator.token").write_text("s3cr3t-operator\n")
    names = " ".join(PLANTED)
    text = " ".join([names, *ADDRESSES, "END"])
    inventory = INVENTORY | {"warnings": [text], "software": f"{names} END", "cpu": f"{names} END"}
    findings = print_findings((text, False, text))
    ended, output = doctor("operators", lambda: (1, findings, text), STATUS | {"detail": f"{names} END"}, inventory)
    assert ended.report.count(" END") == 11, "the limits, three facts, four cells and a log"
    assert "s3cr3t" not in ended.report.lower()
    assert "73" not in ended.report.partition("Started")[0] + ended.report.partition("## Checks")[2]
    assert "plain-s3cr3t" not in output
    assert "/data/s3cr3t.x" in output, "a remedy in the terminal needs its paths"


def test_messages_measurements_and_hashes_are_masked_too():
    text = Reason.of("doctor_job_failed", why="s3cr3t at 10.73.73.1")
    report = Report("npu", results=[Result("a", False, text)], hashes=[(text,) * 4], secrets=["s3cr3t"])
    report.measurements.append(Measurement(text, "ms", 1, ()))
    assert report.render().count("**** at ****") == 12


def test_a_mistake_in_the_setup_of_the_npus_fails_the_device_check(doctor):
    mistake = Reason.of("npu_selection_unordered", value="1,0", numbers="0,1")
    ended, _ = doctor("operators", time_tasks, inventory=INVENTORY | {"mistake": mistake})
    assert (ended.code, ended.rows["devices"][1]) == (1, mistake)


@pytest.mark.parametrize(("end", "code"), [("", 1), (END, 0)], ids=["before", "after"])
def test_a_crash_fails_a_check_only_before_its_end(doctor, end, code):
    ended, _ = doctor("operators", lambda: (-11, print_findings(("matmul", True, "deterministic")) + end, ""))
    assert ended.code == code


@pytest.mark.parametrize(
    ("check", "code", "output", "warned"),
    [
        ("internals", -11, END, "internals"),
        ("operators", -11, END, "operators"),
        ("throughput", -11, END, "kernels"),
        ("isolation", 0, f"{LATE_EXIT}-11", "isolation"),
        ("operators", 0, END, None),
    ],
)
def test_a_crash_after_the_end_of_a_check_is_a_warning(doctor, monkeypatch, check, code, output, warned):  # noqa: PLR0913, PLR0917
    monkeypatch.setattr("api.doctor.isolation.check_isolation", lambda settings: None)
    ended, terminal = doctor(check, lambda *tasks: (code, time_tasks(*tasks)[1] + output, "the stack"))
    assert ended.rows[warned or check][0] == "ok"
    assert ("the stack" in ended.report) == bool(warned)
    for text in (ended.report, " ".join(terminal.split())):
        assert bool(has_code(text, "doctor_late_crash", check=warned or check)) == bool(warned)


def test_versions_and_what_a_traceback_needs_are_kept(doctor):
    kept = ["/dev/davinci0", "/usr/local/Ascend/cann", "127.0.0.1:80", "12:30:45", "0000:c1:00.0", "ops::Add", "5 GB/s"]
    tails = ["/site-packages/mindspore/nn/cell.py", "/workers/rank/trainer.py", "/libhccl.so"]
    ended, _ = doctor("operators", lambda: (1, "", " ".join([*kept, *(f"/data/x{tail}" for tail in tails)])))
    assert " ".join([*kept, *(f"****{tail}" for tail in tails)]) in ended.report
    for version in ("driver 24.1.0.3", "model 910B3", "Firmware: 7.1.0.4", "CANN 9.1.0", "CPU: aarch64 0x48/0xd01"):
        assert version in ended.report
    assert "emulator" not in ended.report


def test_kernel_times_are_shown_beside_the_assumptions_for_the_chip(doctor, monkeypatch):
    monkeypatch.setattr(speed.assumed, "EFFICIENCIES", (0.5, 1))
    ended, _ = doctor("throughput", time_tasks)
    rows = {label.partition("<br>")[0]: values for label, *values in ended.read_table("Measurements")}
    assert rows[Reason.of("measured_launch")][0] == "2,000 μs"
    assert rows[Reason.of("measured_memory")] == ["805 GB/s", "800–1,600 GB/s"]
    assert rows[Reason.of("measured_matmul", shape="4096 × 4096 × 12288")] == ["206 TFLOPS", "148–295 TFLOPS"]
    assert rows[Reason.of("measured_attention_gradient", tokens=4096)] == ["2 ms", "1.63–3.26 ms"]
    slowdowns = [values[0] for label, values in rows.items() if has_code(label, "measured_determinism")]
    assert slowdowns == ["1.25 ×"] * (len(speed.FULL.lengths) + len(speed.FULL.document_lengths))
    assert (ended.code, ended.list_checks("BAD")) == (1, ["service"]), "they do not need the service"


def test_a_crash_keeps_the_earlier_measurements_and_names_the_next(doctor):
    ended, _ = doctor("throughput", lambda *tasks: (-11, time_tasks(*tasks[:3])[1], "core dumped"))
    assert len(ended.read_table("Measurements")) == 3
    assert has_code(ended.rows["kernels"][1], "acceptance_not_measured", what=Reason.of("measured_memory"))
    assert "core dumped" in ended.report


def test_a_chip_without_bf16_is_not_compared_with_the_estimates(doctor):
    ended, _ = doctor("throughput", time_tasks, STATUS | {"model": "910ProB"})
    assert (ended.rows["kernels"][0], ended.read_table("Measurements")) == ("-", [])


def test_a_310p_skips_the_hccl_checks(doctor, monkeypatch):
    monkeypatch.setattr(run.AcceptanceRun, "_start_service", lambda self: setattr(self, "_service", Mock()) or "")
    ended, _ = doctor("hccl", None, STATUS | {"model": "310P3"}, INVENTORY | {"devices": {"0": "", "1": ""}})
    assert ended.code == 0, ended.report
    assert has_code(ended.rows["hccl_start"][1], "hccl_chip_unsupported", chip="310P3")
    assert has_code(decide_hccl(HcclStatus("a", {"chip": "310P3"})).reason, "hccl_chip_unsupported")


@pytest.mark.parametrize(("devices", "runs"), [(1, [1, 1, 1]), (16, [1, 1, 1, 8])])
def test_the_recipe_runs_at_each_length_and_must_have_one_hash_on_all_devices(tmp_path, monkeypatch, devices, runs):
    monkeypatch.setattr(speed, "MIN_DISK_BYTES", 0)
    monkeypatch.setattr(speed.tiny_model, "write_tiled_model", lambda folder, _: folder)
    monkeypatch.setattr(speed.tiny_model, "write_sequences", lambda path, *_: path)
    launched = []

    @contextmanager
    def launch(name, ranks, code, **fields):
        launched.append(ranks)
        points = [{"step": step, "value": ranks * (35_000 if step > 2 else 1)} for step in range(1, 5)]
        client = SimpleNamespace(rows=lambda *_, **__: points)
        yield SimpleNamespace(id="", client=client, finish=lambda: {"ledger": "", "weights_sha256": str(ranks)})

    report = Report("npu")
    checks = speed.SpeedChecks(report, "910B2", 64 << 30, tmp_path)
    with pytest.raises(CheckFailed) if devices > 1 else nullcontext():
        checks.check_recipe(SimpleNamespace(device_count=devices, launch=launch))
    assert launched == runs
    assert {each.format_values()[0] for each in report.measurements} == {"33.3 %", "0.0762 ms"}


def test_the_script_is_not_listed_among_the_jobs_that_must_have_one_hash():
    names = [jobs._name_program(jobs.WORKLOAD, fields) for fields in ({}, {"script": ["script.py"]})]
    assert names == ["workload, graph, fp32", "script.py"]


def test_the_all_to_all_is_compared_with_the_links_that_it_can_use(monkeypatch):
    monkeypatch.setattr(speed.assumed, "EFFICIENCIES", (0.5,))
    assert speed.compare_all_to_all(61.5e9, 4).format_values() == ("61.5 GB/s", "42 GB/s")


def test_the_report_is_in_both_languages_and_the_terminal_in_its_own(doctor):
    os.environ["LC_ALL"] = "zh_CN.GBK"
    ended, output = doctor("throughput", time_tasks, STATUS | {"driver": "24.1.0.emulator"})
    for code in ("acceptance_emulated", "acceptance_one_device", "measured_memory"):
        english, chinese = MESSAGES[code]
        assert (english in ended.report, chinese in ended.report) == (True, True)
        assert (english in output, chinese in output) == (False, True)
    output.encode("gbk")


@pytest.mark.parametrize("name", ["missing/report.md", ".", "/dev/full"])
def test_an_unwritable_report_is_refused_before_any_check(doctor, tmp_path, name):
    ended, output = doctor("operators", None, report=tmp_path / name)
    assert ended.code == 3
    assert has_code(output, "doctor_report_unwritable", path=re.escape(repr(str(tmp_path / name))))
    assert "python" not in output


def test_the_terminal_shows_the_results_if_the_report_becomes_unwritable(doctor, tmp_path):
    report = tmp_path / "report.md"

    def block_report():
        report.unlink()
        report.mkdir()
        return 0, print_findings(("matmul", False, "differs")), ""

    ended, output = doctor("operators", block_report)
    assert ended.code == 3
    assert has_code(output, "doctor_report_unwritable")
    assert "differs" in output


@pytest.mark.slow
@pytest.mark.parametrize("is_interrupted", [True, False], ids=["interrupted", "timed out"])
def test_a_hanging_check_leaves_its_output_in_the_report(doctor, tmp_path, monkeypatch, is_interrupted):
    (tmp_path / "hang.py").write_text(
        "import os, time; os.write(2, b'in the driver'); os.mkdir('hangs'); time.sleep(600)"
    )

    class Hanging(subprocess.Popen):
        def wait(self, timeout):
            """End the first wait as soon as the process hangs."""
            self.wait = super().wait
            eventually((tmp_path / "hangs").exists, 60)
            raise KeyboardInterrupt if is_interrupted else subprocess.TimeoutExpired("hang", timeout)

    def hang():
        monkeypatch.setattr(subprocess, "Popen", Hanging)
        return run_module(["hang"], {"PYTHONPATH": str(tmp_path)}, tmp_path, 600)

    ended, _ = doctor("operators", hang)
    assert (ended.code, ended.rows["operators"][0]) == (1, "-" if is_interrupted else "BAD")
    assert ("INCOMPLETE" if is_interrupted else "timed out after") in ended.report
    assert "in the driver" in ended.report
