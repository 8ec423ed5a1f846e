"""How is one job watched from a terminal?

A progress bar with phase, ranks and loss, above it each new event, and of a script what its first rank prints.
"""

import math
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from rich.console import Console
from rich.progress import BarColumn, Progress, TaskID, TextColumn, TimeElapsedColumn

from api.cli.render import cell, display_phase, end_text, here, lasts, old, plain
from api.client import Client
from api.connection import MusterError, NotReachable, is_away
from service.control.state.phases import TERMINAL

Json = Any
DRILL_POLL_SECONDS = 1.0
EVERY = 5.0
"""Seconds after which a job is looked at though it did not change: its controller may be gone."""
EVERY_OUTPUT = 0.5
"""The same while its output is shown, which changes no job."""
STARTING: dict[str, Any] = {"LAUNCHING": "ranks", "RUNNING": "newcomers", "REGROUPING": "newcomers"}
"""Where those ranks of a job are listed that do not train yet."""
BAR = 16
BESIDE = 10 + BAR + 7 + 3
"""Columns of phase, bar and clock, with the blanks between."""


def follow(client: Client, job: str, console: Console, *, is_script: bool = False) -> Json:
    """Watch a job to its end and return it. A script speaks for itself: what its first rank prints is shown, too."""
    columns = (
        TextColumn("{task.fields[phase]:<10}", markup=False),
        BarColumn(BAR),
        TextColumn("{task.fields[line]}", markup=False),
        TimeElapsedColumn(),
    )
    teller = Teller(client, job)
    found: Json = {}
    with Progress(*columns, console=console) as progress:
        bar = progress.add_task("", total=None, phase="WAITING", line="")
        for found in client.watch(job, every=EVERY_OUTPUT if is_script else EVERY):
            with _patient(found):
                # First what was printed: the end of it is news only afterwards.
                for line in teller.output() if is_script else ():
                    progress.console.print(line, soft_wrap=True, highlight=False)
                for line in teller.news(found):
                    progress.console.print(line, soft_wrap=True)
                _move(progress, bar, found, client, job)
    console.print(end_text(found), soft_wrap=True)
    return found


@contextmanager
def _patient(found: Json) -> Iterator[None]:
    """Leave out what an API that is away cannot tell: `watch` waits for it, and the next look tells it."""
    try:
        yield
    except (NotReachable, MusterError) as error:
        if found["phase"] in TERMINAL or not is_away(error):
            raise


def _move(progress: Progress, bar: TaskID, found: Json, client: Client, job: str) -> None:
    """Show in the bar how far a job is."""
    part = STARTING.get(found["phase"])
    states = [row["state"] for row in client.rows(job, part)] if part else []
    line = fitting(numbers(found, states), progress.console.width - BESIDE)
    progress.update(
        bar, completed=found["step"], total=found["steps_total"] or None, phase=display_phase(found), line=line
    )


class Teller:
    """What was told of a job, so that each thing is told once."""

    def __init__(self, client: Client, job: str) -> None:
        self._client, self._job = client, job
        self._after, self._said = 0, {"submitted", ""}
        self._heard = 0
        self._is_alone = False

    def news(self, found: Json) -> Iterator[str]:
        """Yield a line for each event since, for what a job waits for now, and when no controller looks any more."""
        reason, failure = found["reason"], (found["failure"] or {}).get("text")
        events = self._client.rows(self._job, "events", after=self._after)
        if failure is None and any(event["kind"] == "DRAINING" for event in events):  # newer than this look
            failure = (self._client.job(self._job)["failure"] or {}).get("text")
        for event in events:
            self._after = event["id"]
            # What it waits for is told whole now: who holds the room is in no event.
            text = reason if event["kind"] == "WAITING" and reason.startswith(event["text"]) else event["text"]
            self._said |= {text, event["text"]}
            if failure and failure in text:
                continue  # why it failed is told once, at its end
            yield _line(event["at"], event["kind"], text)
        if found["phase"] == "WAITING" and reason not in self._said:
            self._said.add(reason)
            yield _line(found["as_of"], display_phase(found), reason)
        age = old(found)
        if age is not None and not self._is_alone:
            yield age
        self._is_alone = age is not None

    def output(self) -> Iterator[str]:
        """Yield each line that the first rank has printed since."""
        while rows := self._client.rows(self._job, "logs", rank=0, after=self._heard):
            self._heard = rows[-1]["id"]
            yield from (plain(row["text"]) for row in rows)


def _line(at: str, kind: str, text: str) -> str:
    """Return a line of a job's story; a traceback follows whole at the end."""
    return plain(f"{here(at):%H:%M:%S}  {kind:<12} {text.partition(chr(10))[0]}")


def numbers(job: Json, states: Sequence[str] = ()) -> list[str]:
    """Return how a job goes, the most telling first. `states`: of its ranks that start, or that are to join others."""
    told = [f"{job['step']}/{job['steps_total'] or '?'}"]
    if job["ranks"]:
        told.append(f"ranks {job['ranks']}")
    joins = "" if job["phase"] == "LAUNCHING" else "joins: "
    told += [f"{joins}{state}" for state in sorted(set(states))]
    if job.get("seconds_left") is not None and job["phase"] not in TERMINAL:
        told.append(f"{lasts(job.get('seconds_left'))} left")
    metrics = sorted(job["metrics"].items(), key=lambda item: (item[0] != "loss", item[0]))
    return told + [f"{name} {cell(value)}" for name, value in metrics[:3]]


def fitting(parts: Sequence[str], width: int) -> str:
    """Return as many of the parts, from the first on, as have room: none is cut short."""
    line = parts[0]
    for part in parts[1:]:
        if len(line) + 2 + len(part) > width:
            break
        line += f"  {part}"
    return line


def follow_drill(client: Client, job: str, number: int, console: Console) -> Json:
    """Watch a fire drill until nothing more can come of it, and return its report; a twin is waited for."""
    told = 0
    while True:
        drill = _report(client, job, number)
        for strike in drill["strikes"][told:]:
            console.print(
                f"{here(strike['at']):%H:%M:%S}  {strike['fault']:<10} host {strike['host']}  {strike['said']}"
            )
        told = len(drill["strikes"])
        if drill["ended"] is not None:
            break
        time.sleep(DRILL_POLL_SECONDS)
    _save(client, job, number)
    # A job that was cancelled leaves nothing to compare.
    if drill["twin"] is not None and client.wait(job, math.inf)["phase"] != "CANCELLED":
        client.wait(drill["twin"], math.inf)
    return _report(client, job, number)


def _report(client: Client, job: str, number: int) -> Json:
    return next(drill for drill in client.drills(job) if drill["id"] == number)


def _save(client: Client, job: str, drill: int) -> None:
    """Have a job that goes on save what it holds: what it fed until then can be checked by that."""
    found = client.job(job)
    if found["phase"] != "RUNNING":
        return
    try:
        client.checkpoint(job, drill)
    except MusterError:
        return  # it has ended since, and saved at its end
    for now in client.watch(job):
        saved = max((row["step"] for row in client.rows(job, "checkpoints")), default=-1)
        if saved >= found["step"] or now["phase"] in TERMINAL:
            return
