"""`muster doctor`: diagnostics of an installation, and the acceptance run for a device."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Annotated, Any, cast, get_args

import typer

from api.cli.render import sanitize
from api.cli.shell import JOB_FAILED, command, err, home, load_home_settings, out, show
from api.client import Client
from api.doctor.report import STATES, Report, Result, to_chinese
from service.clock import utc_now
from service.install.commands import service_environment
from workers.common import entry_points
from workers.common.jobfolder.names import did_you_mean
from workers.common.messages.reason import Reason

Run = Callable[[Report, Callable[[Result], None]], None]
"""Runs checks, adds their results to the report, and calls the function after each."""


@command
def doctor(  # noqa: PLR0913, PLR0917 - options
    device: Annotated[
        str | None, typer.Option(help="instead, run the acceptance test on this machine's cpu, npu or gpu")
    ] = None,
    operator: Annotated[list[str] | None, typer.Option(help="with --device: operator to test; repeatable")] = None,
    python: Annotated[str, typer.Option(help="with --device: Python environment, as in a job's `python`")] = "",
    check: Annotated[
        list[str] | None, typer.Option(help="with --device: check to run, such as operators, kill or hccl; repeatable")
    ] = None,
    node: Annotated[
        list[str] | None, typer.Option(help="with --device npu, twice or more: test HCCL between these nodes")
    ] = None,
    report: Annotated[
        Path | None, typer.Option(help="with --device: the report to write (default: muster-DEVICE-DATE-TIME.md)")
    ] = None,
) -> None:
    """Diagnose the installation: tokens, disk, database, ports, nodes, secrets and stored files."""
    if device is not None:
        path = report or Path(f"muster-{device}-{utc_now():%Y%m%d-%H%M%S}.md")
        run = _plan_run(device, python, operator or [], check or [], node or [])
        has_passed = _test_device(run, Report(device), path)
    elif any((check, report, operator, python, node)):
        raise ValueError("--check, --node, --operator, --python and --report need --device")
    else:
        has_passed = _diagnose_installation()
    if not has_passed:
        raise typer.Exit(JOB_FAILED)


def _diagnose_installation() -> bool:
    settings = load_home_settings(allows_launch=True)
    argv = [sys.executable, "-P", "-m", entry_points.SERVICE.module, "doctor", "--home", str(settings.home)]
    process = subprocess.run(argv, env=service_environment(settings), capture_output=True, text=True, check=False)
    results = [Result(*json.loads(line)) for line in process.stdout.splitlines()]
    if process.returncode and all(result.passed is not False for result in results):
        results.append(Result("doctor", False, f"exited with code {process.returncode}: {process.stderr[-300:]}"))
    show([_format_row(result) | {"text": sanitize(result.text)} for result in results], "state check text")
    return all(result.passed is not False for result in results)


def _plan_run(device: str, python: str, operators: Sequence[str], checks: Sequence[str], nodes: Sequence[str]) -> Run:
    """Return the run that the options request. Raises ValueError if they are invalid."""
    from api.doctor import hccl, run  # deferred to keep CLI startup fast
    from api.doctor.nodes import choose_target
    from workers.common.wire.devices import DeviceKind

    _check_choices("--device", [device], get_args(DeviceKind))
    if nodes and (device != "npu" or operators):
        raise ValueError("--node tests only HCCL; use it with --device npu, and without --operator")
    kind = cast(DeviceKind, device)
    known = list(hccl.CHECKS) if nodes else run.list_checks(kind)
    _check_choices("--check", checks, [*known, "hccl"] if kind == "npu" else known)
    selected = [*(checks or known), *(hccl.CHECKS if "hccl" in checks else ()), *(["operators"] if operators else ())]
    request = run.DoctorRequest(kind, home(), selected, python, operators)
    if not nodes:
        return partial(run.run_acceptance, request)
    if load_home_settings(allows_launch=True).joined:
        raise ValueError("--node needs the operator's token; run it on a machine that serves the API")
    with Client.of_home(home()) as client:
        return partial(run.run_across_nodes, request, choose_target(client.nodes(), nodes))


def _test_device(run: Run, report: Report, path: Path) -> bool:
    """Run the acceptance test. The report is rewritten after each check, so that it survives a crash of the machine."""

    def notify(result: Result) -> None:
        with suppress(ValueError):  # the checks continue on a full disk, and the last write reports it
            _write_report(report, path)
        if result.seconds is not None:
            err.print(f"{STATES[result.passed]:<3} {result.name} ({result.seconds:.0f} s)")

    _write_report(report, path)
    err.print(_localize(Reason.of("acceptance_started")))
    for number in (signal.SIGTERM, signal.SIGHUP):  # clean up as after Ctrl-C
        if signal.getsignal(number) is not signal.SIG_IGN:  # as under nohup
            signal.signal(number, signal.default_int_handler)
    try:
        run(report, notify)
    except KeyboardInterrupt:
        report.limits.append(Reason.of("acceptance_interrupted"))
    finally:
        try:
            _write_report(report, path)
        finally:  # without the file, the terminal has the only copy
            _show_results(report)
    verdict = report.mask(report.describe_verdict(_localize))
    out.print(sanitize(f"{verdict} {_localize(Reason.of('acceptance_written', path=path))}"))
    return report.has_passed


def _write_report(report: Report, path: Path) -> None:
    try:
        path.write_text(report.render(), encoding="utf-8", errors="replace")
    except OSError as error:
        why = error.strerror or error
        raise ValueError(_localize(Reason.of("doctor_report_unwritable", path=repr(str(path)), why=why))) from error


def _show_results(report: Report) -> None:
    shown = [result for result in report.results if result.text != "deterministic"]  # the report lists each operator
    rows = [_format_row(result) | {"text": _localize(result.text)} for result in shown]
    show([{name: sanitize(report.mask(text)) for name, text in row.items()} for row in rows], "state check text")
    if report.measurements:
        columns = ["measured", "assumed", "text"]
        cells = [(*each.format_values(), _localize(each.label)) for each in report.measurements]
        show([dict(zip(columns, row, strict=True)) for row in cells], columns)


def _localize(text: str) -> str:
    """Return a message in the terminal's language. The report has both."""
    locale = os.environ.get("LC_ALL") or os.environ.get("LC_MESSAGES") or os.environ.get("LANG", "")
    return to_chinese(text) if locale.startswith("zh") else text


def _check_choices(option: str, values: Sequence[str], known: Sequence[str]) -> None:
    for value in values:
        if value not in known:
            raise ValueError(f"{option} is {value!r}; {did_you_mean(value, known)}choose from {', '.join(known)}")


def _format_row(result: Result) -> dict[str, Any]:
    return {"state": STATES[result.passed], "check": result.name, "text": result.text}
