"""Reconciliation at the start of a process group: members settle a partly applied step and reach the latest state."""

import time
from collections.abc import Iterable

from msgspec.structs import replace

from workers.common.wire.headers import Header
from workers.rank.generation import Generation
from workers.rank.regroup import find_partial_step
from workers.rank.replica_sync import ReplicaSync, spans_classes
from workers.rank.restoring import raise_restore_mismatch
from workers.rank.saving import announce_keys, find_duplicates
from workers.rank.state_sync import synchronize_state


def reconcile(generation: Generation) -> None:
    """Complete any partly applied step and synchronize to the members' latest state."""
    local = generation.local
    plan = generation.plan
    group = generation.group
    state = generation.local.state
    has_peers = len(generation.groups.state_peers) > 1
    headers = _gather_states(
        generation, has_peers, announce_keys(state.arrays.keys() - state.others, plan.layout, group.rank)
    )
    local.checkpointing.duplicates = find_duplicates(state.names, headers, plan.layout, group.rank)
    if plan.restore is not None and not local.work.legacy_numerics and len({item.applied for item in headers}) > 1:
        # A rank skipped a checkpoint for damage in tensors that the others did not read.
        local.load(plan, verify_all=True)
        headers = _gather_states(generation, has_peers)
    headers = _settle_step(generation, has_peers, headers)
    local.is_mixed = any(header.pending is None for header in headers)
    # A rank must know the pending saves before it gets the state, since it may outlive their holders.
    local.checkpointing.resume_queue(headers, plan.generation, group.rank)
    applied = headers[group.rank].applied
    if any(header.applied > applied for header in headers):
        generation.fence()
    received = synchronize_state(state, group, generation.reduce, headers, local.export_extras(), plan)
    generation.share_weights()
    if received is not None and plan.restore is not None:
        raise_restore_mismatch(local.channel.report.restored, applied, received.step)
    if received is not None:
        local.adopt_extras(received, applied)


def follow_reconciliation(generation: Generation) -> int:
    """Join only the header exchanges by which the senders of a handover reconcile. Return their step."""
    headers = _gather_states(generation, has_peers=False)
    generation.local.moved_at = time.monotonic()  # the senders have finished their last step
    headers = _settle_step(generation, has_peers=False, headers=headers)
    generation.local.checkpointing.resume_queue(headers, generation.plan.generation, generation.group.rank)
    applied = {header.applied for header in headers}
    if len(applied) > 1:
        generation.reduce.gather_headers(headers[generation.group.rank])
    return max(applied)


def create_step_sync(generation: Generation) -> ReplicaSync | None:
    """Return the synchronization that must follow each update, or None if all members round alike."""
    local = generation.local
    properties = local.checkpointing.numeric_class | local.channel.report.probe
    if not (local.work.is_relaxed and spans_classes(generation.reduce, generation.make_header(), properties)):
        return None
    return _create_sync(generation, set(local.state.names) - local.list_frozen())


def _gather_states(generation: Generation, has_peers: bool, tensor_keys: bytes = b"") -> tuple[Header, ...]:
    """All-gather the members' steps. The costly digest is included only if a peer holds the same state."""
    local = generation.local
    applied = local.state.step if local.holds_state else -1
    digest = local.state.digest() if has_peers and local.holds_state else b""
    pending = local.saving.queue.announce()
    header = replace(generation.make_header(), applied=applied, state=digest, tensor_keys=tensor_keys, pending=pending)
    return generation.reduce.gather_headers(local.step_commit.annotate_header(header))


def _settle_step(generation: Generation, has_peers: bool, headers: tuple[Header, ...]) -> tuple[Header, ...]:
    """Apply the pending step if another rank has, and otherwise discard it. Return the updated headers."""
    local = generation.local
    if find_partial_step(headers) is not None:
        if local.step_commit.must_complete(headers, local.state.step):
            if not local.step_commit.is_begun:
                local.judge_step()
            local.update_weights(generation.plan)  # `reconcile` all-gathers the ZeRO-1 shards
            local.complete_step(generation.plan, local.step_commit.records)
        headers = _gather_states(generation, has_peers)
    local.step_commit.end()
    local.saving.take_published(max(header.saved for header in headers))
    if not local.work.is_relaxed:
        return headers
    # The holders may have initialized the weights on different hardware, or lost a peer while synchronizing a step.
    is_latest = headers[generation.group.rank].applied == max(0, *(header.applied for header in headers))
    _create_sync(generation, local.state.names if is_latest else ()).synchronize(local.state, generation.fence)
    return _gather_states(generation, has_peers)


def _create_sync(generation: Generation, names: Iterable[str]) -> ReplicaSync:
    state = generation.local.state
    sizes = {name: state.count_bytes(name) for name in names if name not in state.others}
    return ReplicaSync(generation.plan, generation.group, generation.reduce, generation.make_header(), sizes)
