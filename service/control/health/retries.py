"""Retry budgets and backoff, which count a job's failures in a row.

Failures of one kind are in a row until the job makes enough new steps between two of them. Only a new highest step
counts, so a job that redoes the same steps after each restart uses up its budget, however long each attempt runs.
A budget that the spec sets counts over the job's whole life. See docs/decisions/fault-tolerance.md.

A row ends only at a gap between two failures. A sliding window of 20 steps would let a job crash every five steps. For
failed audits, a row ends only after a day, because a program that is not deterministic fails them regularly while it
advances, and must not succeed.
"""

from collections.abc import Iterable, Sequence
from datetime import timedelta
from itertools import takewhile
from math import ceil
from statistics import median_low

from service.control.health.failure import CORRUPTION, Cause
from service.control.state.job import PastFailure, Snapshot
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason, kinds_in
from workers.common.spec.model import Backoff, JobSpec

CLEAN_STEPS = 20
CLEAN_TIME = timedelta(minutes=30)
"""Slow steps need not reach `CLEAN_STEPS`. It exceeds the deadlock timeout, which a measured step time can include."""
MIN_CLEAN_STEPS = 2
CLEAN_TIME_OF_RARE_FAULTS = timedelta(days=1)
"""For faults that are rare in hardware. A job that has them more often is itself the cause, even if it advances."""
MIN_EQUAL_ATTEMPTS = 3
"""Failures after exactly the same number of steps that show a loop. Two may be a coincidence."""
MEMORY_BACKOFF = Backoff(initial=5)
"""Memory pressure rarely clears within a second, and each retry uses up budget."""
STALLED_CRASH_BUDGET = 10
"""Retries of a sweep's trial that crashes without reaching a new step. An unlucky trial advances between crashes."""


def _count_steps_in(snapshot: Snapshot, time: timedelta) -> int | None:
    """Return how many steps the job makes in this time, or None if no generation has shown its speed."""
    times = [each.seconds / each.steps for each in snapshot.generation_speeds if each.steps > 0 and each.seconds > 0]
    return ceil(time.total_seconds() / median_low(times)) if times else None


def _count_clean_steps(snapshot: Snapshot, *, is_rare: bool) -> int:
    """Return the number of new steps that ends a row of failures."""
    if is_rare:
        return max(CLEAN_STEPS, _count_steps_in(snapshot, CLEAN_TIME_OF_RARE_FAULTS) or 0)
    return max(MIN_CLEAN_STEPS, min(CLEAN_STEPS, _count_steps_in(snapshot, CLEAN_TIME) or CLEAN_STEPS))


def _select_row(failures: Iterable[PastFailure], step: int, clean_steps: int) -> list[PastFailure]:
    """Return the failures, newest first, that no `clean_steps` new steps separate from a failure at `step`."""
    row = []
    for failure in reversed(tuple(failures)):
        if step - failure.highest_step >= clean_steps:
            break
        row.append(failure)
        step = failure.highest_step
    return row


def count_failures_in_row(snapshot: Snapshot, kind: str) -> int:
    """Return the number of earlier failures of this kind with which a new one is in a row."""
    failures = [each for each in snapshot.past if each.kind == kind]
    row = _select_row(failures, snapshot.job.step, _count_clean_steps(snapshot, is_rare=kind == CORRUPTION))
    return max(len(row), _count_equal_attempts(snapshot, failures))


def _count_equal_attempts(snapshot: Snapshot, failures: Sequence[PastFailure]) -> int:
    """Return how often a script without a last step has failed after the same number of steps, if it still does.

    A custom loop that ignores its resume step and fails at its end makes new steps in every attempt, forever.
    """
    job = snapshot.job
    if not failures or not job.spec.is_plain_script or job.steps_total:
        return 0
    latest = failures[-1]
    length = _count_attempt_steps(latest)
    equal = [*takewhile(lambda each: _count_attempt_steps(each) == length, reversed(failures))]
    is_loop = len(equal) >= MIN_EQUAL_ATTEMPTS and job.step - max(latest.highest_step, latest.step) <= length
    return len(equal) if is_loop else 0


def _count_attempt_steps(failure: PastFailure) -> int:
    """Return the steps that a failed attempt made. The step of its failure is exact, but the stored one may lag."""
    return failure.steps + max(0, failure.step - failure.highest_step)


def _counts_whole_life(spec: JobSpec, kind: str) -> bool:
    return kind in spec.budgets or spec.budget(kind) is None


