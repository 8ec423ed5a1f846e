"""Fault injection drills: scheduling faults for a running job and evaluating its recovery."""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from itertools import pairwise
from typing import Literal, get_args

from service.control.health.failure import CORRUPTION
from service.control.state.job import Generation, GenerationState, Host, Phase, Snapshot
from service.control.state.replicas import has_full_state
from workers.common.messages.reason import Reason

Fault = Literal["kill", "stop", "drain", "node", "partition", "controller", "corrupt"]
FAULTS: tuple[Fault, ...] = get_args(Fault)
NODE_FAULTS = frozenset({"node", "partition"})
"""Node-level faults, injected only if the job also has ranks on other nodes."""
FAULT_INTERVAL = timedelta(seconds=2)
"""Undisturbed training time between two faults."""
MAX_WAIT_FOR_RANKS = timedelta(seconds=60)
"""Maximum wait for the job to regain all its ranks before the next fault."""
MAX_WAIT_FOR_OUTCOME = timedelta(seconds=300)


@dataclass(frozen=True, slots=True)
class Strike:
    """A fault injected into a host or the controller."""

    number: int
    fault: str
    host: int
    generation: int
    term: int
    """Lease term of the controller that injected the fault."""
    at: datetime
    skip_reason: str = ""
    """Why the fault was skipped; empty if it was injected."""
    taken_over_at: datetime | None = None
    """For a controller fault, when the next controller took over."""


@dataclass(frozen=True, slots=True)
class Drill:
    """A sequence of faults to inject into a running job."""

    id: int
    job: str
    faults: tuple[str, ...]
    seed: int
    """Seed for choosing the target host of each fault."""
    twin: str | None = None
    """A fault-free baseline run of the same job, whose weights must match."""
    strikes: tuple[Strike, ...] = ()
    ended: datetime | None = None


@dataclass(frozen=True, slots=True)
class FaultOutcome:
    """Recovery measurements for an injected fault."""

    fault: str
    host: int
    at: datetime
    found: float | None
    """Detection time in seconds."""
    back: float | None
    """Recovery time in seconds."""
    redone: int
    """Number of committed steps that were redone. The drill passes only if it is 0, except after `corrupt`."""
    said: str
    """Why the fault was skipped; empty if it was injected."""


def is_over(strike: Strike, snapshot: Snapshot, term: int, now: datetime) -> bool:
    """Return whether the job has recovered from the fault, or the fault was skipped or has timed out."""
    # A corruption has no timeout, since only the next audit detects it.
    has_timed_out = strike.fault != "corrupt" and now >= strike.at + MAX_WAIT_FOR_OUTCOME
    if strike.skip_reason or has_timed_out:
        return True
    if snapshot.job.phase is not Phase.RUNNING or snapshot.next is not None:
        return False
    if strike.fault == "controller":
        return term > strike.term
    if strike.fault == "corrupt":
        return snapshot.generation is not None and strike.host not in snapshot.generation.hosts
    return snapshot.generation is not None and snapshot.generation.number > strike.generation


def plan_next_fault(drill: Drill, snapshot: Snapshot, term: int, now: datetime, chance: float) -> Strike | None:
    """Return the next fault, or None while the job is not ready. `chance`, in [0, 1), selects the target host."""
    live = snapshot.generation
    number = len(drill.strikes)
    if live is None or live.state is not GenerationState.LIVE or number == len(drill.faults):
        return None
    if snapshot.next is not None or snapshot.job.phase is not Phase.RUNNING:
        return None
    since = live.live_at or now
    if drill.strikes:
        last_fault_at = drill.strikes[-1].taken_over_at or drill.strikes[-1].at
        if last_fault_at <= now:  # otherwise the clock was set back
            since = max(since, last_fault_at)
    has_all_ranks = len(live.hosts) >= snapshot.job.target
    wait = FAULT_INTERVAL if has_all_ranks else MAX_WAIT_FOR_RANKS
    if now < since + wait:
        return None
    victim = live.hosts[int(chance * len(live.hosts))]
    fault = drill.faults[number]
    members = [host for host in snapshot.hosts if host.number in live.hosts]
    why_not = _find_skip_reason(fault, victim, members, snapshot.job.layout_in(live).ranks)
    return Strike(number, fault, victim, live.number, term, now, why_not)


def _find_skip_reason(fault: str, victim: int, members: Sequence[Host], replica_size: int) -> str:
    """Return why the fault would destroy the last copy of the state and must be skipped, or ""."""
    if fault in ("drain", "controller"):
        return ""
    if len(members) == 1:
        return Reason.of("only_rank")
    if fault == "corrupt":
        has_several_full_replicas = len(members) >= 2 * replica_size and len(members) % replica_size == 0
        return "" if has_several_full_replicas else Reason.of("drill_no_witness")
    if fault in NODE_FAULTS and len({host.node for host in members}) < 2:
        return Reason.of("one_node")
    nodes = {host.node for host in members if host.number == victim} if fault in NODE_FAULTS else set()
    survivors = {host.number for host in members if host.number != victim and host.node not in nodes}
    if not has_full_state(members, survivors, replica_size):
        return Reason.of("last_holder")
    return ""


def has_passed(results: Iterable[FaultOutcome], phase: Phase, proofs: Collection[bool | None]) -> bool | None:
    """Return whether the drill passed; None while a check is pending or if no fault was injected."""
    injected = [outcome for outcome in results if not outcome.said]
    if not injected or None in proofs:
        return None
    trains_again = all(outcome.back is not None for outcome in injected) or phase is Phase.SUCCEEDED
    has_recovered = phase is not Phase.FAILED and trains_again
    return has_recovered and all(proofs) and all(map(_is_handled, injected))


def _is_handled(outcome: FaultOutcome) -> bool:
    """Return whether a corruption was detected, or any other fault cost no committed step."""
    if outcome.fault == "corrupt":
        return outcome.found is not None
    return not outcome.redone


def outcomes(drill: Drill, generations: Iterable[Generation]) -> tuple[FaultOutcome, ...]:
    """Return the outcome of each injected fault."""
    known = tuple(generations)
    return tuple(_outcome(strike, known) for strike in drill.strikes)


def _outcome(strike: Strike, generations: Sequence[Generation]) -> FaultOutcome:
    def after(moment: datetime | None) -> float | None:
        return None if moment is None else max(0.0, (moment - strike.at).total_seconds())

    if strike.fault == "controller" or strike.skip_reason:
        seconds = after(strike.taken_over_at)
        return FaultOutcome(strike.fault, strike.host, strike.at, seconds, seconds, 0, strike.skip_reason)
    if strike.fault == "corrupt":  # another failure may come before the audit
        failed = (item.number for item in generations if item.outcome == CORRUPTION and strike.host in item.hosts)
        if (number := next(failed, None)) is None:
            return FaultOutcome(strike.fault, strike.host, strike.at, None, None, 0, "")
        strike = replace(strike, generation=number)
    later = [item for item in generations if item.number > strike.generation]
    lived = [item for item in generations if item.live_at is not None and item.number >= strike.generation][:2]
    redone = sum(max(0, (one.ended_step or 0) - (other.from_step or 0)) for one, other in pairwise(lived))
    found = after(later[0].planned_at) if later else None
    back = after(lived[1].live_at) if len(lived) > 1 else None
    return FaultOutcome(strike.fault, strike.host, strike.at, found, back, redone, strike.skip_reason)
