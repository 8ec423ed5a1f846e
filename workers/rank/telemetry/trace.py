"""Conversion of a rank's profile to the Chrome trace event format.

Each rank appears as a process. Its first track shows steps and activities, followed by one track of operators per
MindSpore thread.
"""

from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import NamedTuple

import msgspec

from workers.common.messages.reason import Json
from workers.common.wire.activity import Activity
from workers.compute.device.profiler import Operator


class Mark(NamedTuple):
    """The Unix time at which an activity started."""

    at: float
    activity: Activity


class StepSpan(NamedTuple):
    """A completed step: its number, start and end times, and time breakdown in seconds."""

    step: int
    began: float
    ended: float
    seconds: dict[str, float]


def clock_events(host: int, rank: int, made: Sequence[StepSpan], marks: Sequence[Mark], label: str = "") -> bytes:
    """Return a rank's step and activity events. `label` annotates the rank in the viewer."""
    events = [
        _metadata_event("process_name", host, 0, name=f"rank {rank}"),
        _metadata_event("thread_name", host, 0, name="Muster"),
        _metadata_event("process_sort_index", host, 0, sort_index=rank),
    ]
    if label:
        events.append(_metadata_event("process_labels", host, 0, labels=label))
    for step, began, ended, took in made:
        args = {name: 1000 * seconds for name, seconds in took.items()}
        events.append(_complete_event(f"step {step}", "step", (began, ended), (host, 0), args))
    for mark, next_mark in pairwise(marks):
        if mark.activity is not Activity.IDLE:
            events.append(_complete_event(mark.activity.name.lower(), "part", (mark.at, next_mark.at), (host, 0)))
    return _join_events(events)


def operator_events(host: int, operators: Iterable[Operator]) -> bytes:
    """Return the events of MindSpore's operators."""
    events: list[Json] = []
    tracks: dict[int, int] = {}
    for kind, place, began, duration, thread in operators:
        track = tracks.setdefault(thread, len(tracks) + 1)
        events.append(_complete_event(kind, "operator", (began, began + duration), (host, track), {"place": place}))
    return _join_events(
        events + [_metadata_event("thread_name", host, track, name="MindSpore") for track in tracks.values()]
    )


def _join_events(events: Sequence[Json]) -> bytes:
    """Return events separated by commas, to which those of other ranks are added."""
    return msgspec.json.encode(events)[1:-1]


def _metadata_event(what: str, host: int, track: int, **args: str | int) -> Json:
    return {"name": what, "ph": "M", "pid": host, "tid": track, "args": args}


def _complete_event(
    name: str, kind: str, times: tuple[float, float], place: tuple[int, int], args: Json | None = None
) -> Json:
    began, ended = map(_microseconds, times)
    event = {"name": name, "cat": kind, "ph": "X", "ts": began, "dur": ended - began, "pid": place[0], "tid": place[1]}
    return event if args is None else event | {"args": args}


def _microseconds(seconds: float) -> float:
    """Convert to microseconds, rounded to the 0.25 that a float resolves at Unix times, so events stay nested."""
    return round(4e6 * seconds) / 4
