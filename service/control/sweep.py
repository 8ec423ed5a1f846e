"""The decisions of a sweep: which trials run, which survive a rung, and how they rank.

All derive from the stored scores, and a rung ends only when all of its trials have one. Timing cannot change them.
"""

import math
from collections.abc import Container, Iterator, Sequence
from dataclasses import dataclass, field, replace
from datetime import timedelta
from itertools import groupby
from statistics import fmean
from typing import Literal, NamedTuple

from service.control.state.job import Phase
from workers.common.messages.codes import Code
from workers.common.messages.reason import NOTHING, Reason, kind_of

MIN_WAIT_FOR_NODES = timedelta(minutes=1)
"""The age of a sweep before which no trial is given up. It may have been submitted while nodes were rejoining."""
TrialState = Literal["pending", "running", "finished", "stopped", "failed"]


class Score(NamedTuple):
    """A job's result at a rung."""

    step: int
    value: float | None
    """None if the metric is missing or not finite, or if the job has failed."""
    checkpoint_step: int | None = None
    """The step of the weights that were scored. Release 0.3.0 did not record it, and scored the last ones."""


@dataclass(frozen=True, slots=True)
class HalvingSchedule:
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
    steps_total: int = 0
    has_started: bool = False
    cause: Reason = NOTHING
    """Why the job has no score, or why the sweep has stopped it."""
    has_fit: bool | None = None
    """Whether it has ever fit the known nodes in `fit_class`. None if all jobs of the sweep have the same needs."""
    fit_class: str = ""
    fits_now: bool = field(default=True, compare=False)
    """Whether it fits the schedulable nodes, and those that autoscaling may add."""
    has_evaluated_without_metric: bool = field(default=False, compare=False)
    """Whether it is an unfinished program whose training and evaluation lack a metric that no job has reported."""
    exceeds_cluster: bool = False
    """Whether it is queued, and the scheduler has found the cluster too small for it."""


@dataclass(frozen=True, slots=True)
class TrialResult:
    """A trial's mean score over its seeds, at each rung that all of them have reached."""

    trial: int
    scores: tuple[float | None, ...]


def rank_trials(schedule: HalvingSchedule, runs: Sequence[Run], rungs: int | None = None) -> list[TrialResult]:
    """Rank the trials by their first rungs: the farthest first, then by score and number. Diverged ones are last."""

    def order(result: TrialResult) -> tuple[bool, int, float, int]:
        has_diverged = None in result.scores
        last = (result.scores[-1] or 0.0) if result.scores else 0.0
        return has_diverged, -len(result.scores), last if schedule.mode == "min" else -last, result.trial

    results = []
    for trial, seeds in groupby(runs, lambda run: run.trial):
        by_rung = zip(*(run.scores[:rungs] for run in seeds), strict=False)
        results.append(TrialResult(trial, tuple(map(_average, by_rung))))
    return sorted(results, key=order)


def find_best_score(schedule: HalvingSchedule, runs: Sequence[Run]) -> float | None:
    """Return the latest score of the leading trial."""
    leader = rank_trials(schedule, runs)[0]
    return leader.scores[-1] if leader.scores else None


def _average(scores: Sequence[Score]) -> float | None:
    values = [score.value / len(scores) for score in scores if score.value is not None]
    return math.fsum(values) if len(values) == len(scores) else None


def find_rung(schedule: HalvingSchedule, runs: Sequence[Run]) -> tuple[int, set[int]]:
    """Return the rung in progress and its trials. After the last one, there are none."""
    alive = {run.trial for run in runs}
    for rung in range(schedule.rungs):
        alive_runs = [run for run in runs if run.trial in alive]
        if any(len(run.scores) <= rung for run in alive_runs):
            return rung, alive
        best = rank_trials(schedule, alive_runs, rung + 1)[: math.ceil(len(alive) / schedule.factor)]
        alive = {result.trial for result in best if None not in result.scores}
    return schedule.rungs, set()


def find_winner(schedule: HalvingSchedule, runs: Sequence[Run]) -> str | None:
    """Return the first job of the best trial, once the sweep is decided and if that trial has finished."""
    best = rank_trials(schedule, runs)[0]
    _, alive = find_rung(schedule, runs)
    has_finished = len(best.scores) >= schedule.rungs and None not in best.scores
    if alive or not has_finished:
        return None
    return next(run.job for run in runs if run.trial == best.trial)


