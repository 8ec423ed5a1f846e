"""Live job progress in the terminal: a progress bar, new events and, for scripts, the output of rank 0."""

import math
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from rich.console import Console
from rich.progress import BarColumn, Progress, TaskID, TextColumn, TimeElapsedColumn

from api.cli.render import (
    decode_latest_metrics,
    display_phase,
    end_text,
    format_cell,
    format_duration,
    format_step,
    sanitize,
    select_main_metric,
    stale_warning,
    to_local_time,
    with_code,
)
from api.cli.shell import require_live_service
from api.client import Client
from api.connection import MusterError, NotReachable, is_transient
from api.responses import TERMINAL_PHASES
from workers.common.messages.codes import Code

Json = Any
METRIC_PRIORITY = {
    "loss": -2,
    "tokens_per_second": -1,
    "best_step": 1,
    "gradient_norm": 2,
    "learning_rate": 2,
    "host_busy_share": 3,
    "tokens": 3,
    "tokens_trained": 3,
    "token_budget": 3,
}
"""The progress bar shows the metrics with the lowest values. The program's own metrics have 0."""
REWARD_PRIORITY = METRIC_PRIORITY | {"reward": -5, "eval_reward": -4, "completion_length": -3, "loss": 2}
DRILL_POLL_SECONDS = 1.0
REFRESH_SECONDS = 5.0
"""Refresh interval for an unchanged job, which reveals a controller outage."""
OUTPUT_REFRESH_SECONDS = 0.5
"""Refresh interval while logs are shown, because new log lines do not change the job."""
REDRAWS_PER_SECOND = 4
"""Each redraw of the progress bar takes 2 ms of CPU time, often from the ranks' cores."""
PROGRESS_LINE_SECONDS = 10.0
"""Interval between lines of progress, for logs, which do not show the progress bar."""
STARTING: dict[str, Any] = {"LAUNCHING": "ranks", "RUNNING": "newcomers", "REGROUPING": "newcomers"}
"""The list resource that contains the starting ranks, by job phase."""
BAR = 16
RESERVED_COLUMNS = 10 + BAR + 7 + 3
"""Width of the phase, bar and clock, including separators."""


def follow(client: Client, job: str, console: Console, *, is_script: bool = False) -> Json:
    """Show progress until the job ends, and return the job."""
    columns = (
        TextColumn("{task.fields[phase]:<10}", markup=False),
        BarColumn(BAR),
        TextColumn("{task.fields[line]}", markup=False),
        TimeElapsedColumn(),
    )
    feed = JobFeed(client, job, shows_steps=not console.is_interactive)
    status: Json = {}
    with Progress(*columns, console=console, refresh_per_second=REDRAWS_PER_SECOND) as progress:
        bar = progress.add_task("", total=None, phase="WAITING", line="")
        for status in client.watch(job, every=OUTPUT_REFRESH_SECONDS if is_script else REFRESH_SECONDS):
            with _tolerate_outage(status):
                # Logs come first, so that the final event follows the last line of output.
                if is_script:
                    for page in feed.output():
                        progress.console.out(page, highlight=False)
                for line in feed.news(status):
                    progress.console.print(line, soft_wrap=True)
                _update_bar(progress, bar, status, client, job)
    console.print(end_text(status), soft_wrap=True)
    return status


@contextmanager
def _tolerate_outage(status: Json) -> Iterator[None]:
    """Skip an update during an API outage. `watch` retries, and the next update catches up."""
    try:
        yield
    except (NotReachable, MusterError) as error:
        if status["phase"] in TERMINAL_PHASES or not is_transient(error):
            raise


def _update_bar(progress: Progress, bar: TaskID, status: Json, client: Client, job: str) -> None:
    part = STARTING.get(status["phase"])
    states = [row["state"] for row in client.rows(job, part)] if part else []
    line = join_to_width(progress_items(status, states), progress.console.width - RESERVED_COLUMNS)
    progress.update(
        bar, completed=status["step"], total=status["steps_total"] or None, phase=display_phase(status), line=line
    )


