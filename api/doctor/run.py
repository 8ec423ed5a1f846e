"""The acceptance run: finds the free devices, checks their operators, and trains on a private service."""

import json
import os
import platform
import tempfile
import time
import traceback
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import psutil

from api.client import Client, MusterError
from api.doctor import hccl, speed, training
from api.doctor.errors import CheckFailed, CheckSkipped
from api.doctor.hccl_records import Recorder
from api.doctor.isolation import check_team_access
from api.doctor.jobs import Launcher
from api.doctor.privacy import list_names, list_secrets
from api.doctor.processes import PrivateService, run_module
from api.doctor.report import Report, Result
from api.installation import describe_version
from service.clock import utc_now
from service.settings import ROOT, Settings
from workers.common import entry_points
from workers.common.messages.reason import Reason, parts_of
from workers.common.wire.devices import (
    SIMULATION_VARIABLE,
    TRANSFER_MODE_VARIABLES,
    VISIBLE_VARIABLES,
    DeviceKind,
    is_simulated,
    npu_lacks_bf16,
)
from workers.common.wire.findings import parse_findings, split_exit_codes
from workers.common.wire.hccl import HcclStatus, explain_unsupported_chip

CHECKS = ("internals", "operators", "isolation", *training.CHECKS, *hccl.CHECKS)
TOOL_TIMEOUT_SECONDS = 3600.0
"""Timeout of building a Python environment, and of compiling all operators."""
REPORTED_VARIABLES = (
    *VISIBLE_VARIABLES.values(),
    "ASCEND_HOME_PATH",
    "CUDA_HOME",
    *TRANSFER_MODE_VARIABLES,
    SIMULATION_VARIABLE,
)
EMULATED_DRIVER = "emulator"
"""A word in the driver version of tests/cann."""
LOG_LINES = 60
CHECKS_BY_STEP = {"team": "isolation", "speed": "kernels"}
"""The other steps of `device_check` have the names of their checks."""
SERVICE_CPUS = 8
"""Logical CPUs of the private service, so that only the devices limit the number of ranks."""


class CheckRunner:
    """Adds each check's result to a report, and then calls `notify` with it."""

    def __init__(self, report: Report, notify: Callable[[Result], None]) -> None:
        self.report = report
        self._notify = notify
        self.read_logs: Callable[[], str] = str
        """Returns the service's logs, as evidence for an unexpected error."""

    def run(self, name: str, check: Callable[[], str]) -> bool:
        """Run a check, record its result, and return whether it passed."""
        began = time.monotonic()
        log = ""
        passed: bool | None = False
        try:
            text = check()
            passed = True
        except CheckSkipped as error:
            passed = None
            why = Reason.from_error(error)
            text = why if parts_of(why) else f"skipped: {why}"
        except CheckFailed as error:
            text = Reason.from_error(error)
            log = error.log
        except MusterError as error:
            text = f"the service refused a request: {error.detail}"
            log = json.dumps(error.errors, indent=1)
        except KeyboardInterrupt as error:
            log = "\n".join([*getattr(error, "__notes__", ()), self.read_logs()])
            self.record(Result(name, None, Reason.of("acceptance_interrupted_check"), time.monotonic() - began, log))
            raise
        except Exception as error:  # noqa: BLE001 - the operator still needs the report and the other checks
            text = f"{type(error).__name__}: {error}"
            log = traceback.format_exc() + self.read_logs()
        self.record(Result(name, passed, text, time.monotonic() - began, log))
        return bool(passed)

    def skip(self, names: Sequence[str], why: str) -> None:
        """Record checks that cannot run."""
        for name in names:
            self.record(Result(name, None, f"skipped: {why}"))

    def record(self, result: Result) -> None:
        """Record a result."""
        self.report.results.append(result)
        self._notify(result)


@dataclass(frozen=True, slots=True)
class DoctorRequest:
    """What to test."""

    device: DeviceKind
    home: Path
    """The installation for which the result of the HCCL checks is recorded."""
    checks: Sequence[str]
    python: str = ""
    operators: Sequence[str] = ()


def list_checks(device: DeviceKind) -> list[str]:
    """Return all checks of a machine's devices, in their order."""
    return [name for name in CHECKS if device == "npu" or name not in hccl.CHECKS]


