"""How does what a rank recorded read in Chrome's trace format?

Each rank is a process there. Its first line has its steps, and in them what it was at; below, each thread of MindSpore
has a line with its operators. Pure. It must not record.
"""

from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import Any, NamedTuple

import msgspec

from workers.compute.device.profiler import Operator
from workers.wire.activity import Activity

Json = dict[str, Any]


class Mark(NamedTuple):
    """The moment when a part of the rank's work began, in seconds since 1970."""

    at: float
    activity: Activity


class Made(NamedTuple):
    """A step: how many were applied with it, when it began and ended, and the seconds that its parts took."""

    step: int
    began: float
    ended: float
    took: dict[str, float]


def clock_events(host: int, rank: int, made: Sequence[Made], marks: Sequence[Mark], label: str = "") -> bytes:
    """Return the events of Muster's own clock. `label`: what is to be known of the rank's part."""
    events = [_named("process_name", host, 0, name=f"rank {rank}"), _named("thread_name", host, 0, name="Muster"),
              _named("process_sort_index", host, 0, sort_index=rank)]  # fmt: skip
    if label:
        events.append(_named("process_labels", host, 0, labels=label))
    for step, began, ended, took in made:
        told = {name: 1000 * seconds for name, seconds in took.items()}
        events.append(_slice(f"step {step}", "step", (began, ended), (host, 0), told))
    for mark, after in pairwise(marks):
        if mark.activity is not Activity.IDLE:
            events.append(_slice(mark.activity.name.lower(), "part", (mark.at, after.at), (host, 0)))
    return _joined(events)


def operator_events(host: int, operators: Iterable[Operator]) -> bytes:
    """Return the events of MindSpore's operators."""
    events, threads = list[Json](), dict[int, int]()
    for kind, place, began, lasted, thread in operators:
        line = threads.setdefault(thread, len(threads) + 1)
        events.append(_slice(kind, "operator", (began, began + lasted), (host, line), {"place": place}))
    return _joined(events + [_named("thread_name", host, line, name="MindSpore") for line in threads.values()])


def _joined(events: Sequence[Json]) -> bytes:
    """Return events separated by commas, to which those of other ranks are added."""
    return msgspec.json.encode(events)[1:-1]


def _named(what: str, host: int, line: int, **told: str | int) -> Json:
    return {"name": what, "ph": "M", "pid": host, "tid": line, "args": told}


def _slice(name: str, kind: str, times: tuple[float, float], place: tuple[int, int], told: Json | None = None) -> Json:
    began, ended = map(_microseconds, times)
    event = {"name": name, "cat": kind, "ph": "X", "ts": began, "dur": ended - began, "pid": place[0], "tid": place[1]}
    return event if told is None else event | {"args": told}


def _microseconds(seconds: float) -> float:
    """Return microseconds in quarters: so much a float holds of today's times, and what lies in another stays in it."""
    return round(4e6 * seconds) / 4
