"""Applies the scheduler's rank count to a running job, and records the step times on which the scheduler relies."""

from dataclasses import replace

from service.control.lifecycle.draft import Draft
from service.control.policies.gate import is_steady
from service.control.policies.scaling import measure_timings
from service.control.ranks.joining import joining_hosts
from service.control.scheduling.claims import Offer
from service.control.scheduling.speedup import add_measurement
from service.control.state.job import StepTime
from service.control.state.observation import Notice
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason, in_ranks


def follow_offer(draft: Draft, offer: Offer) -> None:
    """Release the hosts that the scheduler reclaims, and raise the target to the ranks that it assigns."""
    job = draft.job
    released = (draft.wanted_hosts() - draft.evicted()).intersection(offer.released) if offer.released else set()
    if not job.is_resizable:
        if job.aim is not None:
            draft.job = replace(job, aim=None)
        if released and job.is_pinned_by_user:  # the pin exceeds the team's quota (see scheduling/pins.py)
            _release(draft, released)
            draft.emit("SCALING", offer.why)
        return
    if released:
        _release(draft, released)
        _set_aim(draft, offer.ranks, offer.why)
        return
    # Unless the elastic policy sizes the job, its autoscaler decides on the ranks beyond the request.
    ranks = offer.ranks if offer.is_sized else min(offer.ranks, job.requested_ranks)
    if ranks > job.unrounded_target:
        _set_aim(draft, ranks, Reason.of("assigned_more", have=job.unrounded_target, ranks=in_ranks(ranks)))


def _release(draft: Draft, numbers: set[int]) -> None:
    """Terminate the hosts that do not train yet. The others exit between two steps."""
    joining = set(joining_hosts(draft)) - set(draft.live.hosts)
    draft.terminate(*numbers & joining)
    for number in numbers - joining:
        draft.mark_for_eviction(number, Notice(Reason.of(Code.RECLAIMED)))


def _set_aim(draft: Draft, ranks: int, why: Reason) -> None:
    aim = None if ranks == draft.job.requested_ranks else ranks
    draft.job = replace(draft.job, aim=aim, room_since=None, scaling="")
    draft.emit("SCALING", why)


def record_step_time(draft: Draft) -> None:
    """Store the current step time with the job's size and node count."""
    if not is_steady(draft) or draft.live.smaller is not None:
        return
    timings = measure_timings(draft)
    if timings is None:
        return
    members = set(draft.live.hosts)
    nodes = {host.node for host in draft.hosts if host.number in members}
    known = add_measurement(draft.job.step_times, StepTime(len(members), len(nodes), timings.step, timings.micro_batch))
    if known is not draft.job.step_times:
        draft.job = replace(draft.job, step_times=known)
