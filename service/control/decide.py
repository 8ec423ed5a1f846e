"""The job state machine: one pure reconciliation step.

Maps a job's stored state, the capacity that the scheduler offers it, its hosts' reports and the time to its new state
and events. Side effects are derived from that state after it is committed to the database (see effects.py).
"""

from collections.abc import Callable
from dataclasses import replace
from datetime import datetime, timedelta
from math import isfinite
from typing import assert_never

from service.control.health.failure import Cause, describe_peer_losses, excuse, find_causes
from service.control.health.node_faults import find_missing_feature, find_node_fault
from service.control.lifecycle.clock_jumps import clamp_timestamps
from service.control.lifecycle.draft import Decision, Draft
from service.control.lifecycle.ending import (
    describe_cancellation,
    fail,
    finish_draining,
    finish_or_cancel,
    handle_startup_failure,
    result_of,
)
from service.control.lifecycle.exclusions import (
    describe_capacity,
    evict_from_bad_nodes,
    exclude_nodes,
    expire_exclusions,
    locate,
)
from service.control.lifecycle.stalls import fail_if_deadlocked, stop_if_blocking_shutdown, track_stall
from service.control.lifecycle.startup import DETAILED, awaits_first_report, describe_startup, get_startup_deadline
from service.control.lifecycle.stopping import (
    accept_suspension,
    build_timeout_failure,
    describe_pause,
    describe_timeout,
    end_stopped_generation,
    exclude_downtime,
    find_stop_reason,
    is_out_of_time,
    record_shutdown,
)
from service.control.policies.assigned_size import follow_offer, record_step_time
from service.control.policies.balance import assign_evenly
from service.control.policies.scaling import autoscale
from service.control.ranks.leaving import release_hosts
from service.control.ranks.probe_vote import vote_on_probe
from service.control.ranks.releases import end_mixed_launch, record_release
from service.control.regroup.entering import promote_next_generation
from service.control.regroup.transition import regroup
from service.control.scheduling.claims import Offer
from service.control.scheduling.degraded_layout import degrade_job, is_refusal_over
from service.control.scripts import reconcile_script, restart_on_request
from service.control.state.job import Generation, GenerationState, Job, Phase, Snapshot
from service.control.state.membership import find_trained_ranks, forms_grid, get_last_report
from service.control.state.observation import Dead, Reporting, Seen, Starting, Unknown
from service.control.state.replicas import assign_mesh_positions
from workers.common.messages.codes import TEXT_PREFIX, Code
from workers.common.messages.reason import Reason, in_ranks, kind_of
from workers.common.wire.reports import RankReport, Restored, merge_notes
from workers.numerics.grid import needs_grid

FILE_CHECK_INTERVAL = timedelta(seconds=5)


def decide(snapshot: Snapshot, offer: Offer, seen: Seen, now: datetime, secret: Callable[[], str]) -> Decision:
    """Compute a job's next state. `secret` generates the shared secret of a new generation."""
    draft = Draft(snapshot.job, snapshot.generation, snapshot.hosts, seen, now, snapshot, [], next=snapshot.next)
    clamp_timestamps(draft)
    exclude_downtime(draft)
    expire_exclusions(draft)
    if is_refusal_over(draft.job):
        draft.job = replace(draft.job, refused_layout=None)
    if offer.node_class and not draft.job.node_class and draft.job.numeric_class:
        draft.job = replace(draft.job, node_class=offer.node_class)
    match draft.job.phase:
        case Phase.WAITING:
            _reconcile_waiting(draft, offer, secret)
        case Phase.LAUNCHING:
            _reconcile_launching(draft, offer)
        case Phase.RUNNING | Phase.REGROUPING:
            _reconcile_running(draft, offer, secret)
        case Phase.DRAINING:
            finish_draining(draft)
        case Phase.SUCCEEDED | Phase.FAILED | Phase.CANCELLED:
            pass
        case _ as never:
            assert_never(never)
    record_shutdown(draft)
    events = tuple(draft.events)
    closed = tuple(draft.closed)
    return Decision(draft.job, draft.generation, draft.hosts, events, draft.requeue_time, draft.next, closed)


