"""In-place elastic recovery and rescaling: the transition between generations without a restart.

Surviving ranks resume immediately, and replacements join later. If part of the state has no holder left,
lifecycle/ending.py restarts the job from a checkpoint.
"""

from collections.abc import Callable, Container, Iterable, Mapping
from dataclasses import replace
from datetime import timedelta

from service.control.health.failure import (
    CORRUPTION,
    Cause,
    find_causes,
    select_most_severe,
)
from service.control.health.retries import allows_early_timeout, choose_backoff, describe_budget, is_last
from service.control.lifecycle.draft import Draft
from service.control.lifecycle.ending import emit_evidence, fail, reap_hosts
from service.control.lifecycle.exclusions import excuse_node_faults
from service.control.policies.balance import propose_rebalance
from service.control.ranks.degraded_replica import prepare_survivors, select_degraded_replica
from service.control.ranks.handover import failed_handover, has_lost_peer, is_handover
from service.control.ranks.joining import (
    MAX_WAIT_FOR_JOIN,
    admit_joining_hosts,
    drop_late_hosts,
    launch_joining_hosts,
)
from service.control.ranks.leaving import finish_evictions, mark_evictions, reason_to_close
from service.control.ranks.releases import accept_move, reject_other_releases
from service.control.regroup.layout_change import abort_handover, change_layout
from service.control.regroup.planning import plan_generation, save_from_degraded_replica, select_members
from service.control.scheduling.claims import Offer
from service.control.state.job import Generation, Phase
from service.control.state.membership import collect_peer_losses, get_rank_report, largest_connected
from service.control.state.observation import HostSeen, Reporting, Starting
from service.control.state.replicas import group_replicas, has_full_state
from workers.common.messages.reason import Reason, in_ranks

MAX_SILENCE = timedelta(seconds=0.3)
"""Grace period for a host to report on a rank that its peers have lost, before the rank is excluded."""
MAX_SILENCE_PER_HOST = timedelta(milliseconds=3)
"""A large job's grace period is longer. All its hosts report at once, and the controller takes 1 ms for each."""


def regroup(draft: Draft, offer: Offer, secret: Callable[[], str]) -> None:
    """Plan the next generation when members are lost, joining ranks are ready, or the target rank count changes."""
    reap_hosts(draft)
    finish_evictions(draft)
    reject_other_releases(draft)
    if mark_evictions(draft):
        return  # capacity for replacements is computed in the next iteration, which follows immediately

    newest_plan = _get_newest_plan(draft)
    if not _handle_failures(draft, newest_plan, secret):
        return
    handover_failure = None
    is_broken = False
    if is_handover(draft):
        if (why := failed_handover(draft)) is None:
            return  # the handover is in progress
        handover_failure = abort_handover(draft, why)
        is_broken = True
    drop_late_hosts(draft)
    staying = _select_survivors(draft, newest_plan)
    # A broken connection also breaks the generation, even if all members are alive.
    is_broken |= staying != newest_plan.hosts or collect_peer_losses(newest_plan, staying, draft.seen) is not None
    min_ranks = min(draft.job.target, draft.job.spec.min_ranks)
    closing = handover_failure or reason_to_close(draft, newest_plan, staying, min_ranks, offer)
    closing = closing or accept_move(draft, offer)
    # Exclude lost members first, unless the survivors are parked: they may suffice for another layout.
    may_change_layout = not is_broken or draft.live.parked_at is not None
    if closing is None and draft.next is None and may_change_layout:
        closing = change_layout(draft, staying, offer, secret)
    if closing is not None:
        needs_closing_plan = draft.next is None and not newest_plan.is_closing
        if is_broken or needs_closing_plan:
            _plan_closing_generation(draft, newest_plan, staying, secret, closing)
    elif not is_handover(draft):
        _update_membership(draft, newest_plan, staying, offer, secret, is_broken=is_broken)
    if is_broken:
        _enter_regrouping(draft)


def _get_newest_plan(draft: Draft) -> Generation:
    """Return the generation whose hosts count as members: the planned one, if any, or else the live one."""
    # During a handover the live ranks still hold the state, so the receivers do not count as members yet.
    if draft.next is None or is_handover(draft):
        return draft.live
    return draft.next