def run_acceptance(request: DoctorRequest, report: Report, notify: Callable[[Result], None]) -> None:
    """Run the checks, add their results to `report`, and call `notify` after each."""
    _collect_private_values(report, request.home)
    report.facts |= _describe_machine()
    if request.operators or set(request.checks) != set(list_checks(request.device)):
        report.limits.append(Reason.of("acceptance_selected"))
    report.planned = [name for name in CHECKS if name in request.checks]
    with tempfile.TemporaryDirectory(prefix="muster-doctor-", ignore_cleanup_errors=True) as scratch:
        AcceptanceRun(request, CheckRunner(report, notify), Path(scratch).resolve()).run()
    report.is_complete = True


def run_across_nodes(
    request: DoctorRequest, target: hccl.Target, report: Report, notify: Callable[[Result], None]
) -> None:
    """Run the HCCL checks as jobs of a running service, and record their result for the nodes that they used."""
    runner = CheckRunner(report, notify)
    _collect_private_values(report, request.home)
    report.facts |= {"Started": _describe_machine()["Started"], "Service": describe_version()}
    report.limits.append("Only HCCL was tested, between the named nodes.")
    report.planned = [name for name in hccl.CHECKS if name in request.checks]
    findings = hccl.HcclFindings()
    with tempfile.TemporaryDirectory(prefix="muster-doctor-") as scratch, Client.of_home(request.home) as client:
        report.names += [node["name"] for node in client.nodes()]
        try:
            launcher = Launcher(client, "npu", target.ranks, request.python, Path(scratch))
            _run_hccl_checks(runner, launcher, target, report.planned, findings)
        finally:
            runner.run("hccl_record", partial(Recorder(request.home, "cluster").record, report.results, findings))
    report.is_complete = True


def _run_hccl_checks(
    runner: CheckRunner, launcher: Launcher, target: hccl.Target, names: Sequence[str], findings: hccl.HcclFindings
) -> None:
    """Run HCCL checks, and add the machines that took part to `findings`, also if the run is interrupted."""
    checks = hccl.HcclChecks(launcher, target, names, findings)
    try:
        with closing(checks):
            for name in names:
                runner.run(name, partial(checks.run, name))
    finally:
        runner.report.names.extend(findings.statuses)
    for machine, status in findings.statuses.items():
        runner.report.facts[f"HCCL on {machine}"] = ", ".join(" ".join(item) for item in status.software.items())
        _note_emulator(runner.report, status.software.get("driver", ""))


def _collect_private_values(report: Report, home: Path) -> None:
    report.names += list_names(os.environ)
    report.secrets += list_secrets(os.environ)
    for path in home.glob("*.token"):
        with suppress(OSError):  # then no check can print it either
            report.secrets.append(path.read_text(errors="replace").strip())


def _note_emulator(report: Report, driver: str) -> None:
    limit = Reason.of("acceptance_emulated")
    if EMULATED_DRIVER in driver and limit not in report.limits:
        report.limits.insert(0, limit)


def _describe_machine() -> dict[str, str]:
    memory = psutil.virtual_memory().total >> 30
    return {
        "Started": f"{utc_now():%Y-%m-%d %H:%M:%S} UTC",
        "Service": f"{describe_version()}, Python {platform.python_version()}",
        "System": f"{platform.platform()}, {len(os.sched_getaffinity(0))} cores, {memory} GiB",
    } | {name: os.environ[name] for name in REPORTED_VARIABLES if name in os.environ}