def _count_spent_retries(snapshot: Snapshot, kind: str) -> int:
    if _counts_whole_life(snapshot.job.spec, kind):
        return sum(each.kind == kind for each in snapshot.past)
    return count_failures_in_row(snapshot, kind)


def within_budget(snapshot: Snapshot, kind: str) -> bool:
    """Return whether the retry budget allows one more failure of this kind."""
    budget = snapshot.job.spec.budget(kind)
    return budget is None or _count_spent_retries(snapshot, kind) < budget


def allows_early_timeout(snapshot: Snapshot) -> bool:
    """Return whether early evidence of a hang counts. A long pause recurs at its step, and must not fail the job."""
    may_recur = any(item.kind == "HANG" and item.step >= snapshot.job.step for item in snapshot.past)
    return within_budget(snapshot, "HANG") and not may_recur


def list_comparable_failures(snapshot: Snapshot) -> list[PastFailure]:
    """Return the failures that end a script if they recur at the same step.

    Without visible steps, all are at step 0, however far apart they are. A limit that the spec sets then decides.
    """
    job = snapshot.job
    has_no_steps = job.spec.is_plain_script and job.step == 0
    limited = {kind for kind, budget in job.spec.budgets.items() if has_no_steps and budget is not None}
    return [each for each in snapshot.past if each.kind not in limited]


def _has_stalled(snapshot: Snapshot, kind: str) -> bool:
    """Return whether a trial without a retry limit keeps crashing, so that its sweep would never end."""
    if kind != "RANK_CRASH" or not snapshot.sweep or snapshot.job.spec.budget(kind) is not None:
        return False
    stalled = [item for item in snapshot.past if item.kind == kind and item.highest_step >= snapshot.job.step]
    return len(stalled) >= STALLED_CRASH_BUDGET


def is_last(snapshot: Snapshot, cause: Cause) -> bool:
    """Return whether this failure ends the job. Injected faults do not count against the retry budget."""
    if cause.is_excused:
        return False
    if cause.is_final:
        return True
    is_budget_spent = _has_stalled(snapshot, cause.kind) or not within_budget(snapshot, cause.kind)
    return is_budget_spent and not snapshot.is_struck


def compute_backoff(spec: JobSpec, kind: str, earlier: int) -> timedelta:
    """Return the exponential backoff after a failure that has `earlier` failures before it."""
    backoff = spec.backoff.get(kind, MEMORY_BACKOFF if kind == "MEMORY" else Backoff())  # type: ignore[call-overload]
    # A float with a bounded exponent: a failure without a budget may happen thousands of times.
    return timedelta(seconds=min(backoff.most, backoff.initial * 2.0 ** min(earlier, 64)))


def choose_backoff(snapshot: Snapshot, kind: str, more: int = 0) -> timedelta:
    """Return the delay before the next generation or joining rank starts.

    `more`: further failures in the row, which the snapshot lacks because they ended no generation.
    """
    return compute_backoff(snapshot.job.spec, kind, count_failures_in_row(snapshot, kind) + more)


def describe_budget(snapshot: Snapshot, cause: Cause) -> Reason:
    """Describe the failure count and the retry budget for this kind of failure."""
    if cause.is_excused:
        return Reason.of("budget_unspent")
    kind = cause.kind
    spec = snapshot.job.spec
    budget = spec.budget(kind)
    count = _count_spent_retries(snapshot, kind) + 1
    if _has_stalled(snapshot, kind):
        return Reason.of("budget_stalled", budget=STALLED_CRASH_BUDGET, step=snapshot.job.step)
    if budget is None:
        return Reason.of("no_budget", count=count, outcome=kind)
    code = "budget" if _counts_whole_life(spec, kind) else "budget_in_a_row"
    return Reason.of(code, count=count, budget=budget, outcome=kind)


def has_hccl_failed(snapshot: Snapshot) -> bool:
    """Return whether HCCL itself has recently made ranks exit. New ranks would not know that, and would try it again.

    A faulty device also causes errors in HCCL's calls, so one of those must repeat without progress. A stall need not.
    """
    failures = (item for item in snapshot.past if Code.HCCL_BROKEN in kinds_in(item.cause))
    broken = _select_row(failures, snapshot.job.step, _count_clean_steps(snapshot, is_rare=True))
    has_repeated = len({item.highest_step for item in broken}) < len(broken)
    return has_repeated or any(Code.HCCL_STALLED in kinds_in(item.cause) for item in broken)
