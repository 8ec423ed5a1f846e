"""Completion of a regroup: the planned generation becomes the current one once one of its ranks trains in it."""

from dataclasses import replace

from service.control.lifecycle.draft import Draft
from service.control.lifecycle.goodput import JOINING, STALL
from service.control.ranks.degraded_replica import promote_standbys
from service.control.regroup.layout_change import enter_layout
from service.control.state.job import Generation, GenerationState, Phase
from service.control.state.membership import find_trained_ranks, get_rank_report
from workers.common.messages.reason import Reason


def promote_next_generation(draft: Draft) -> None:
    """Promote the planned generation as soon as one of its members trains in it.

    The previous generation ends at the step at which the new one started.
    """
    after = draft.next
    if after is None:
        return
    trained = find_trained_ranks(after, draft.seen)
    if not trained:
        return
    before = draft.live
    step = trained[0].entered
    outcome = before.outcome or "RESCALE"
    cause = before.cause if before.outcome else after.why
    draft.closed.append(
        replace(before, state=GenerationState.ENDED, ended_at=draft.now, ended_step=step, outcome=outcome, cause=cause)
    )
    seconds = {name: max(report.seconds.get(name, 0.0) for report in trained) for name in STALL}
    seconds |= _measure_startup(draft, after)
    seconds["regroup"] = (draft.now - after.planned_at).total_seconds()
    if draft.job.layout_in(after) != draft.job.layout_in(before):
        enter_layout(draft, after)
    else:
        promote_standbys(draft, after)
    draft.generation = replace(
        after,
        state=GenerationState.LIVE,
        live_at=draft.now,
        symptom_at=None,
        from_step=step,
        seconds=after.seconds | seconds,
    )
    draft.next = None
    draft.job = replace(draft.job, generation=after.number)
    kind = "goes_on" if len(after.hosts) == 1 else "go_on"
    if draft.job.spec.is_plain_script:  # it changes generation only to stop, and may restart from another step
        kind = "script_stopping"
    reason = Reason.of(kind, count=len(after.hosts), step=step, why=after.why)
    if draft.job.phase is Phase.REGROUPING:
        draft.move(Phase.RUNNING, reason)
    else:
        draft.job = replace(draft.job, reason=reason)
        draft.emit("REGROUPED", reason)


def _measure_startup(draft: Draft, after: Generation) -> dict[str, float]:
    """Return the duration of each startup phase in seconds, as the maximum over the joining ranks."""
    wanted_at = {host.number: host.wanted_at for host in draft.hosts}
    durations: dict[str, float] = {}
    for number in after.hosts:
        report = get_rank_report(draft.seen, number)
        since = wanted_at.get(number)
        if number in draft.live.hosts or report is None or since is None:
            continue
        parts = {name: report.seconds.get(name, 0.0) for name in JOINING}
        parts["start"] = max(0.0, (after.planned_at - since).total_seconds() - sum(parts.values()))
        durations = {name: max(value, durations.get(name, 0.0)) for name, value in parts.items()}
    return durations
