"""Training stall during rescaling and parallelism changes, measured by an external observer.

Paced jobs are rescaled 1 → 2 → 4 → 2 → 1, with the digits model and with 200 MB of state. Other jobs change their
parallelism. The stall is the duration of the step that spans the change, minus the normal step time after it.
In blocks and eager mode, two ranks change their layout within their processes. That stall also includes the preparation
of the new layout: the excess of the slowest step between the request and the change.

All jobs take turns for three rounds, or five with `--full`. One goal covers every change: its median stall is at most
0.3 s plus the time to transfer the state, which counts only for the large model and only for ranks that need a copy.
"""

import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.group import run_group
from benchmarks.pages import Watch, newest_page, page_of
from benchmarks.repeats import alternate, count_rounds
from benchmarks.report import Report, median, options
from benchmarks.service import DIGITS, GPT, MLP, Json, Service, running
from workers.collectives.buffers import as_bytes
from workers.collectives.group import Group, Outgoing
from workers.common.local_spec import read_spec
from workers.common.wire.protocol import Plan

PATH = (2, 4, 2, 1)
ONE: Json = {}
LAYOUTS: dict[Path, tuple[Json, ...]] = {
    GPT: ({"tensor": 2}, {"stages": 2}, {"tensor": 2, "stages": 2}, ONE),
    MLP: ({"stages": 2}, ONE),
}
IN_PROCESS_LAYOUTS: dict[Path, tuple[Json, ...]] = {
    GPT: ({"tensor": 2}, {"stages": 2}, {"optimizer": 2}),
    MLP: ({"stages": 2}, ONE),
}
PACE_MS = 50
GAPS = 8
"""Number of steps after a change over which the median step time is measured."""
LIMIT = 180.0
STALL_ALLOWANCE = 0.3
"""The permitted stall beyond the state transfer, in seconds."""
LARGE = {"width": 2900, "samples": 512}
LARGE_BYTES = 3 * 4 * (256 * 2900 + 2 * 2900 * 2900 + 10 * 2900)
"""Size of the weights and both Adam moments."""


@dataclass(frozen=True, slots=True)
class Change:
    """Cost of a change: stall, normal step, rendezvous and state transfer in seconds, and repeated steps."""

    name: str
    stall: float
    gap: float
    form: float
    copy: float
    redone: int