class JobFeed:
    """Cursors into a job's events and logs, so that each entry is printed once."""

    def __init__(self, client: Client, job: str, *, shows_steps: bool) -> None:
        self._client = client
        self._job = job
        self._shows_steps = shows_steps
        self._shown_step = 0
        self._after = 0
        self._printed = {"submitted", ""}
        self.last_line = 0
        """The id of the latest log line that was yielded or skipped."""
        self._is_stale = False
        self._next_progress = time.monotonic() + PROGRESS_LINE_SECONDS

    def skip_history(self) -> None:
        """Move the cursors behind the events and logs that exist already."""
        while events := self._client.rows(self._job, "events", after=self._after):
            self._after = events[-1]["id"]
        for row in self._client.rows(self._job, "logs", rank=0, tail=True, limit=1):
            self.last_line = row["id"]

    def news(self, status: Json) -> Iterator[str]:
        """Yield lines for new events, a changed waiting reason, progress and a controller outage."""
        reason = status["reason"]
        failure = (status["failure"] or {}).get("text")
        events = self._client.rows(self._job, "events", after=self._after)
        if failure is None and any(event["kind"] == "DRAINING" for event in events):  # newer than `status`
            failure = (self._client.job(self._job)["failure"] or {}).get("text")
        for event in events:
            self._after = event["id"]
            # Prefer the job's reason, which also names the jobs that hold the capacity.
            prefers_reason = event["kind"] == "WAITING" and reason.startswith(event["text"])
            text = reason if prefers_reason else event["text"]
            self._printed |= {text, event["text"]}
            if failure and failure in text:
                continue  # the final summary reports the failure
            yield _format_event(event["at"], event["kind"], with_code(text, event.get("text_parts")))
        was_paused = (status.get("reason_parts") or {}).get("kind") in (Code.PAUSED, Code.SCRIPT_PAUSED)
        is_resuming = was_paused and not status["desired_paused"]
        if status["phase"] == "WAITING" and reason not in self._printed and not is_resuming:
            self._printed.add(reason)
            yield _format_event(status["as_of"], display_phase(status), reason)
        if time.monotonic() >= self._next_progress and (progress := self._take_progress(status)):
            self._next_progress = time.monotonic() + PROGRESS_LINE_SECONDS
            yield _format_event(status["as_of"], display_phase(status), progress)
        warning = stale_warning(status)
        if warning is not None and not self._is_stale:
            yield warning
        self._is_stale = warning is not None

    def _take_progress(self, status: Json) -> str:
        """Return the startup progress or, if there is no progress bar, a step that was not shown yet."""
        has_new_step = status["phase"] == "RUNNING" and status["step"] != self._shown_step
        if not (self._shows_steps and has_new_step):
            return _get_startup_progress(status)
        self._shown_step = status["step"]
        return "  ".join(progress_items(status))

    def output(self) -> Iterator[str]:
        """Yield the new log lines of rank 0 in pages, because each print redraws the progress bar."""
        while rows := self._client.rows(self._job, "logs", rank=0, after=self.last_line):
            self.last_line = rows[-1]["id"]
            yield "\n".join(sanitize(row["text"]) for row in rows)


def _format_event(at: str, kind: str, text: str) -> str:
    """Format the first line of an event. Tracebacks are left to the final summary."""
    first_line = text.partition("\n")[0]
    return sanitize(f"{to_local_time(at):%H:%M:%S}  {kind:<12} {first_line}")


def _get_startup_progress(job: Json) -> str:
    """Return what a starting job's rank is doing, or ""."""
    is_starting = (job.get("reason_parts") or {}).get("kind") == Code.STARTING_PROGRESS
    return str(job["reason"]).partition(": ")[2] if is_starting else ""


def progress_items(job: Json, states: Sequence[str] = ()) -> list[str]:
    """Return the progress bar's items by priority. `states` are the states of starting or joining ranks."""
    if progress := _get_startup_progress(job):
        return [progress]
    step = format_step(job)
    items = [step] if step else []
    if job["ranks"]:
        items.append(f"ranks {job['ranks']}")
    prefix = "" if job["phase"] == "LAUNCHING" else "joining: "
    items += [f"{prefix}{state}" for state in sorted(set(states))]
    if job.get("seconds_left") is not None and job["phase"] not in TERMINAL_PHASES:
        items.append(f"{format_duration(job.get('seconds_left'))} left")
    priority = REWARD_PRIORITY if select_main_metric(job) == "reward" else METRIC_PRIORITY
    metrics = sorted(decode_latest_metrics(job).items(), key=lambda item: (priority.get(item[0], 0), item[0]))
    return items + [f"{name} {format_cell(value)}" for name, value in metrics[:3]]


def join_to_width(parts: Sequence[str], width: int) -> str:
    """Join as many leading items as fit in `width` without truncation."""
    line = parts[0] if parts else ""
    for part in parts[1:]:
        if len(line) + 2 + len(part) > width:
            break
        line += f"  {part}"
    return line


def follow_drill(client: Client, job: str, number: int, console: Console) -> Json:
    """Follow a fire drill, wait for its baseline run if it has one, and return the report."""
    shown = 0
    while True:
        drill = _fetch_drill(client, job, number)
        for strike in drill["strikes"][shown:]:
            console.print(
                f"{to_local_time(strike['at']):%H:%M:%S}  {strike['fault']:<10} host {strike['host']}  {strike['said']}"
            )
        shown = len(drill["strikes"])
        if drill["ended"] is not None:
            break
        require_live_service(client, client.job(job))
        time.sleep(DRILL_POLL_SECONDS)
    _await_checkpoint(client, job, number)
    # A cancelled job has no final weights to compare.
    if drill["twin"] is not None and client.wait(job, math.inf)["phase"] != "CANCELLED":
        client.wait(drill["twin"], math.inf)
    return _fetch_drill(client, job, number)


def _fetch_drill(client: Client, job: str, number: int) -> Json:
    return next(drill for drill in client.drills(job) if drill["id"] == number)


def _await_checkpoint(client: Client, job: str, drill: int) -> None:
    """Checkpoint a running job, so that the drill can verify the samples consumed so far."""
    status = client.job(job)
    if status["phase"] != "RUNNING":
        return
    try:
        client.checkpoint(job, drill)
    except MusterError:
        return  # the job has just ended with a final checkpoint
    for current in client.watch(job):
        saved = max((row["step"] for row in client.rows(job, "checkpoints")), default=-1)
        if saved >= status["step"] or current["phase"] in TERMINAL_PHASES:
            return