def needs_file_check(snapshot: Snapshot, decision: Decision) -> bool:
    """Return whether a job that may have checkpoints is about to start, has found none, or waits for their files."""
    job = decision.job
    may_have_checkpoints = job.generation > 1 or job.spec.start_from is not None
    match snapshot.job.phase, job.phase:
        case Phase.WAITING, Phase.WAITING:
            return job.lacks_files and not decision.closed
        case Phase.WAITING, Phase.LAUNCHING:
            return may_have_checkpoints
        case Phase.LAUNCHING, Phase.DRAINING:  # the files may have vanished during the startup
            return may_have_checkpoints and job.ending is Phase.FAILED
        case Phase.LAUNCHING, Phase.RUNNING:
            return may_have_checkpoints and decision.generation is not None and not decision.generation.from_step
        case _:
            return False


def await_files(snapshot: Snapshot, missing: Reason, seen: Seen, now: datetime) -> Decision:
    """Take a job out of the queue while files are `missing`, or return it there. This costs no retry."""
    job = replace(snapshot.job, lacks_files=bool(missing))
    draft = Draft(job, snapshot.generation, snapshot.hosts, seen, now, snapshot, [])
    if job.phase is Phase.LAUNCHING:
        end_stopped_generation(draft, missing)
    elif missing:
        draft.explain("WAITING", missing)
    return Decision(draft.job, draft.generation, draft.hosts, tuple(draft.events), now + FILE_CHECK_INTERVAL)


def _reconcile_waiting(draft: Draft, offer: Offer, secret: Callable[[], str]) -> None:
    job = draft.job
    if draft.seen.result is not None:
        draft.move(Phase.SUCCEEDED, Reason.of("ended_unwatched"), **result_of(draft.seen.result))
    elif job.desired_run == "cancel":
        draft.move(Phase.CANCELLED, describe_cancellation(draft, "cancelled_waiting"))
    elif is_out_of_time(draft):
        draft.move(Phase.FAILED, describe_timeout(job), failure=build_timeout_failure(job))
    elif job.desired_paused:
        # A paused job gives up its place in the queue.
        draft.job = replace(job, queued_at=None, is_suspended=False, lacks_files=False)
        draft.explain("WAITING", describe_pause(draft, job.step))
    elif (full_job := job.in_full_layout()) is not job:
        draft.job = full_job  # capacity is recomputed in the next iteration, which follows immediately
    elif not (job.lacks_files or draft.awaits_backoff()):
        _start_or_queue(draft, offer, secret)


def _start_or_queue(draft: Draft, offer: Offer, secret: Callable[[], str]) -> None:
    job = draft.job
    replica = job.spec.layout.ranks
    count = min(job.launch_limit, len(offer.nodes)) // replica * replica
    if count < job.min_ranks:
        degraded = degrade_job(job, len(offer.nodes))
        if degraded is None:
            if offer.is_head and job.queued_at is None:  # the job gets its ticket (see scheduling/ordering.py)
                draft.job = replace(job, queued_at=draft.now)
            draft.explain(
                "WAITING", Reason.of(Code.NEEDS, ranks=job.min_ranks, room=describe_capacity(draft, offer.text))
            )
            return
        draft.job = degraded
        count = degraded.spec.layout.ranks
        draft.emit("LAYOUT", Reason.of("cut_smaller", ranks=in_ranks(count), whole=replica))
    _launch_generation(draft, offer.nodes[:count], secret())