def _enter_regrouping(draft: Draft) -> None:
    """Enter REGROUPING if this iteration planned a recovery, since training stalls until the plan is live."""
    after = draft.next
    if after is None or after.number != draft.next_number:
        return
    if draft.job.phase is Phase.RUNNING:
        draft.move(Phase.REGROUPING, after.why)


def _plan_closing_generation(
    draft: Draft, newest_plan: Generation, staying: tuple[int, ...], secret: Callable[[], str], why: Reason
) -> None:
    """Plan a closing generation in which the full replicas save a checkpoint and release their hosts."""
    staying, partition = _resolve_partition(draft, newest_plan, staying)
    if _fail_if_state_is_lost(draft, staying, partition):
        return
    replica_size = draft.job.spec.layout.ranks
    if replica_size > 1:
        mesh_positions = {host.number: host.mesh_position for host in draft.hosts}
        holders_first = sorted(staying, key=lambda number: number not in draft.live.hosts)
        staying = group_replicas(holders_first, mesh_positions, replica_size)
    plan_generation(draft, staying, secret, why, is_closing=True)


def _update_membership(
    draft: Draft,
    newest_plan: Generation,
    staying: tuple[int, ...],
    offer: Offer,
    secret: Callable[[], str],
    *,
    is_broken: bool,
) -> None:
    """Exclude lost members, admit ready ranks and launch missing ones."""
    # `staying` already includes the joining ranks of a plan that never went live.
    ready = tuple(number for number in admit_joining_hosts(draft) if number not in staying)
    if is_broken or draft.next is None:
        staying, partition = _resolve_partition(draft, newest_plan, staying)
        if _fail_if_state_is_lost(draft, staying, partition):
            return
        _change_members(draft, staying, ready, secret, partition, is_broken=is_broken)
    if not draft.job.has_layout_request and draft.job.full_spec is None:
        prepare_survivors(draft, offer)
        launch_joining_hosts(draft, offer)


def _fail_if_state_is_lost(draft: Draft, staying: tuple[int, ...], partition: Reason | None) -> bool:
    """Fail the generation if a network partition has left part of the state without a holder. Return whether it has."""
    replica_size = draft.job.spec.layout.ranks
    if not partition or replica_size == 1:
        return False
    if has_full_state(draft.hosts, set(staying) & set(draft.live.hosts), replica_size):
        return False
    fail(draft, Cause("NODE_LOST", partition, -1))
    return True


def _change_members(
    draft: Draft,
    staying: tuple[int, ...],
    ready: tuple[int, ...],
    secret: Callable[[], str],
    partition: Reason | None,
    *,
    is_broken: bool,
) -> None:
    """Plan the next generation if the membership or the micro-batch assignment changes."""
    min_ranks = min(draft.job.target, draft.job.spec.min_ranks)
    next_members = select_members(draft, staying, ready, min_ranks)
    if len(next_members) < min_ranks:
        _park(draft, staying)
    elif is_broken or _changes_hosts(draft, next_members):
        plan_generation(draft, next_members, secret, partition, is_broken=is_broken)
    elif (uneven := propose_rebalance(draft)) is not None:
        plan_generation(draft, next_members, secret, uneven)


def _changes_hosts(draft: Draft, members: tuple[int, ...]) -> bool:
    """Return whether these members, with their degraded replica, differ from the live generation's hosts."""
    degraded_hosts, _ = select_degraded_replica(draft, members, may_change=True)
    return (*members, *degraded_hosts) != draft.live.hosts


def _handle_failures(draft: Draft, newest_plan: Generation, secret: Callable[[], str]) -> bool:
    """Exclude lost members. Return False while it is unclear which are lost, or if the loss ends the generation."""
    causes = _find_lost_members(draft, newest_plan)
    if causes is None:
        return False
    if not causes:
        return True
    causes = excuse_node_faults(draft, causes)
    cause = select_most_severe(causes.values(), draft.snapshot.past)
    ends_generation = is_last(draft.snapshot, cause) or cause.kind == CORRUPTION
    if not ends_generation:
        members = {*newest_plan.hosts, *_find_parked_holders(draft, newest_plan)}
        holders = (members & set(draft.live.hosts) & set(draft.wanted_hosts())) - set(causes)
        if has_full_state(draft.hosts, holders, draft.job.spec.layout.ranks):
            _exclude_members(draft, causes, cause)
            return True
        degraded_hosts = set(draft.live.degraded_replica_hosts)
        is_degraded_replica_intact = bool(degraded_hosts) and holders >= degraded_hosts
        if draft.next is None and is_degraded_replica_intact:
            _exclude_members(draft, causes, cause)
            save_from_degraded_replica(draft, secret, cause.text)
            return False
    # Part of the state is lost or the failure is final: restart from the latest checkpoint, or fail.
    draft.record_faults(causes)
    fail(draft, cause)
    return False


