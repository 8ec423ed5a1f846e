"""Commands for the queue and job priorities."""

from datetime import datetime
from typing import Annotated, Any

import typer

from api.cli.render import format_duration, sanitize, to_local_time
from api.cli.shell import AsJson, Job, command, connect, out, print_json, show
from api.sdk.queue import Priority, QueuedJob

COLUMNS = "# id name team owner priority ranks waiting held_by starts_in"


@command
def queue(
    team: Annotated[str | None, typer.Option(help="only this team's jobs")] = None,
    reasons: Annotated[bool, typer.Option("--reasons", help="also print why each job waits, in detail")] = False,
    as_json: AsJson = False,
) -> None:
    """List waiting jobs with their position, what holds them, and an estimated start."""
    waiting = connect().queue(team)
    jobs = waiting["items"]
    now = datetime.now().astimezone()
    if as_json:
        print_json(waiting)
        return
    if jobs:
        show([_build_row(job, now) for job in jobs], COLUMNS)
    if reasons:
        for job in jobs:
            out.print(sanitize(f"{job['position']}. {job['name']}: {job['reason']}"))
    if others := waiting["total"] - len(jobs):
        out.print(f"{others} {'job of another team waits' if others == 1 else 'jobs of other teams wait'}")
    elif not jobs:
        out.print("no jobs are waiting")


@command
def priority(job: Job, level: Annotated[Priority, typer.Argument(help="the new priority")]) -> None:
    """Change the priority of a waiting or running job. Only an operator can exceed the team's maximum."""
    changed = connect().set_priority(job, level)
    out.print(sanitize(f"{changed['name']} ({changed['id']}): priority {level}"))


def _build_row(job: QueuedJob, now: datetime) -> dict[str, Any]:
    waited = format_duration(max(0.0, (now - to_local_time(job["waiting_since"])).total_seconds()))
    return {
        **job,
        "#": job["position"],
        "ranks": job["ranks"] if job["min_ranks"] >= job["ranks"] else f"{job['min_ranks']}-{job['ranks']}",
        "waiting": f"{waited} (suspended)" if job["is_suspended"] else waited,
        "starts_in": _format_start(job["starts_at"], now),
    }


def _format_start(starts_at: str | None, now: datetime) -> str | None:
    if starts_at is None:
        return None
    seconds = (to_local_time(starts_at) - now).total_seconds()
    return "soon" if seconds < 1 else f"~{format_duration(seconds)}"
