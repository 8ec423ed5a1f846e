"""The decisions of a sweep: which trials run, which survive a rung, and how they rank.

All derive from the stored scores, and a rung ends only when all of its trials have one. Timing cannot change them.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import groupby

from service.control.state.job import Phase

Score = tuple[int, float | None]
"""A step and its metric, which is None if it is missing or not finite, or if the job has failed."""


@dataclass(frozen=True, slots=True)
class Rules:
    """A sweep's schedule. Grid and random search have one rung."""

    rungs: int
    factor: int
    mode: str
    parallel: int

    def get_divisor(self, rung: int) -> int:
        """Return n, such that a rung lies at 1/n of a job's steps."""
        return int(self.factor ** (self.rungs - 1 - rung))


@dataclass(frozen=True, slots=True)
class Run:
    """The job of one trial and seed. A deleted job counts as cancelled."""

    job: str
    trial: int
    scores: tuple[Score, ...] = ()
    phase: Phase = Phase.WAITING
    step: int = 0
    is_paused: bool = True
    is_cancelled: bool = False
    divisor: int = 1
    node_class: str = ""


@dataclass(frozen=True, slots=True)
class Standing:
    """A trial's mean score over its seeds, at each rung that all of them have reached."""

    trial: int
    scores: tuple[float | None, ...]


def rank_trials(rules: Rules, runs: Sequence[Run], rungs: int | None = None) -> list[Standing]:
    """Rank the trials by their first rungs: the farthest first, then by score and number. Diverged ones are last."""

    def order(each: Standing) -> tuple[bool, int, float, int]:
        last = (each.scores and each.scores[-1]) or 0.0
        return None in each.scores, -len(each.scores), last if rules.mode == "min" else -last, each.trial

    trials = groupby(runs, lambda run: run.trial)
    by_rung = ((trial, zip(*(run.scores[:rungs] for run in own), strict=False)) for trial, own in trials)
    return sorted((Standing(trial, tuple(map(_average, scores))) for trial, scores in by_rung), key=order)


def _average(scores: Sequence[Score]) -> float | None:
    values = [value / len(scores) for _, value in scores if value is not None]
    return math.fsum(values) if len(values) == len(scores) else None


def find_rung(rules: Rules, runs: Sequence[Run]) -> tuple[int, set[int]]:
    """Return the rung in progress and its trials. After the last one, there are none."""
    alive = {run.trial for run in runs}
    for rung in range(rules.rungs):
        own = [run for run in runs if run.trial in alive]
        if any(len(run.scores) <= rung for run in own):
            return rung, alive
        best = rank_trials(rules, own, rung + 1)[: math.ceil(len(alive) / rules.factor)]
        alive = {each.trial for each in best if None not in each.scores}
    return rules.rungs, set()


def find_winner(rules: Rules, runs: Sequence[Run]) -> str | None:
    """Return the first job of the best trial, once the sweep is decided and if that trial has finished."""
    best = rank_trials(rules, runs)[0]
    if find_rung(rules, runs)[1] or len(best.scores) < rules.rungs or None in best.scores:
        return None
    return next(run.job for run in runs if run.trial == best.trial)


def steer_runs(rules: Rules, runs: Sequence[Run], desired: str) -> Iterator[Run]:
    """Yield each run with the state that it should have. `desired` is run, pause or cancel."""
    rung, alive = find_rung(rules, runs)
    node_class = next((run.node_class for run in runs if run.node_class), "")
    # One job starts alone, and its node decides the numeric class of all.
    limit = rules.parallel if node_class or any(run.step for run in runs) else 1
    free = limit - sum(not (run.is_paused or run.phase.is_terminal) and len(run.scores) <= rung for run in runs)
    for run in runs:
        if run.phase.is_terminal:
            yield run
        elif desired == "cancel" or run.trial not in alive:
            yield replace(run, is_cancelled=True)
        elif desired == "pause" or len(run.scores) > rung:
            yield replace(run, is_paused=True)
        elif run.divisor != rules.get_divisor(rung) and not run.is_paused:
            yield replace(run, is_paused=True)  # only new ranks learn of the next rung
        elif run.is_paused and run.phase is Phase.WAITING and free > 0:
            free -= 1
            yield replace(run, is_paused=False, divisor=rules.get_divisor(rung), node_class=node_class)
        else:
            yield run