def _select_survivors(draft: Draft, newest_plan: Generation) -> tuple[int, ...]:
    """Return the surviving members of the latest plan, plus the state holders it excluded if it was abandoned."""
    staying = tuple(number for number in newest_plan.hosts if number in draft.wanted_hosts())
    is_abandoned = draft.next is None and newest_plan.number > draft.live.number
    return (*staying, *_find_parked_holders(draft, newest_plan)) if is_abandoned else staying


def _find_parked_holders(draft: Draft, newest_plan: Generation) -> tuple[int, ...]:
    """Return the hosts that still hold state, but that the plan excludes because their replica is incomplete."""
    others = (set(draft.live.hosts) & set(draft.wanted_hosts())) - {*newest_plan.hosts, *newest_plan.leaving}
    ranks = {number: get_rank_report(draft.seen, number) for number in sorted(others)}
    return tuple(number for number, rank in ranks.items() if rank is not None and rank.state == "parked")


def _find_lost_members(draft: Draft, newest_plan: Generation) -> dict[int, Cause] | None:
    """Return the failure cause of each lost member, by host.

    Return None during the grace period of a member that only its peers report as lost.
    """
    members = [number for number in newest_plan.hosts if number in draft.wanted_hosts()]
    causes = find_causes(
        newest_plan, members, draft.seen, draft.live.hosts, can_retry_hang=allows_early_timeout(draft.snapshot)
    )
    if draft.next is not None:
        causes |= _find_blocking_failures(draft, draft.next, causes)
    losses = collect_peer_losses(newest_plan, members, draft.seen)
    silent = [number for number in losses.silent if number in members and number not in causes] if losses else []
    if losses is None or not silent:
        # Aborting a handover takes a restart, which the survivors of a crash can avoid once the crash is reported.
        is_unexplained_loss = not causes and is_handover(draft) and has_lost_peer(draft)
        if is_unexplained_loss and _wait_for_reports(draft):
            return None
        if draft.live.symptom_at is not None and not draft.live.is_closing:
            draft.generation = replace(draft.live, symptom_at=None)  # reset the grace period
        return causes
    if _wait_for_reports(draft):
        return None
    for number in silent:
        text = Reason.of("lost_by_peers", rank=newest_plan.hosts.index(number), said=losses.text)
        reporters = {reporter for reporter, peer in losses.cuts if peer == number}
        # If only joining ranks cannot reach a state holder, exclude the joining ranks instead.
        only_joining_report = bool(reporters) and reporters.isdisjoint(draft.live.hosts)
        if number in draft.live.hosts and only_joining_report:
            lost = reporters
        else:
            lost = {number, *_find_unresponsive_on_node(draft, number, members)}
        causes |= {each: Cause("NODE_LOST", text, -1) for each in lost if each not in causes}
    return causes


def _wait_for_reports(draft: Draft) -> bool:
    """Start or continue the grace period for hosts to report a lost rank. Return False once it is over."""
    since = draft.live.symptom_at or draft.now
    if not draft.awaits(since + max(MAX_SILENCE, MAX_SILENCE_PER_HOST * len(draft.hosts))):
        return False
    draft.generation = replace(draft.live, symptom_at=since)
    return True


def _find_unresponsive_on_node(draft: Draft, number: int, members: Iterable[int]) -> set[int]:
    """Return all unresponsive members on the node of an unresponsive host."""
    nodes = {host.number: host.node for host in draft.hosts}
    if not _is_silent(draft.seen.host(number)):
        return set()
    return {other for other in members if nodes[other] == nodes[number] and _is_silent(draft.seen.host(other))}