def _launch_generation(draft: Draft, nodes: tuple[str, ...], secret: str) -> None:
    job = draft.job
    number = draft.next_number
    is_hierarchical = needs_grid(len(nodes)) and not job.spec.redundancy
    if job.spec.is_plain_script or is_hierarchical:
        nodes = tuple(sorted(nodes))  # HCCL and hierarchical all-reduce need consecutive ranks on each node
    if job.spec.goal == "plan":
        nodes = tuple(dict.fromkeys(nodes))  # profiling needs only one rank per node
    hosts = draft.launch(number, assign_mesh_positions(nodes, (), job.spec.layout.ranks))
    why = Reason.of("first_start") if draft.generation is None else draft.generation.restart_reason
    draft.generation = Generation(
        number,
        GenerationState.PLANNED,
        tuple(host.number for host in hosts),
        why,
        draft.now,
        secret,
        shares=assign_evenly(job.spec, len(hosts)),
        layout=job.spec.layout,
    )
    reason = describe_startup(job, number, [None] * len(nodes))
    draft.job = replace(draft.job, queued_at=job.queued_at or draft.now, started_at=draft.now, is_suspended=False)
    draft.move(Phase.LAUNCHING, reason, generation=number, not_before=None)


def _reconcile_launching(draft: Draft, offer: Offer) -> None:
    if finish_or_cancel(draft) or restart_on_request(draft):
        return
    # Check this first: while the controller was down, the ranks may have trained and some may have died since.
    trained = find_trained_ranks(draft.live, draft.seen)
    if trained and (len(trained) == len(draft.live.hosts) or _has_lost_member(draft)):
        _go_live(draft, trained)
        return
    if _leave_draining_nodes(draft) or end_mixed_launch(draft) or _refuse_old_hosts(draft):
        return
    if handle_startup_failure(draft) or _stop_launch(draft, offer) or _leave_full_disks(draft):
        return
    seal = draft.seen.seal
    if draft.live.seal is None and seal is not None and seal.generation == draft.live.number:
        draft.generation = replace(draft.live, seal=seal.number)
    reports = [report.rank for report in draft.seen.reports(draft.live.hosts)]
    have_all_reported = len(reports) == len(draft.live.hosts)
    latest = [get_last_report(draft.seen, number) for number in draft.live.hosts]
    reason = describe_startup(draft.job, draft.live.number, latest)
    is_detail_outdated = have_all_reported and kind_of(draft.job.reason) in DETAILED
    if kind_of(reason) in DETAILED or is_detail_outdated:
        draft.job = replace(draft.job, reason=reason)
    deadline = get_startup_deadline(draft.job, draft.start_timeout(draft.live.planned_at), latest)
    if not draft.awaits(deadline) and not awaits_first_report(draft):
        states = [_describe_host(draft.seen, number) for number in draft.live.hosts]
        fail(draft, Cause("STARTUP", Reason.of("not_ready", states=states), -1))
    elif have_all_reported and not draft.live.addresses:
        _commit_addresses(draft, reports)


def _leave_draining_nodes(draft: Draft) -> bool:
    """End a launch on a node that drains, whose shutdown would otherwise cost a retry. Return whether it ended."""
    notices = draft.seen.notices
    ranks = [rank for rank, number in enumerate(draft.live.hosts) if number in notices]
    if draft.live.addresses or not ranks:  # ranks that have their plan may be training, and are evicted gracefully
        return False
    why = notices[draft.live.hosts[ranks[0]]].why
    end_stopped_generation(draft, Reason.of(Code.LEAVES, rank=ranks[0], why=why))
    return True


def _stop_launch(draft: Draft, offer: Offer) -> bool:
    """End a launch for a pause, suspension or timeout. Return whether it ended."""
    if not draft.live.addresses:  # ranks that have their plan may be training, and are suspended with a checkpoint
        accept_suspension(draft, offer)
    if (why := find_stop_reason(draft)) is not None:
        end_stopped_generation(draft, why)
    return why is not None


def _has_lost_member(draft: Draft) -> bool:
    """Return whether a member's host or peers report it as lost."""
    live = draft.live
    return bool(find_causes(live, live.hosts, draft.seen)) or describe_peer_losses(live, draft.seen) is not None


