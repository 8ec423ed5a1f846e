"""When does a fire drill strike next, and did the job keep Muster's promise?

A drill strikes a running job with real faults. Pure: earlier strikes and generations in, the next strike and the
outcome of each one out. This module must not carry out a strike.
"""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from itertools import pairwise
from typing import Literal, get_args

from service.control.state.job import Generation, Host, Snapshot
from service.control.state.phases import GenerationState, Phase
from service.control.state.replicas import is_whole

Fault = Literal["kill", "stop", "drain", "node", "partition", "controller"]
FAULTS: tuple[Fault, ...] = get_args(Fault)
OF_NODES = frozenset({"node", "partition"})
"""Faults of a whole node: struck only while other ranks of the job are on other nodes."""
REST_BETWEEN_STRIKES = timedelta(seconds=2)
"""The job trains undisturbed for this time between two strikes."""
MAX_WAIT_FOR_RANKS = timedelta(seconds=60)
"""A strike waits this long for all ranks to be there again."""
MAX_WAIT_FOR_OUTCOME = timedelta(seconds=300)


@dataclass(frozen=True, slots=True)
class Strike:
    """One fault, done to one host or to the controller."""

    number: int
    fault: str
    host: int
    generation: int
    term: int
    """The term of the controller that struck."""
    at: datetime
    said: str = ""
    """Why the fault could not be done; empty if it was."""
    noticed: datetime | None = None
    """Of a killed controller: when the next one took over."""


@dataclass(frozen=True, slots=True)
class Drill:
    """Faults that a running job must live through, one after another."""

    id: int
    job: str
    faults: tuple[str, ...]
    seed: int
    """It chooses the host that each fault strikes."""
    twin: str | None = None
    """An undisturbed run of the same job, whose weights must be the same."""
    strikes: tuple[Strike, ...] = ()
    ended: datetime | None = None


@dataclass(frozen=True, slots=True)
class StrikeOutcome:
    """What came of a strike."""

    fault: str
    host: int
    at: datetime
    found: float | None
    """Seconds until the controller found it."""
    back: float | None
    """Seconds until the job trained again."""
    redone: int
    """Committed steps that had to be repeated: the promise is that there are none."""
    said: str
    """Why the fault could not be done; empty if it was."""


def is_over(strike: Strike, snapshot: Snapshot, term: int, now: datetime) -> bool:
    """Say whether the job has recovered from a strike, or the strike was not done or is too long ago."""
    if strike.said or now >= strike.at + MAX_WAIT_FOR_OUTCOME:
        return True
    if snapshot.job.phase is not Phase.RUNNING or snapshot.next is not None:
        return False
    if strike.fault == "controller":
        return term > strike.term
    return snapshot.generation is not None and snapshot.generation.number > strike.generation


def next_strike(drill: Drill, snapshot: Snapshot, term: int, now: datetime, chance: float) -> Strike | None:
    """Return the next strike, or None while the job is not ready for it. `chance`, from 0 up to 1, chooses the host."""
    live, number = snapshot.generation, len(drill.strikes)
    if live is None or live.state is not GenerationState.LIVE or number == len(drill.faults):
        return None
    if snapshot.next is not None or snapshot.job.phase is not Phase.RUNNING:
        return None
    since = live.live_at or now
    if drill.strikes and (last := drill.strikes[-1].noticed or drill.strikes[-1].at) <= now:  # or the clock went back
        since = max(since, last)
    is_whole = len(live.hosts) >= snapshot.job.target
    if now < since + (REST_BETWEEN_STRIKES if is_whole else MAX_WAIT_FOR_RANKS):
        return None
    victim, fault = live.hosts[int(chance * len(live.hosts))], drill.faults[number]
    members = [host for host in snapshot.hosts if host.number in live.hosts]
    why_not = _why_not(fault, victim, members, snapshot.job.layout_in(live).ranks)
    return Strike(number, fault, victim, live.number, term, now, why_not)


def _why_not(fault: str, victim: int, members: Sequence[Host], each: int) -> str:
    """Return why a fault would destroy the last copy of the state, which the promise does not cover; or ""."""
    if fault in ("drain", "controller"):
        return ""
    if len(members) == 1:
        return "it is the only rank, and holds the only copy of the state"
    if fault in OF_NODES and len({host.node for host in members}) < 2:
        return "all ranks are on one node"
    nodes = {host.node for host in members if host.number == victim} if fault in OF_NODES else set()
    left = {host.number for host in members if host.number != victim and host.node not in nodes}
    if not is_whole(members, left, each):
        return "nobody else holds its part of the state"
    return ""


def is_kept(found: Iterable[StrikeOutcome], phase: Phase, proofs: Collection[bool | None]) -> bool | None:
    """Say whether the job kept the promise; None while a proof is open, or when nothing was struck."""
    struck = [outcome for outcome in found if not outcome.said]
    if not struck or None in proofs:
        return None
    trains_again = all(outcome.back is not None for outcome in struck) or phase is Phase.SUCCEEDED
    return phase is not Phase.FAILED and trains_again and all(proofs) and not any(outcome.redone for outcome in struck)


def outcomes(drill: Drill, generations: Iterable[Generation]) -> tuple[StrikeOutcome, ...]:
    """Return what came of each strike."""
    known = tuple(generations)
    return tuple(_outcome(strike, known) for strike in drill.strikes)


def _outcome(strike: Strike, generations: Sequence[Generation]) -> StrikeOutcome:
    def after(moment: datetime | None) -> float | None:
        return None if moment is None else max(0.0, (moment - strike.at).total_seconds())

    if strike.fault == "controller" or strike.said:
        noticed = after(strike.noticed)
        return StrikeOutcome(strike.fault, strike.host, strike.at, noticed, noticed, 0, strike.said)
    later = [item for item in generations if item.number > strike.generation]
    lived = [item for item in generations if item.live_at is not None and item.number >= strike.generation][:2]
    redone = sum(max(0, (one.ended_step or 0) - (other.from_step or 0)) for one, other in pairwise(lived))
    found = after(later[0].planned_at) if later else None
    back = after(lived[1].live_at) if len(lived) > 1 else None
    return StrikeOutcome(strike.fault, strike.host, strike.at, found, back, redone, strike.said)
