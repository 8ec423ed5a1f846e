"""Goodput under random rank failures.

A paced job with one to four ranks loses random ranks at random times. Stall time is time beyond a normal step
during which a rank is alive but no step commits. Attainable throughput for each rank count comes from the same run's
fault-free intervals of at least two seconds.

The kill times are those of a Poisson process with exactly the expected count, so each run has the failure rate that its
goals name. A run has ten kills, which take ten minutes at the lower rate. With `--full`, both rates run for ten
minutes. A checkpoint is due every five seconds. Step times are sampled every 2 ms.
"""

import os
import random
import signal
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from itertools import pairwise
from pathlib import Path

from benchmarks.pages import Watch, page_of
from benchmarks.report import Report, create_parser
from benchmarks.service import DIGITS, Json, Service, running

PACE_MS = 50
RANKS = 4
MICRO_BATCHES = 8
STRETCH = 2.0
"""Minimum length of an interval used to estimate throughput, in seconds."""
SAVE_EVERY = 5.0
KILLS = 10
FULL_SECONDS = 600
LAST_RECOVERY = 5.0
"""No kill falls in the last seconds of a run, so that the measurement includes every recovery."""
PAGE_INTERVAL = 0.002
RANK_INTERVAL = 0.25
"""Seconds between queries for the job's ranks. The benchmark shares the cores on which replacements start."""


@dataclass(frozen=True, slots=True)
class Span:
    """An interval with a constant rank count. `is_calm` marks those usable for estimating throughput."""

    begin: float
    end: float
    ranks: int
    is_calm: bool


@dataclass(frozen=True, slots=True)
class Run:
    """Results of a run. `still` is the stalled fraction; `done` and `raw` relate to attainable and peak rates."""

    seconds: float
    still: float
    done: float
    raw: float
    kills: int
    rates: dict[int, float]
    redone: int
    oldest_save: float


def run(service: Service, mean: float, count: int, seed: int) -> Run:
    """Train through `count` kills, one every `mean` seconds on average."""
    draw = random.Random(seed)
    job = service.submit(
        DIGITS,
        ranks={"initial": RANKS, "min": 1, "max": RANKS},
        shards=MICRO_BATCHES,
        shard_batch=4,
        steps=1_000_000,
        pace_ms=PACE_MS,
        seed=7,
        budgets={"RANK_CRASH": None},
        checkpoint={"every_seconds": SAVE_EVERY},
        backoff={"RANK_CRASH": {"initial": 0.2, "most": 1}},
    )
    while service.client.job(job)["phase"] != "RUNNING":
        time.sleep(0.05)
    time.sleep(3 * STRETCH)
    began = time.time()
    kills = dict[int, float]()
    pages = list[Path]()
    watch = Watch(lambda: pages, PAGE_INTERVAL)
    due = sorted(began + draw.uniform(0, count * mean - LAST_RECOVERY) for _ in range(count))
    while time.time() < began + count * mean:
        live = [row for row in _live(service, job) if row["pid"] not in kills]
        if due and time.time() >= due[0] and live:
            victim = live.pop(draw.choice(range(len(live))))["pid"]
            with suppress(ProcessLookupError):  # the rank has just exited
                os.kill(victim, signal.SIGKILL)
            kills[victim] = time.time()
            del due[0]
        pages = [page_of(service, job, row["host"]) for row in live]
        time.sleep(RANK_INTERVAL)
    ended = time.time()
    times = watch.end()
    rows = service.client.rows(job, "generations")
    redone = service.client.job(job)["steps_redone"]
    saves = [_seconds(row["at"]) for row in service.client.rows(job, "checkpoints")]
    service.client.cancel(job)
    service.client.wait(job, 60)
    times = {step: at for step, at in times.items() if began <= at <= ended}
    return measure(rows, list(kills.values()), times, redone, saves, ended)


def _live(service: Service, job: str) -> list[Json]:
    """Return the current generation's ranks whose processes exist."""
    rows: list[Json] = service.client.rows(job, "ranks")
    return [row for row in rows if row["pid"] and Path(f"/proc/{row['pid']}").exists()]


def _seconds(text: str) -> float:
    return datetime.fromisoformat(text).timestamp()