class AcceptanceRun:
    """The state of one run. A failed check skips only the checks that cannot run without it."""

    def __init__(self, request: DoctorRequest, runner: CheckRunner, scratch: Path) -> None:
        self._request = request
        self._runner = runner
        self._report = runner.report
        self._scratch = scratch
        self._is_simulated = request.device != "cpu" and is_simulated(os.environ)
        paths = filter(None, (str(ROOT), os.environ.get("PYTHONPATH")))
        self._env = os.environ | {"PYTHONPATH": ":".join(paths), "PYTHONUNBUFFERED": "1"}
        self._inventory: dict[str, Any] = {}
        self._free: list[str] = []
        self._service: PrivateService | None = None
        self._speed: speed.SpeedChecks | None = None
        self._findings = hccl.HcclFindings()
        """It has this machine's status once the HCCL checks have begun."""

    def run(self) -> None:
        """Run the requested checks in their fixed order."""
        names = [name for name in CHECKS if name in self._request.checks]
        if not self._runner.run("python", self._check_python) or not self._runner.run("devices", self._check_devices):
            self._runner.skip(names, "it needs a working Python environment and a free device")
            return
        training_checks = [name for name in names if name in training.CHECKS or name in hccl.CHECKS]
        for name in names:
            if name == "isolation":
                self._runner.run(name, self._check_isolation)
            elif name not in training_checks:
                self._runner.run(name, partial(self._collect_findings, name))
        if "throughput" in names:
            self._check_kernels()
        try:
            if training_checks:
                self._run_training_checks(training_checks)
        finally:
            if self._service is not None:
                self._runner.run("shutdown", partial(_stop_service, self._service))
            if self._findings.statuses:
                recorder = Recorder(self._request.home, "node")
                self._runner.run("hccl_record", partial(recorder.record, self._report.results, self._findings))

    def _check_kernels(self) -> None:
        """Begin the measurements if the devices are NPUs with bf16, which the estimates describe."""
        if self._request.device != "npu" or self._is_simulated:
            return
        first = self._get_first_status()
        chip = first.get("model", "")
        if npu_lacks_bf16(chip):
            self._runner.record(Result("kernels", None, Reason.of("acceptance_no_bf16", chip=chip)))
            return
        self._speed = speed.SpeedChecks(self._report, chip, first.get("memory_total") or 0, self._scratch)
        run_tasks = partial(self._run_tool, "speed", self._scratch, self._inventory["python"])
        self._runner.run("kernels", partial(self._speed.check_kernels, run_tasks))

    def _get_first_status(self) -> dict[str, Any]:
        """Return the first free device's entry in the inventory, which is empty if the vendor's tool has none."""
        return next((each for each in self._inventory["statuses"] if str(each["index"]) == self._free[0]), {})

    def _run_training_checks(self, names: Sequence[str]) -> None:
        if not self._runner.run("service", self._start_service):
            self._runner.skip(names, "the service did not start")
            return
        assert self._service is not None
        python = self._inventory["python"] if self._request.python else ""
        client = self._service.client
        launcher = Launcher(client, self._request.device, len(self._free), python, self._scratch, self._report.hashes)
        checks = training.TrainingChecks(launcher, self._inventory["no_collectives"], is_simulated=self._is_simulated)
        for name in names:
            if name == "throughput" and self._speed:
                self._runner.run(name, partial(self._speed.check_recipe, launcher))
            elif name in training.CHECKS:
                self._runner.run(name, partial(training.CHECKS[name], checks))
        if hccl_names := [name for name in names if name in hccl.CHECKS]:
            self._check_hccl(launcher, hccl_names)

    def _check_hccl(self, launcher: Launcher, names: Sequence[str]) -> None:
        if why := explain_unsupported_chip(self._get_first_status().get("model", "")):
            for name in names:
                self._runner.record(Result(name, None, why))
            return
        ranks = len(self._free) // 2 * 2
        if ranks and not self._is_simulated and not self._inventory["no_collectives"]:
            # A failure revokes the pass even if no rank starts.
            self._findings.statuses = {self._inventory["machine"]: HcclStatus()}
            try:
                _run_hccl_checks(self._runner, launcher, hccl.Target(ranks), names, self._findings)
            finally:  # a later check may hang until Ctrl-C
                if self._findings.bandwidth:
                    self._report.measurements.append(speed.compare_all_to_all(self._findings.bandwidth, ranks))
            return
        for name in names:
            self._runner.record(Result(name, None, Reason.of("doctor_needs_devices")))

    def _run_tool(self, step: str, cwd: Path, *argv: str, **variables: str) -> tuple[int, str, str]:
        command = [entry_points.DEVICE_CHECK.module, step, self._request.device, *argv]
        code, output, errors = run_module(
            command, self._env | variables | {"TMPDIR": str(self._scratch)}, cwd, TOOL_TIMEOUT_SECONDS
        )
        log = "\n".join(errors.splitlines()[-LOG_LINES:])
        code, late_codes = split_exit_codes(code, output)
        name = CHECKS_BY_STEP.get(step, step)
        for late in dict.fromkeys(late_codes):
            self._report.warnings.append(
                Result(name, True, Reason.of("doctor_late_crash", check=name, code=late), log=log)
            )
        return code, output, log

    def _check_python(self) -> str:
        code, output, log = self._run_tool("inventory", Path.cwd(), self._request.python)
        if code:
            raise CheckFailed(f"the inventory exited with code {code}", log)
        self._inventory = json.loads(output)
        self._report.names.append(self._inventory.get("machine", ""))
        self._report.facts["CPU"] = self._inventory["cpu"]
        if firmware := self._inventory.get("firmware"):
            self._report.facts["Firmware"] = firmware
        for number, status in enumerate(self._inventory["statuses"]):
            values = ", ".join(f"{name} {value}" for name, value in status.items() if value not in (None, ""))
            self._report.facts[f"Device entry {number + 1}"] = values
            _note_emulator(self._report, status["driver"])
        if not self._inventory["python"]:
            raise CheckFailed(self._inventory["software"])
        text = f"{self._inventory['software']} ({self._inventory['python']})"
        self._report.facts["Ranks"] = text
        self._report.limits += [f"{warning}." for warning in self._inventory["warnings"]]
        return text

    def _check_devices(self) -> str:
        """Restrict the run to the free devices, so that it leaves other jobs alone."""
        if mistake := self._inventory.get("mistake"):
            raise CheckFailed(mistake)
        kind = self._request.device
        devices = self._inventory["devices"]
        self._free = [device for device, obstacle in devices.items() if not obstacle]
        unusable = [f"{kind.upper()} {device} is {obstacle}" for device, obstacle in devices.items() if obstacle]
        errors = "; ".join(status["detail"] for status in self._inventory["statuses"] if status["index"] is None)
        if not devices:
            text = f"no {kind.upper()} is visible; check the driver and {VISIBLE_VARIABLES[kind]}"
            raise CheckFailed(f"{text} ({errors})" if errors else text)
        if not self._free:
            is_busy = any(obstacle.startswith("in use") for obstacle in devices.values())
            remedy = "drain this node or wait for a free device" if is_busy else "reset the device or reboot the node"
            raise CheckFailed(f"{'; '.join(unusable)}; {remedy}")
        if kind != "cpu":
            self._env[VISIBLE_VARIABLES[kind]] = ",".join(self._free)
        if self._is_simulated:
            self._report.limits.append(f"The devices were simulated on the CPU, because {SIMULATION_VARIABLE} is set.")
        elif errors:
            self._report.limits.append(f"Device health is unknown ({errors}).")
        if why := self._inventory["no_collectives"]:
            self._report.limits.append(f"Scripts that call init() cannot run here, because {why}.")
        if unusable:
            self._report.limits.append(f"Not tested: {'; '.join(unusable)}.")
        if len(self._free) == 1:
            self._report.limits.append(Reason.of("acceptance_one_device"))
        return f"using {kind.upper()} {', '.join(self._free)}"

    def _collect_findings(self, step: str) -> str:
        """Record each finding of the self-test or the operator check as a result of its own."""
        code, output, log = self._run_tool(step, self._scratch, self._inventory["python"], *self._request.operators)
        findings = parse_findings(output)
        for name, passed, text in findings:
            self._runner.record(Result(name, passed, text))
        failed = [name for name, passed, _ in findings if passed is False]
        if code and "device" not in failed:  # without a device, the check ends after saying why
            raise CheckFailed(f"exited with code {code} after {len(findings)} finding(s)", log)
        if failed:
            raise CheckFailed(f"see {', '.join(failed)}", log)
        return f"{len(findings)} findings without a failure" if findings else "no problem found"

    def _check_isolation(self) -> str:
        run = partial(self._run_tool, "team", self._scratch, self._inventory["python"])
        return check_team_access(self._scratch / "isolated", lambda variables: run(**variables))

    def _start_service(self) -> str:
        kind = self._request.device.upper()
        resources = {kind: float(len(self._free))} if self._is_simulated else {}
        cpus = max(SERVICE_CPUS, len(self._free))
        settings = Settings(home=self._scratch / "home", cpus=cpus, hub="off", resources=resources)
        self._service = PrivateService(settings, self._env)
        self._runner.read_logs = self._service.read_logs
        self._report.secrets += self._service.tokens
        self._service.wait_ready()
        found = self._service.client.nodes()[0]["total"].get(kind, 0)
        if kind != "CPU" and found < len(self._free):
            raise CheckFailed(f"Ray finds {found:g} of {len(self._free)} {kind}s", self._service.read_logs())
        return "started a private service"


def _stop_service(service: PrivateService) -> str:
    service.stop()
    return "stopped the private service and its ranks"
