"""The summary and the leaderboard of a sweep, derived from its stored scores and the rows of its jobs."""

from collections import Counter, defaultdict
from collections.abc import Sequence
from typing import get_args

from service.control.state.job import Phase
from service.control.sweep import (
    Run,
    TrialState,
    classify_trials,
    derive_phase,
    describe_outcome,
    find_best_score,
    find_winner,
    measure_progress,
    rank_trials,
)
from service.store.job_state.sweeps import read_job_reason, read_run, read_schedule
from service.store.rows import columns_of
from workers.common.messages.reason import NOTHING, Json, Reason


def summarize_sweep(sweep: Json, runs: Sequence[Run]) -> Json:
    """Return the fields of a sweep's summary."""
    schedule = read_schedule(sweep)
    states = Counter(classify_trials(schedule, runs, sweep["desired"]).values())
    return sweep | {
        "phase": derive_phase(sweep["outcome"], sweep["desired"]),
        **columns_of("reason", describe_outcome(sweep["outcome"], sweep["options"]["metric"], runs)),
        "trial_counts": {state: states[state] for state in get_args(TrialState)},
        "progress": measure_progress(schedule, runs),
        "best_score": find_best_score(schedule, runs),
        "winner": find_winner(schedule, runs),
    }


def summarize_group(group: Json, runs: Sequence[Run]) -> Json:
    """Return the fields of a sweep's row in a job listing. It has no runs if it was deleted meanwhile."""
    best_score = find_best_score(read_schedule(group), runs) if runs else None
    return group | {"metric": group["options"]["metric"], "best_score": best_score}


def build_leaderboard(sweep: Json, rows: Sequence[Json]) -> list[Json]:
    """Return a sweep's trials, the best first."""
    schedule = read_schedule(sweep)
    runs = [*map(read_run, rows)]
    states = classify_trials(schedule, runs, sweep["desired"])
    by_trial: defaultdict[int, list[Json]] = defaultdict(list)
    for row in rows:
        by_trial[row["number"]].append(row)
    trials = []
    for result in rank_trials(schedule, runs):
        trial_rows = by_trial[result.trial]
        scores = read_run(trial_rows[0]).scores[: len(result.scores)]
        is_scored = bool(scores) and result.scores[-1] is not None
        trial = {
            "number": result.trial,
            "values": trial_rows[0]["settings"],
            "state": states[result.trial],
            "jobs": [row["job"] for row in trial_rows],
            "scores": result.scores,
            "steps": [score.step for score in scores],
            "checkpoint_step": (scores[-1].checkpoint_step or scores[-1].step) if is_scored else None,
        }
        trials.append(
            trial | columns_of("reason", _explain_trial(states[result.trial], trial_rows, sweep["options"]["metric"]))
        )
    return trials


def _explain_trial(state: TrialState, rows: Sequence[Json], metric: str) -> Reason:
    """Return why a trial failed, was stopped or waits."""
    jobs = [(read_run(row), read_job_reason(row)) for row in rows]
    if state == "failed":
        run, status = next(job for job in jobs if any(score.value is None for score in job[0].scores))
        # Release 0.3.0 recorded no cause.
        return run.cause or (status if run.phase is Phase.FAILED else Reason.of("trial_no_score", name=metric))
    if state == "stopped":
        return next((run.cause for run, _ in jobs if run.cause), NOTHING)
    if state == "finished":
        return NOTHING
    queued = [status for run, status in jobs if run.phase is Phase.WAITING and not run.is_paused]
    unfit = [Reason.of("trial_unfit") for run, _ in jobs if run.has_fit is False]
    return next(iter(queued + unfit), NOTHING)