def bandwidth_body(group: Group, _plan: Plan, size: int, repeats: int) -> list[float]:
    """Time transfers of `size` bytes from rank 0 to rank 1, in seconds."""
    data = np.ones(size // 4, np.float32)
    seconds = []
    for _ in range(repeats):
        group.exchange({1 - group.rank: Outgoing(b"ready")}, {1 - group.rank: ()})
        began = time.perf_counter()
        if group.rank == 0:
            group.exchange({1: Outgoing(b"state", [as_bytes(data)])}, {})
        else:
            group.exchange({}, {0: [as_bytes(data)]})
        seconds.append(time.perf_counter() - began)
    return seconds


def bandwidth(size: int) -> float:
    """Return the bandwidth between two ranks, in bytes per second."""
    seconds = [max(each) for each in zip(*run_group(2, 2, bandwidth_body, size, 6), strict=True)]
    return size / median(seconds[1:])


def rescales(service: Service, code: Path, path: tuple[int, ...] = PATH, **spec: Any) -> list[Change]:
    """Rescale a job and return the cost of each change."""
    with _training(service, code, ranks={"initial": 1, "min": 1, "max": 4}, **spec) as made:
        for before, ranks in zip((1, *path), path, strict=False):
            service.client.scale(made.job, ranks)
            made.follow(f"{before} → {ranks}", lambda row, ranks=ranks: len(row["hosts"]) == ranks)
    return made.changes


def relayouts(service: Service, code: Path, **spec: Any) -> list[Change]:
    """Switch a job through LAYOUTS and return the cost of each change."""
    with _training(service, code, ranks={"initial": 1, "min": 1, "max": 1}, **spec) as made:
        for layout in LAYOUTS[code]:
            made.change_layout(_named(layout) or "one rank", layout)
    return made.changes


def reshard_in_process(service: Service, code: Path, **spec: Any) -> list[Change]:
    """Switch two ranks through IN_PROCESS_LAYOUTS and return the cost of each change."""
    with _training(service, code, ranks={"initial": 2, "min": 2, "max": 2}, **spec) as made:
        made.wait_step(GAPS + 2)
        for layout in IN_PROCESS_LAYOUTS[code]:
            name = _named(layout) or "data parallel 2"
            made.requested_at[name] = max(made.watch.times)
            made.change_layout(name, layout)
    return made.changes


def _named(layout: Json) -> str:
    return ", ".join(f"{name} {count}" for name, count in layout.items())


@contextmanager
def _training(service: Service, code: Path, **spec: Any) -> Iterator["_Job"]:
    """Run a paced job. Its `changes` are available after the context exits."""
    fixed = {"shards": 4, "shard_batch": 8, "steps": 100_000, "pace_ms": PACE_MS, "seed": 7}
    job = service.submit(code, **fixed | spec)
    _wait(service, job, lambda row: True)
    page = page_of(service, job, service.client.rows(job, "ranks")[0]["host"])
    made = _Job(service, job, Watch(lambda: [newest_page(page)]))
    yield made
    made.end()


@dataclass(slots=True)
class _Job:
    service: Service
    job: str
    watch: Watch
    numbers: dict[str, int] = field(default_factory=dict)
    """The generation that each change started, by change name."""
    requested_at: dict[str, int] = field(default_factory=dict)
    """The step at which each in-process change was requested."""
    changes: list[Change] = field(default_factory=list)

    def change_layout(self, name: str, layout: Json) -> None:
        """Request a layout and follow the change."""
        self.service.client.layout(self.job, **layout)
        degrees = {"tensor": 1, "stages": 1, "optimizer": 1} | layout
        self.follow(name, lambda row: degrees.items() <= row["layout"].items())

    def follow(self, name: str, is_wanted: Callable[[Json], bool]) -> None:
        """Wait until a matching generation has completed enough steps to measure."""
        self.numbers[name], step = _wait(self.service, self.job, is_wanted)
        self.wait_step(step + GAPS + 2)

    def wait_step(self, step: int) -> None:
        """Wait until the job has applied `step` steps. Raises TimeoutError."""
        until = time.monotonic() + LIMIT
        while max(self.watch.times, default=0) < step:
            if time.monotonic() > until:
                raise TimeoutError(f"{self.job} did not reach step {step}")
            time.sleep(0.05)

    def end(self) -> None:
        generations = {row["number"]: row for row in self.service.client.rows(self.job, "generations")}
        times = self.watch.end()
        self.service.client.cancel(self.job)
        self.service.client.wait(self.job, 60)
        for name, number in self.numbers.items():
            self.changes.append(_change(generations, number, times, name, self.requested_at.get(name)))


def _wait(service: Service, job: str, is_wanted: Callable[[Json], bool]) -> tuple[int, int]:
    """Wait until a matching generation is training. Return its number and first step."""
    until = time.monotonic() + LIMIT
    while time.monotonic() < until:
        found = service.client.job(job)
        rows = service.client.rows(job, "generations")
        live = [row for row in rows if row["number"] == found["generation"] and row["live_at"] is not None]
        if found["phase"] == "RUNNING" and live and is_wanted(live[0]):
            return live[0]["number"], live[0]["from_step"] or 0
        if found["phase"] == "FAILED":
            break
        time.sleep(0.2)  # frequent polling slows down the ranks
    raise TimeoutError(f"{job} did not reach the requested configuration: {service.client.job(job)['reason']}")


def _list_step_times(times: dict[int, float], begin: int, end: int) -> list[float]:
    return [times[step + 1] - times[step] for step in range(begin, end) if {step, step + 1} <= times.keys()]


def _change(
    generations: dict[int, Any], number: int, times: dict[int, float], name: str, requested_at: int | None
) -> Change:
    row = generations[number]
    earlier = generations[number - 1]
    step = row["from_step"]
    gap = median(_list_step_times(times, step + 1, step + GAPS + 1))
    live = datetime.fromisoformat(row["live_at"]).timestamp()
    assert abs(times[step] - live) < 30, "the observed step time matches the generation's start"
    stall = times[step + 1] - times[step] - gap
    if requested_at is not None:
        normal = median(_list_step_times(times, requested_at - GAPS, requested_at))
        stall += max([normal, *_list_step_times(times, requested_at, step)]) - normal
    seconds = row["seconds"]
    redone = max(0, (earlier["ended_step"] or 0) - step)
    return Change(name, max(0.0, stall), gap, seconds["form"], seconds["copy"], redone)


def list_cases() -> Iterator[tuple[str, Callable[..., list[Change]], Path, Json]]:
    """Yield each job's name, the function that changes it, its code and its spec."""
    gpt = {"params": read_spec(GPT)["params"], "shard_batch": 1}
    large = {"params": LARGE}
    yield "digits", rescales, DIGITS, {}
    yield "200 MB of state", rescales, MLP, large
    yield "GPT", relayouts, GPT, gpt
    yield "200 MB of state", relayouts, MLP, large
    for mode in ("blocks", "eager"):
        yield f"digits, {mode}", rescales, DIGITS, {"execution": mode, "path": (2, 1)}
        yield f"GPT, {mode}", reshard_in_process, GPT, gpt | {"execution": mode}
    yield "200 MB of state, blocks", reshard_in_process, MLP, large | {"execution": "blocks"}


def main() -> int:
    """Measure all rescales and parallelism changes, and report the goals."""
    chosen = options(__doc__)
    rate = bandwidth(LARGE_BYTES)
    columns = (
        "job",
        "change",
        "runs",
        "stall, s",
        "min",
        "max",
        "limit",
        "normal step",
        "rendezvous",
        "state transfer",
    )
    report = Report("rescale", columns, figures={"bytes a second": rate})
    with running(cpus=4) as service:
        cases = {(name, code, make): partial(make, service, code, **spec) for name, make, code, spec in list_cases()}
        found = alternate(cases, count_rounds(chosen.full))
    shares = {}
    for (name, code, _), rounds in found.items():
        for runs in zip(*rounds, strict=True):
            limit = STALL_ALLOWANCE + _count_copied_bytes(code, runs[0].name) / rate
            shares[f"{name}, {runs[0].name}"] = _add_row(report, name, runs, limit) / limit
    worst = max(shares, key=shares.__getitem__)
    over = sum(share > 1 for share in shares.values())
    outcome = f"{over} of {len(shares)} changes exceed it, the highest is {shares[worst]:.2f} × ({worst})"
    report.goal(f"median stall at most {STALL_ALLOWANCE} s plus the state transfer", outcome, not over)
    redone = sum(change.redone for rounds in found.values() for change in chain(*rounds))
    report.goal("committed steps repeated: 0", redone, redone == 0)
    return report.end(chosen.check)


def _count_copied_bytes(code: Path, change: str) -> int:
    """Return the state that a change must transfer. That of the small models is negligible."""
    before, _, after = change.partition(" → ")
    copies = max(0, int(after) - int(before)) if after else 1
    return copies * LARGE_BYTES if code is MLP else 0


def _add_row(report: Report, job: str, runs: Sequence[Change], limit: float) -> float:
    """Report the repeated runs of one change, and return their median stall."""
    stalls = [change.stall for change in runs]
    cells = [median([getattr(run, part) for run in runs]) for part in ("gap", "form", "copy")]
    report.row(job, runs[0].name, len(runs), median(stalls), min(stalls), max(stalls), limit, *cells)
    return median(stalls)


if __name__ == "__main__":
    sys.exit(main())
