"""`muster replay`, `muster verify` and `muster diff`."""

import time
from collections.abc import Sequence
from typing import Annotated, Any

import typer
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn

from api.cli.render import sanitize
from api.cli.shell import (
    JOB_FAILED,
    AsJson,
    Job,
    command,
    connect,
    err,
    find_jobs,
    out,
    print_json,
    require_live_service,
    show,
)
from api.client import Client, Replay, changed
from api.installation import require_full_installation
from api.responses import TERMINAL_PHASES

POLL_SECONDS = 0.5
LayoutOption = Annotated[
    str | None, typer.Option(help="such as tensor=2,stages=2; stages=1 is one rank (default: the job's layout)")
]


@command
def replay(
    job: Job,
    step: Annotated[int, typer.Option(min=1, help="the step to explain, counted from 1")],
    layout: LayoutOption = None,
    local: Annotated[bool, typer.Option("--local", help="run the job's code on this machine, on one rank")] = False,
    pdb: Annotated[bool, typer.Option("--pdb", help="with --local, stop in the network's code at that step")] = False,
    as_json: AsJson = False,
) -> None:
    """Recompute a step from the nearest checkpoint, and show its samples, losses and gradient norms.

    Exits with 1 if the replay fails, or if a step differs from the job's.
    """
    if pdb and not local:
        raise typer.BadParameter("--pdb needs --local")
    if layout and local:
        raise typer.BadParameter("--local uses one rank; remove --layout")
    client = connect()
    if local:
        require_full_installation("`muster replay --local`", "remove --local to replay on the service")
        from api.cli.full.local import replay_locally

        report = replay_locally(client, job, step, create_bar(), debugs=pdb)
    else:
        [report] = _await_reports(client, job, [client.replay(job, step, _parse_layout(layout))])
    if as_json:
        print_json(report)
    else:
        _show_replay(report)
    if report["outcome"] in ("differs", "failed"):
        raise typer.Exit(JOB_FAILED)


@command
def verify(
    job: Job,
    first: Annotated[int | None, typer.Option(min=1, help="first step to verify")] = None,
    last: Annotated[int | None, typer.Option(min=1, help="last step to verify")] = None,
    layout: LayoutOption = None,
    status: Annotated[bool, typer.Option("--status", help="show earlier verifications, and start none")] = False,
    as_json: AsJson = False,
) -> None:
    """Recompute an ended job at low priority, and compare every step. Exits with 1 unless all are confirmed.

    Ctrl-C only detaches.
    """
    client = connect()
    if status:
        reports = [item for item in client.replays(job)["items"] if item["kind"] == "verify"]
    else:
        reports = _await_reports(client, job, client.verify(job, first, last, _parse_layout(layout)))
    verification = client.replays(job)["verification"]
    if as_json:
        print_json({"items": reports, "verification": verification})
    else:
        for report in reports:
            out.print(sanitize(f"{report['id']}  {report['outcome']}: {report['text']}"))
        if all(verification["text"] != report["text"] for report in reports):
            out.print(sanitize(f"{verification['outcome']}: {verification['text']}"))
    if status:
        has_passed = verification["outcome"] == "verified"
    else:
        has_passed = all(report["outcome"] == "confirmed" for report in reports)
    if not has_passed:
        raise typer.Exit(JOB_FAILED)


@command
def diff(first: Job, second: Job, as_json: AsJson = False) -> None:
    """Show the first step at which two jobs differ, and why."""
    client = connect()
    jobs = find_jobs(client, (first, second))
    difference = client.diff(jobs[0]["id"], jobs[-1]["id"])
    if as_json:
        print_json(difference)
    else:
        out.print(sanitize("\n".join([difference["text"], *(f"- {cause['text']}" for cause in difference["causes"])])))


def create_bar() -> Progress:
    """Return a progress bar that counts steps."""
    columns = BarColumn(16), MofNCompleteColumn(), TimeElapsedColumn(), TextColumn("{task.description}", markup=False)
    return Progress(*columns, console=err, transient=True, redirect_stdout=False, redirect_stderr=False)


def _parse_layout(text: str | None) -> dict[str, Any] | None:
    return None if text is None else changed({}, text.replace(",", " ").split())


def _await_reports(client: Client, job: str, replays: Sequence[Replay]) -> list[Replay]:
    for item in replays:
        err.print(f"job {item['id']} recomputes steps {item['start'] + 1} to {item['step']}")
    with create_bar() as progress:
        bar = progress.add_task("", total=sum(item["step"] - item["start"] for item in replays))
        while True:
            jobs = [client.job(item["id"]) for item in replays]
            active = [each for each in jobs if each["phase"] not in TERMINAL_PHASES]
            if not active:
                break
            require_live_service(client, active[0])
            done = sum(max(0, each["step"] - item["start"]) for each, item in zip(jobs, replays, strict=True))
            progress.update(bar, completed=done, description=sanitize(active[0]["reason"]))
            time.sleep(POLL_SECONDS)
    ids = {item["id"] for item in replays}
    return [item for item in client.replays(job)["items"] if item["id"] in ids]


def _show_replay(report: Replay) -> None:
    out.print(sanitize(f"{report['outcome']}: {report['text']}"))
    if report["micro_batches"]:
        out.print(f"\nstep {report['differs_at'] or report['step']}")
        show(report["micro_batches"], "micro_batch loss gradient_norm samples")
        out.print()
        show(report["blocks"], "block gradient_norm")
        out.print(sanitize(f"\nlargest gradient: {report['largest_gradient']}"))
    if report["non_finite"]:
        out.print(sanitize(report["non_finite"]))