def _commit_addresses(draft: Draft, reports: list[RankReport]) -> None:
    """Commit the ranks' addresses once all are ready, the lineage is sealed, and their probes agree."""
    if not draft.seen.has_seal(draft.live.number) or not all(report.state == "ready" for report in reports):
        return
    if (refusal := vote_on_probe(draft, reports)) is not None:
        fail(draft, refusal)
        return
    record_release(draft)
    addresses = tuple(report.address for report in reports)
    draft.generation = replace(draft.live, addresses=addresses, is_grid=forms_grid(draft.live.hosts, draft.seen))


def _refuse_old_hosts(draft: Draft) -> bool:
    """Fail the launch if a host's release is too old, which may also be why its rank failed. Return whether it is."""
    if draft.live.addresses:
        return False
    for host in draft.select_hosts(draft.live.hosts):
        if (fault := find_missing_feature(draft.job, draft.seen, host)) is not None:
            cause = Cause("STARTUP", locate(draft, [host.node], fault.why), -1)
            fail(draft, excuse(cause) if exclude_nodes(draft, fault) else cause)
            return True
    return False


def _leave_full_disks(draft: Draft) -> bool:
    """End a launch that waits for a node's scratch folder, if other nodes can run it. Return whether it ended."""
    waiting = {report.host for report in draft.seen.reports(draft.live.hosts) if report.rank.trouble}
    if draft.live.addresses or not waiting:
        return False
    faults = [fault for host in draft.select_hosts(waiting) if (fault := find_node_fault(draft.job, draft.seen, host))]
    nodes = tuple(node for fault in faults for node in fault.nodes)
    if not faults or not exclude_nodes(draft, replace(faults[0], nodes=nodes)):
        return False
    fail(draft, excuse(Cause("DISK", locate(draft, nodes, faults[0].why), -1)))
    return True


def _select_notes(reports: list[RankReport], *, is_first: bool) -> list[Reason]:
    """Return a program's notes once per job. A rank that starts later can have further notes on the data.

    It notices added files, and its release may check text records for more. The store drops a note that the job has.
    """
    if is_first:
        return [*map(Reason.recognize, merge_notes(reports))]
    notes = dict.fromkeys(note for report in reports for note in report.notes)
    return [
        note
        for note in map(Reason.recognize, notes)
        if kind_of(note).startswith((Code.TOKENS_ADDED_IGNORED, TEXT_PREFIX))
    ]


def _go_live(draft: Draft, reports: list[RankReport]) -> None:
    starts = {report.restored.step if report.restored else -1 for report in reports}
    if len(starts) != 1:
        text = Reason.of("restored_differently", steps=", ".join(map(str, sorted(starts))))
        fail(draft, Cause("STARTUP", text, -1, is_final=True))
        return
    restored = reports[0].restored
    assert restored is not None, "a rank that trains has reported its restored step"
    spec = draft.job.spec
    needs_checkpoint = spec.start_from is not None and not spec.is_plain_script  # a plain script may be rerun
    if needs_checkpoint and not restored.lineage:  # it would train other weights
        fail(draft, Cause("STARTUP", Reason.of("branch_start_missing"), -1, is_final=True))
        return
    for note in _select_notes(reports, is_first=draft.snapshot.before is None):
        draft.emit("NOTE", note)
    for skipped in restored.skipped:
        draft.emit("CHECKPOINT_SKIPPED", Reason.recognize(skipped))
    from_step = restored.step
    job = draft.job
    before = draft.snapshot.before
    if before is not None and before.ended_step is not None and before.ended_step < from_step:
        # The checkpoint reveals steps that the previous generation committed while no controller was running.
        draft.closed.append(replace(before, ended_step=from_step))
    seconds = {
        name: max(report.seconds.get(name, 0.0) for report in reports) for name in ("import", "build", "probe", "load")
    }
    draft.generation = replace(
        draft.live, state=GenerationState.LIVE, live_at=draft.now, from_step=from_step, seconds=seconds
    )
    draft.job = replace(job, runtime=job.runtime_at(draft.now), started_at=draft.now)
    draft.move(
        Phase.RUNNING,
        _describe_start(job, restored, len(reports)),
        replaying_from=from_step if from_step < job.step else None,
        steps_total=reports[0].steps_total or job.steps_total,  # a script reports it later
    )
    _update_progress(draft, reports)


