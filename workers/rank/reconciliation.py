"""Reconciliation at the start of a process group: members settle a partly applied step and reach the latest state.

After a restart, each rank has read only its own tensors, so ranks can fall back to different checkpoints. Ranks do not
simply adopt the lowest step, because one node with a faulty mount would then discard the job's progress.
"""

import time
from collections.abc import Iterable

from msgspec.structs import replace

from workers.collectives.transport import Communicator
from workers.common.wire.headers import Header
from workers.rank.checkpoints.restoring import raise_restore_mismatch
from workers.rank.generation import Generation
from workers.rank.membership.regroup import find_partial_step
from workers.rank.membership.replica_sync import ReplicaSync, spans_classes
from workers.rank.membership.state_sync import synchronize_state


def reconcile(generation: Generation) -> None:
    """Complete any partly applied step and synchronize to the members' latest state."""
    rank_state = generation.rank_state
    plan = generation.plan
    group = generation.group
    state = rank_state.state
    has_peers = len(generation.groups.state_peers) > 1
    headers = _gather_states(generation, has_peers)
    if plan.restore is not None:
        headers = _agree_on_checkpoint(generation, has_peers, headers)
    # This precedes the copy. A partition may have no replica that is ahead, and can then reach the latest step only by
    # applying its own gradients.
    headers = _settle_step(generation, has_peers, headers)
    # A rank must know the pending saves before it gets the state, since it may outlive their holders.
    rank_state.checkpointing.resume_queue(headers, plan.generation, group.rank)
    applied = headers[group.rank].applied
    is_behind = any(header.applied > applied for header in headers)
    # The copy overwrites tensors that a checkpoint in progress may still be reading.
    if is_behind:
        generation.fence()
    is_copied = len({header.applied for header in headers}) > 1
    communicator = _find_communicator(generation, is_behind) if is_copied else None
    extras = rank_state.export_extras()
    received = synchronize_state(state, group, generation.reduce, headers, extras, plan, communicator)
    # This runs even if no rank was behind, because a failure may have interrupted a ZeRO-1 all-gather.
    generation.share_weights()
    if received is None:
        return
    if plan.restore is not None:  # after a restart, no member may be behind
        raise_restore_mismatch(rank_state.get_restored(), applied, received.step)
    rank_state.adopt_extras(received, applied)


def _agree_on_checkpoint(generation: Generation, has_peers: bool, headers: tuple[Header, ...]) -> tuple[Header, ...]:
    """Restore again while the members have different steps and find further damage. Return the updated headers.

    A rank skips a checkpoint for damage in tensors that the others do not read. They verify only those files.
    """
    rank_state = generation.rank_state
    suspects: frozenset[str] | None = None
    while len({header.applied for header in headers}) > 1:
        reported = generation.all_gather(rank_state.damaged_files, tuple[str, ...])
        known = frozenset(suspects or ()).union(*reported)
        if known == suspects:
            break
        suspects = known
        rank_state.load(generation.plan, suspects)
        headers = _gather_states(generation, has_peers)
    return headers


def _find_communicator(generation: Generation, is_behind: bool) -> Communicator | None:
    """Return the direct communicator for state copies, if there is one. All members wait for it if a state is large."""
    state = generation.rank_state.state
    transport = generation.transport
    transport.wait_for_direct(state.count_bytes(state.names) if is_behind else 0)
    has_peers = len(generation.groups.state_peers) > 1
    return transport.get_communicator(generation.groups.dp_group) if transport.is_direct and has_peers else None


def follow_reconciliation(generation: Generation) -> int:
    """Join only the header exchanges by which the senders of a handover reconcile. Return their step."""
    headers = _gather_states(generation, has_peers=False)
    generation.rank_state.moved_at = time.monotonic()  # the senders have finished their last step
    headers = _settle_step(generation, has_peers=False, headers=headers)
    generation.rank_state.checkpointing.resume_queue(headers, generation.plan.generation, generation.group.rank)
    applied = {header.applied for header in headers}
    if len(applied) > 1:  # `synchronize_state` then ends with one more exchange
        generation.reduce.gather_headers(headers[generation.group.rank])
    return max(applied)


def create_step_sync(generation: Generation) -> ReplicaSync | None:
    """Return the synchronization that must follow each update, or None if all members round alike."""
    rank_state = generation.rank_state
    properties = rank_state.describe_numerics()
    if not rank_state.work.is_relaxed:
        return None
    if not spans_classes(generation.reduce, generation.make_header(), generation.group.rank, properties):
        return None
    return _create_sync(generation, set(rank_state.state.names) - rank_state.list_frozen())


def _gather_states(generation: Generation, has_peers: bool) -> tuple[Header, ...]:
    """All-gather the members' steps. The costly digest is included only if a peer holds the same state."""
    rank_state = generation.rank_state
    # With -1, a joining rank is behind every holder, even one at step 0, and is never chosen as a source.
    applied = rank_state.state.step if rank_state.holds_state else -1
    digest = rank_state.state.digest() if has_peers and rank_state.holds_state else b""
    pending = rank_state.announce_saves()
    header = replace(generation.make_header(), applied=applied, state=digest, pending=pending)
    return generation.reduce.gather_headers(rank_state.step_commit.annotate_header(header))


def _settle_step(generation: Generation, has_peers: bool, headers: tuple[Header, ...]) -> tuple[Header, ...]:
    """Apply the pending step if another rank has, and otherwise discard it. Return the updated headers."""
    rank_state = generation.rank_state
    if find_partial_step(headers) is not None:
        if rank_state.step_commit.recover(generation.reduce, headers, generation.group.rank, rank_state.state.step):
            if not rank_state.step_commit.is_begun:
                rank_state.check_step()
            rank_state.update_weights(generation.plan)  # `reconcile` all-gathers the ZeRO-1 shards
            rank_state.complete_step(generation.plan, rank_state.step_commit.records)
        headers = _gather_states(generation, has_peers)
    rank_state.step_commit.end()
    rank_state.saving.take_published(max(header.saved for header in headers))
    if not rank_state.work.is_relaxed:
        return headers
    # The holders may have initialized the weights on different hardware, or lost a peer while synchronizing a step.
    is_latest = headers[generation.group.rank].applied == max(0, *(header.applied for header in headers))
    names = rank_state.state.names if is_latest else ()
    _create_sync(generation, names).synchronize(rank_state.state, generation.fence)
    return _gather_states(generation, has_peers)


def _create_sync(generation: Generation, names: Iterable[str]) -> ReplicaSync:
    state = generation.rank_state.state
    sizes = {name: state.describe(name).nbytes for name in names if name not in state.others}
    return ReplicaSync(generation.plan, generation.group, generation.reduce, generation.make_header(), sizes)