def _find_blocking_failures(draft: Draft, after: Generation, known: Container[int]) -> dict[int, Cause]:
    """Return the failures that keep live members from reaching the step at which the planned generation starts."""
    staying = [number for number in draft.live.hosts if number in draft.wanted_hosts() and number not in known]
    causes = find_causes(draft.live, staying, draft.seen, can_retry_hang=allows_early_timeout(draft.snapshot))
    failures = {number: cause for number, cause in causes.items() if cause.kind == "HANG"}
    if draft.now < after.planned_at + MAX_WAIT_FOR_JOIN:
        return failures
    unresponsive = [number for number in staying if _has_missed_plan(draft.seen.host(number), after)]
    if len(unresponsive) < len(staying):
        failures |= {number: Cause("NODE_LOST", Reason.of("deaf", host=number), -1) for number in unresponsive}
    return failures


def _has_missed_plan(observed: HostSeen, plan: Generation) -> bool:
    """Return whether a host is unresponsive and has not received the plan."""
    has_plan = isinstance(observed, Reporting) and observed.report.generation >= plan.number
    return _is_silent(observed) and not has_plan


def _is_silent(observed: HostSeen) -> bool:
    """Return whether several consecutive calls to a host went unanswered."""
    return isinstance(observed, Reporting | Starting) and observed.is_silent


def _exclude_members(draft: Draft, causes: Mapping[int, Cause], cause: Cause) -> None:
    """Terminate the lost members' hosts, and record the cause in the planned or live generation that it ends."""
    draft.terminate(*causes)
    draft.record_faults(causes)
    draft.emit(cause.kind, Reason.of("counted", why=cause.text, count=describe_budget(draft.snapshot, cause)))
    emit_evidence(draft, causes.values())
    wait = choose_backoff(draft.snapshot, cause.kind)
    draft.job = replace(draft.job, not_before=draft.now + wait)
    if draft.next is not None:
        draft.close_next(cause.kind, cause.text)
    if not draft.live.outcome and set(causes) & set(draft.live.hosts):
        seconds = draft.live.seconds | {"cause_step": cause.step}
        draft.generation = replace(draft.live, outcome=cause.kind, cause=cause.text, seconds=seconds)
    draft.generation = replace(draft.live, symptom_at=None)


def _resolve_partition(
    draft: Draft, newest_plan: Generation, staying: tuple[int, ...]
) -> tuple[tuple[int, ...], Reason | None]:
    """Resolve a network partition: return a fully connected subset of the members, and the broken links.

    Live members that only saw closed connections are retried together once.
    """
    losses = collect_peer_losses(newest_plan, staying, draft.seen)
    if losses is None:
        return staying, None
    if draft.next is None and not losses.are_cut:
        return staying, None
    # State holders come first: joining ranks that reach only each other have no state to train on.
    holders = [number for number in staying if number in draft.live.hosts]
    kept = largest_connected(holders or staying, losses.cuts)
    broken_links = {frozenset(pair) for pair in losses.cuts}
    joining = [
        number
        for number in staying
        if number not in draft.live.hosts and not any(frozenset((number, other)) in broken_links for other in kept)
    ]
    connected = {*kept, *largest_connected(joining, losses.cuts)}
    together = tuple(number for number in staying if number in connected)
    left_out = [number for number in staying if number not in connected]
    if not left_out:
        return staying, None
    draft.terminate(*left_out)
    rank = newest_plan.hosts.index
    links = sorted({tuple(sorted((rank(one), rank(other)))) for one, other in losses.cuts})
    pairs = [Reason.of("pair", one=one, other=other) for one, other in links]
    return together, Reason.of("cut", ranks=", ".join(str(rank(number)) for number in left_out), pairs=pairs)


def _park(draft: Draft, staying: tuple[int, ...]) -> None:
    """Park ranks that are too few to train. They keep the state in memory until capacity is available."""
    draft.close_next("SUPERSEDED", Reason.of("too_few"))
    if draft.live.parked_at is None:
        draft.generation = replace(draft.live, parked_at=draft.now)
    if draft.job.phase is Phase.RUNNING:
        min_ranks = draft.job.spec.min_ranks
        draft.move(Phase.REGROUPING, Reason.of("parked", count=len(staying), least=in_ranks(min_ranks)))
