"""Pure rules by which ranks agree on a membership change.

From the headers exchanged in each step, all ranks derive the same step at which to leave a generation. From the first
headers of the next one, they derive which ranks hold the latest state and which must copy it.

A regroup has four phases, which `muster regroups` times. With three ranks, of which one is killed:

- detect: the survivors' connections to it close. They discard the unfinished step, and report the lost peer. Only the
  update changes the training state, so there is nothing to undo.
- decide: the controller plans a generation of the two survivors (service/control/regroup). A replacement starts in the
  background, and joins in a later generation.
- form: the members connect to each other (collectives/rendezvous.py).
- copy: one survivor may have received its last slice and applied the step, and the other not. They agree on the highest
  applied step (`find_start`), and the one that is behind copies that state (state_sync.py).

The two then divide the same micro-batches between them, so the next step has the result that three would have given.

A rescale needs no abort. Hosts get the new plan at different times, so each header names its sender's newest plan, and
all leave after the first step in which these agree (`decide_next_action`). Only a plan that drops a member interrupts a
step (`aborts_generation`).
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from workers.common.errors import DivergenceError
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason
from workers.common.wire.headers import Header
from workers.common.wire.protocol import Plan


@dataclass(frozen=True, slots=True)
class Continue:
    """Stay in this generation."""

    save: bool
    """Whether to begin a checkpoint after this step."""


@dataclass(frozen=True, slots=True)
class LeaveFor:
    """Apply this step, then leave for `generation`, whose plan every member has."""

    generation: int


NextAction = Continue | LeaveFor


def decide_next_action(generation: int, headers: Sequence[Header]) -> NextAction:
    """Decide whether to continue after a step. All members see the same headers and so reach the same decision."""
    plans = {header.plan for header in headers}
    # All members must name the same plan. If a rank left as soon as it had a newer one, its peers would take the closed
    # connections for a failure.
    if len(plans) == 1 and min(plans) > generation:
        return LeaveFor(min(plans))
    return Continue(save=any(header.flag for header in headers))


def count_committed_steps(headers: Sequence[Header]) -> int:
    """Return how many steps every member has applied."""
    return min(header.applied for header in headers)


def aborts_generation(plan: Plan, is_formed: bool, newer: Plan) -> bool:
    """Return whether a newer plan aborts the generation immediately, even during an exchange.

    It does during the rendezvous, and when it drops a member: that member may be dead, so the step might never finish.
    """
    if newer.generation <= plan.generation:
        return False
    live_hosts = {member.host for member in newer.members} | set(newer.leaving)
    return not is_formed or any(member.host not in live_hosts for member in plan.members)


def find_partial_step(headers: tuple[Header, ...]) -> int | None:
    """Return the step that some members have applied or started and the others must complete, or None.

    Flags for older steps are ignored, since a rank that skipped generations may be stale.
    """
    newest = max(header.applied for header in headers)
    # A member has updated its ZeRO-1 shard, but none has finished the all-gather and counted the step.
    if any(header.is_begun and header.applied == newest for header in headers):
        return newest
    # A member has counted the step, while another still holds the reduced gradients for it.
    if any(header.is_summed and header.applied == newest - 1 for header in headers):
        return newest - 1
    return None


def find_stats_source(headers: Sequence[Header], step: int) -> int | None:
    """Return a member that has applied the update statistics of a partial step, which the others need to complete it.

    There is none if all that are ahead have copied the result. The others must then copy it too.
    """
    return next((rank for rank, header in enumerate(headers) if header.stats_of == step), None)


@dataclass(frozen=True, slots=True)
class Start:
    """The state from which a generation starts."""

    step: int
    sources: tuple[int, ...]
    """Ranks that hold it."""
    receivers: tuple[int, ...]
    """Ranks that copy it from them."""


def find_start(headers: Sequence[Header], dp_group: Sequence[int] | None = None) -> Start:
    """Select the highest applied step and find its holders among `dp_group` (default: all ranks).

    The ranks of `dp_group` must hold the same partition. Raises DivergenceError if none has that step, or if their
    digests differ.
    """
    dp_group = range(len(headers)) if dp_group is None else dp_group
    # An update cannot be undone, so the highest step wins. The maximum is over all ranks, not only `dp_group`:
    # partitions at different steps would form a model that an uninterrupted run never has.
    step = max(header.applied for header in headers)
    if step < 0:
        raise DivergenceError(Reason.of("refused_holders"))
    holders = [rank for rank in dp_group if headers[rank].applied == step]
    if not holders:
        raise DivergenceError(Reason.of("refused_part_lost", step=step))
    digests = {headers[rank].state for rank in holders}
    # Replicas at one step must be bitwise identical. Choosing one of two states could spread a corrupted one.
    if len(digests) > 1:
        names = ", ".join(f"rank {rank}: {headers[rank].state.hex()[:12]}" for rank in holders)
        raise DivergenceError(Reason.of(Code.REFUSED_STATES, step=step, names=names))
    behind = tuple(rank for rank in dp_group if headers[rank].applied != step)
    return Start(step, tuple(holders), behind)


def plan_copy_rounds(start: Start, peers: Callable[[int], Iterable[int]]) -> Iterator[Mapping[int, tuple[int, ...]]]:
    """Yield the rounds of the state copy, each mapping a receiver to all its up-to-date peers.

    `peers` gives a rank's connections. One round suffices unless a receiver is not connected to any holder.
    """
    holders = set(start.sources)
    behind = start.receivers
    while behind:
        copy_round = {}
        for rank in behind:
            senders = tuple(sorted(holders.intersection(peers(rank))))
            if senders:
                copy_round[rank] = senders
        if not copy_round:
            raise DivergenceError(Reason.of("refused_part_far", rank=behind[0], step=start.step))
        yield copy_round
        holders.update(copy_round)
        behind = tuple(rank for rank in behind if rank not in copy_round)