def spans_of(rows: Sequence[Json], kills: Sequence[float], begin: float, end: float) -> list[Span]:
    """Split the run into intervals at every kill and generation start."""
    lives = [(_seconds(row["live_at"]), row) for row in rows if row["live_at"] is not None]
    cuts = sorted({begin, end, *(at for at, _ in lives), *kills})
    spans = []
    for first, last in pairwise([cut for cut in cuts if begin <= cut <= end]):
        since, row = max(((at, row) for at, row in lives if at <= first), key=lambda item: item[0])
        lost = sum(since <= kill <= first for kill in kills)
        ended = _seconds(row["ended_at"]) if row["ended_at"] is not None and row["outcome"] != "RESCALE" else end
        is_whole = lost == 0 and first < ended
        spans.append(Span(first, last, max(0, len(row["hosts"]) - lost), is_whole and last - first >= STRETCH))
    return spans


def rates_of(spans: Sequence[Span], times: dict[int, float]) -> dict[int, float]:
    """Return steps per second by rank count, from the complete steps of fault-free intervals."""
    steps = dict.fromkeys(range(1, RANKS + 1), 0)
    seconds = dict.fromkeys(range(1, RANKS + 1), 0.0)
    for span in spans:
        inside = sorted(at for at in times.values() if span.begin <= at <= span.end)
        if span.is_calm and len(inside) > 1 and inside[-1] - inside[0] >= STRETCH / 2:
            steps[span.ranks] += len(inside) - 1
            seconds[span.ranks] += inside[-1] - inside[0]
    return {ranks: steps[ranks] / seconds[ranks] for ranks in steps if seconds[ranks] > 0}


def measure(  # noqa: PLR0913
    rows: Sequence[Json], kills: Sequence[float], times: dict[int, float], redone: int, saves: list[float], end: float
) -> Run:
    """Compare the committed steps with the attainable throughput of the live ranks, up to the run's `end`."""
    begin = min(times.values())
    spans = spans_of(rows, kills, begin, end)
    rates = rates_of(spans, times)
    known = [(span, rates[span.ranks]) for span in spans if span.ranks in rates]
    could = sum((span.end - span.begin) * rate for span, rate in known)
    lived = sum(span.end - span.begin for span, _ in known)
    moments = [at for _, at in sorted(times.items())]
    still = 0.0
    for before, after in pairwise([*moments, end]):
        inside = [(span, rate) for span, rate in known if span.begin < after and span.end > before]
        alive = sum(min(after, span.end) - max(before, span.begin) for span, _ in inside)
        usual = max((1 / rate for _, rate in inside), default=alive)
        still += max(0.0, alive - usual) if after - before > 1.5 * usual else 0.0
    done = len(moments) - 1
    best = max(rates.values())
    ages = [after - before for before, after in pairwise([begin, *(at for at in saves if begin <= at <= end), end])]
    return Run(lived, still / lived, done / could, done / (best * (end - begin)), len(kills), rates, redone, max(ages))


def main() -> int:
    """Run at both failure rates and report the goals."""
    parser = create_parser(__doc__)
    parser.add_argument("--seed", type=int, default=1)
    chosen = parser.parse_args()
    columns = (
        "kill interval",
        "kills",
        "stalled, %",
        "% of attainable",
        "% of peak",
        "steps repeated",
        "max checkpoint age, s",
    )
    report = Report("goodput", columns)
    with running(cpus=8) as service:
        for mean, still, least in ((60.0, 0.01, 0.98), (15.0, 0.05, 0.95)):
            got = run(service, mean, round(FULL_SECONDS / mean) if chosen.full else KILLS, chosen.seed)
            shares = [100 * share for share in (got.still, got.done, got.raw)]
            report.row(f"{mean:g} s", got.kills, *shares, got.redone, got.oldest_save)
            report.figures[f"{mean:g} s"] = {
                "still": got.still,
                "done": got.done,
                "raw": got.raw,
                "kills": got.kills,
                "rates": got.rates,
                "seconds": got.seconds,
                "redone": got.redone,
                "oldest_save": got.oldest_save,
            }
            report.goal(f"every {mean:g} s: stall time ≤ {still:.0%}", 100 * got.still, got.still <= still)
            report.goal(f"every {mean:g} s: ≥ {least:.0%} of attainable steps", 100 * got.done, got.done >= least)
            report.goal(f"every {mean:g} s: committed steps repeated: 0", got.redone, got.redone == 0)
            word = f"every {mean:g} s: checkpoint age in seconds ≤ three save intervals"
            report.goal(word, got.oldest_save, got.oldest_save <= 3 * SAVE_EVERY)
    return report.end(chosen.check)


if __name__ == "__main__":
    sys.exit(main())