def _describe_start(job: Job, restored: Restored, ranks: int) -> Reason:
    if job.spec.is_tokenizing:  # it resumes from its output, which the ranks have not listed yet
        return Reason.of("tokenizing_on", ranks=in_ranks(ranks))
    is_script = job.spec.is_plain_script  # only its first step shows where it has continued
    source = Reason.of("script_beginning" if is_script and job.step else "beginning")
    if restored.lineage:
        code = "script_from_checkpoint" if is_script else "from_checkpoint"
        source = Reason.of(code, number=restored.lineage, step=restored.step)
    return Reason.of("trains" if ranks == 1 else "train", count=ranks, source=source)


def _reconcile_running(draft: Draft, offer: Offer, secret: Callable[[], str]) -> None:
    promote_next_generation(draft)
    record_release(draft)  # a controller of an earlier release may have started the ranks
    reports = [report for number in draft.live.hosts if (report := get_last_report(draft.seen, number)) is not None]
    _update_progress(draft, reports)
    track_stall(draft, reports)
    if finish_or_cancel(draft) or release_hosts(draft):
        return
    accept_suspension(draft, offer)
    if evict_from_bad_nodes(draft):
        return  # capacity for replacements is computed in the next iteration, which follows immediately
    since = max(draft.live.live_at or draft.now, draft.live.symptom_at or draft.live.planned_at)
    is_overdue = (draft.now - draft.start_timeout(since)).total_seconds() >= draft.job.spec.limits.stop
    # While the storage refuses writes, the ranks' memory holds the only copy of the newest state.
    is_held_up = bool(draft.job.trouble)
    if draft.job.spec.is_plain_script:
        reconcile_script(draft, offer, secret)
    elif draft.live.is_closing and is_overdue and not is_held_up:
        fail(draft, Cause("HANG", Reason.of("did_not_save"), -1))
    elif not stop_if_blocking_shutdown(draft) and not fail_if_deadlocked(draft):
        record_step_time(draft)
        follow_offer(draft, offer)
        autoscale(draft, offer)
        regroup(draft, offer, secret)


def _update_progress(draft: Draft, reports: list[RankReport]) -> None:
    """Copy the ranks' progress to the job. The reported step never decreases."""
    current = [report for report in reports if report.generation == draft.live.number]
    if not current:
        return
    newest = max(current, key=lambda report: report.step)
    job = draft.job
    if newest.step < job.step:
        return
    # Non-finite values become text: JSON has no such numbers, and NaN != NaN would rewrite the row in every iteration.
    metrics = {name: value if isfinite(value) else str(value) for name, value in newest.metrics.items()}
    draft.job = replace(
        job,
        step=newest.step,
        epoch=newest.epoch,
        samples=newest.samples,
        metrics=job.metrics | metrics,
        replaying_from=None,
        steps_total=newest.steps_total or job.steps_total,
    )


def _describe_host(seen: Seen, number: int) -> Reason:
    match seen.host(number):
        case Reporting(report):
            progress = report.rank.progress
            return Reason.of("host_is", host=number, state=progress.describe() if progress else report.rank.state)
        case Starting():
            return Reason.of("host_is", host=number, state="starting")
        case Dead(why, _, _):
            return Reason.of("host_dead", host=number, why=why)
        case Unknown():
            return Reason.of("host_is", host=number, state=Reason.of("not_there"))