def find_node_class(runs: Sequence[Run]) -> str:
    """Return the numeric class that the first job has fixed for all, or ""."""
    return next((run.node_class for run in runs if run.node_class), "")


def _list_probes(runs: Sequence[Run]) -> list[Run]:
    """Return the first, middle and last job. In a grid, the first and the last differ in every field."""
    return [runs[0], runs[len(runs) // 2], runs[-1]]


def _lacks_metric(run: Run) -> bool:
    return run.has_evaluated_without_metric or kind_of(run.cause) == Code.TRIAL_METRIC_MISSING


def _is_metric_in_doubt(runs: Sequence[Run]) -> bool:
    """Return whether a job lacks the metric, and none has reached its first rung with it."""
    has_value = any(score.value is not None for run in runs for score in run.scores)
    has_diverged = any(kind_of(run.cause) == Code.TRIAL_NOT_FINITE for run in runs)
    return any(map(_lacks_metric, runs)) and not (has_value or has_diverged)


def _is_probed(run: Run) -> bool:
    return bool(run.scores) or run.has_evaluated_without_metric


def is_metric_missing(runs: Sequence[Run]) -> bool:
    """Return whether the probes show that nothing reports the metric. A probe that has failed shows nothing."""
    probes = _list_probes(runs)
    return all(map(_is_probed, probes)) and any(map(_lacks_metric, probes)) and _is_metric_in_doubt(runs)


def find_missing_metric(runs: Sequence[Run]) -> Reason:
    """Return why the sweep fails early, or nothing. It waits for the probes' scores, which preserve the outcome."""
    probes = _list_probes(runs)
    if not (all(run.scores for run in probes) and is_metric_missing(runs)):
        return NOTHING
    return Reason.of("sweep_lacks_metric", why=next(filter(_lacks_metric, probes)).cause)


def _select_deferred(runs: Sequence[Run], due: Sequence[Run]) -> set[str]:
    """Return the jobs that leave their turn to others: to those that fit now, and among them to the probes."""
    preferred = [run for run in due if run.fits_now] or due
    if _is_metric_in_doubt(runs):
        probes = {run.job for run in _list_probes(runs) if not _is_probed(run)}
        preferred = [run for run in preferred if run.job in probes] or preferred
    return {run.job for run in due} - {run.job for run in preferred}


def select_unfit(schedule: HalvingSchedule, runs: Sequence[Run], age: timedelta) -> set[str]:
    """Return the jobs that rank last because they fit no node.

    They get as much time as the others need for their rung. If no job fits, the cluster is at fault, and all wait.
    """
    rung, alive = find_rung(schedule, runs)
    due = _list_due(runs, rung, alive)
    has_any_fit = any(run.has_fit or run.has_started for run in runs)
    if age < MIN_WAIT_FOR_NODES or not has_any_fit or any(run.fits_now for run in due):
        return set()
    return {run.job for run in due if run.has_fit is False and run.exceeds_cluster}


def _list_due(runs: Sequence[Run], rung: int, alive: Container[int]) -> list[Run]:
    """Return the jobs that must still train to the rung."""
    return [run for run in runs if run.trial in alive and len(run.scores) <= rung and not run.phase.is_terminal]


def _stop(run: Run, cause: Reason) -> Run:
    return run if run.is_cancelled else replace(run, is_cancelled=True, cause=run.cause or cause)


def _prune(run: Run) -> Run:
    """Stop a loser once it has paused, since pausing saves the weights that were scored."""
    if run.phase is not Phase.WAITING:
        return replace(run, is_paused=True)
    return _stop(run, Reason.of("trial_pruned", step=run.scores[-1].step))


def reconcile_trials(schedule: HalvingSchedule, runs: Sequence[Run], desired: str) -> Iterator[Run]:
    """Yield each run with the state that it should have. `desired` is run, pause or cancel."""
    rung, alive = find_rung(schedule, runs)
    abort = find_missing_metric(runs) or (Reason.of("sweep_cancelled") if desired == "cancel" else NOTHING)
    deferred = _select_deferred(runs, _list_due(runs, rung, alive))
    node_class = find_node_class(runs)
    # One job starts alone, and its node decides the numeric class of all.
    limit = schedule.parallel if node_class or any(run.step for run in runs) else 1
    training = [run for run in runs if not run.is_paused and not run.phase.is_terminal]
    free = limit - sum(len(run.scores) <= rung for run in training)
    for run in runs:
        can_yield = run.phase is Phase.WAITING or run.has_evaluated_without_metric
        is_deferred = run.job in deferred and can_yield
        must_wait = desired == "pause" or len(run.scores) > rung or is_deferred
        is_startable = run.is_paused and run.phase is Phase.WAITING
        if run.phase.is_terminal:
            yield run
        elif abort:
            yield _stop(run, abort)
        elif run.trial not in alive:
            yield _prune(run)
        elif must_wait:
            yield replace(run, is_paused=True)
        elif run.divisor != schedule.get_divisor(rung) and not run.is_paused:
            yield replace(run, is_paused=True)  # only new ranks learn of the next rung
        elif is_startable and free > 0:
            free -= 1
            yield replace(run, is_paused=False, divisor=schedule.get_divisor(rung), node_class=node_class)
        else:
            yield run


def decide_outcome(schedule: HalvingSchedule, runs: Sequence[Run]) -> Phase:
    """Return the outcome of a sweep whose jobs have all ended."""
    if find_winner(schedule, runs):
        return Phase.SUCCEEDED
    is_undecided = bool(find_rung(schedule, runs)[1]) and not find_missing_metric(runs)
    return Phase.CANCELLED if is_undecided else Phase.FAILED


def derive_phase(outcome: str, desired: str) -> str:
    """Return a sweep's phase: its outcome once it has one."""
    return outcome or ("PAUSED" if desired == "pause" else "RUNNING")


def describe_outcome(outcome: str, metric: str, runs: Sequence[Run]) -> Reason:
    """Return why a sweep has ended, or nothing if it has not."""
    match outcome:
        case Phase.SUCCEEDED:
            return Reason.of("sweep_decided")
        case Phase.CANCELLED:
            return Reason.of("sweep_cancelled")
        case Phase.FAILED:
            return find_missing_metric(runs) or Reason.of("sweep_no_finalist", name=metric)
        case _:
            return NOTHING


def classify_trials(schedule: HalvingSchedule, runs: Sequence[Run], desired: str) -> dict[int, TrialState]:
    """Return each trial's state, by number."""
    alive = find_rung(schedule, runs)[1]
    is_aborted = desired == "cancel" or bool(find_missing_metric(runs))
    active = {run.trial for run in runs if not run.is_paused and run.has_started}

    def classify(result: TrialResult) -> TrialState:
        if None in result.scores:
            return "failed"
        if len(result.scores) == schedule.rungs:
            return "finished"
        if result.trial not in alive or is_aborted:
            return "stopped"
        return "running" if result.trial in active else "pending"

    return {result.trial: classify(result) for result in rank_trials(schedule, runs)}


def measure_progress(schedule: HalvingSchedule, runs: Sequence[Run]) -> float:
    """Return the fraction of the planned training that is done, assuming that the trials are equally long."""
    rung, alive = find_rung(schedule, runs)
    survivors = len({run.trial for run in runs})
    begin = 0.0
    done = 0.0
    total = 0.0
    for index in range(schedule.rungs):
        end = 1 / schedule.get_divisor(index)
        work = survivors * (end - begin)
        if index < rung:
            done += work
        elif index == rung:
            done += work * fmean(_measure_run(run, rung, begin, end) for run in runs if run.trial in alive)
        total += work
        begin = end
        survivors = math.ceil(survivors / schedule.factor)
    return done / total


def _measure_run(run: Run, rung: int, begin: float, end: float) -> float:
    """Return how far a job is between two rungs, which are given as fractions of its steps."""
    if len(run.scores) > rung:
        return 1.0
    reached = run.step / run.steps_total if run.steps_total else 0.0
    return min(1.0, max(0.0, (reached - begin) / (end - begin)))
