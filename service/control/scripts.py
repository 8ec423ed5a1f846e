"""What follows for a job that runs an unmodified script, while its ranks run?

Pure. Nobody can join or leave such a generation: with the first lost rank all end, and another number of ranks, a pause
or a rank that must leave ends it in order. All ranks save and stop, and the job starts anew. This module must not plan
that start: decide.py does.
"""

from collections.abc import Callable, Iterator
from dataclasses import replace
from datetime import timedelta

from service.control.health.failure import Cause, find_causes, gravest
from service.control.health.hang import in_words
from service.control.lifecycle.draft import Draft
from service.control.lifecycle.ending import PAUSED, bury, drain, fail, paused_at, say_evidence
from service.control.policies.scaling import is_ripe
from service.control.ranks.joining import tell_missing
from service.control.ranks.leaving import mark_leavers
from service.control.regroup.planning import plan
from service.control.scheduling.allocate import Offer
from service.control.state.membership import last_word
from service.control.state.observation import Reporting
from service.control.state.phases import Phase
from workers.messages.reason import Reason, in_ranks


def go_on(draft: Draft, offer: Offer, secret: Callable[[], str]) -> None:
    """End a script's generation if a rank is lost, hangs or must leave, or if the job is to have others."""
    bury(draft)
    if mark_leavers(draft):
        return
    _take_start(draft)
    causes = find_causes(draft.live, draft.live.hosts, draft.seen) or _deadlocked(draft)
    if causes:
        draft.blame(causes)
        cause = gravest(causes.values(), draft.snapshot.past)
        say_evidence(draft, [other for other in causes.values() if other.text != cause.text])
        fail(draft, cause)
    elif draft.next is not None:
        _end_late(draft)
    elif reasons := list(_reasons(draft, offer)):
        plan(draft, draft.live.hosts, secret, Reason.all(reasons), is_closing=True)
    else:
        tell_missing(draft, draft.job.target - len(draft.live.hosts), offer)


def _take_start(draft: Draft) -> None:
    """Note from which step a script has gone on that keeps its own checkpoints: its first step shows it."""
    report = last_word(draft.seen, draft.live.hosts[0])
    if report is not None and report.generation == draft.live.number and report.entered != draft.live.from_step:
        draft.generation = replace(draft.live, from_step=report.entered)


def _deadlocked(draft: Draft) -> dict[int, Cause]:
    """Return why no rank gets on, once that has lasted for `limits.step`: each may wait for the others."""
    members, now = draft.live.hosts, draft.now
    stuck = {number: here.report.stuck for number in members
             if isinstance(here := draft.seen.host(number), Reporting)
             and here.report.stuck is not None and not here.report.rank.trouble}  # fmt: skip
    since = None if len(stuck) < len(members) else draft.live.symptom_at or now
    if since != draft.live.symptom_at:
        draft.generation = replace(draft.live, symptom_at=since)
    if since is None or now < (due := since + timedelta(seconds=draft.job.spec.limits.step)):
        if since is not None:
            draft.look_at(due)
        return {}
    return {number: Cause("HANG", in_words(members.index(number), each), each.step, each.stack)
            for number, each in stuck.items()}  # fmt: skip


def _end_late(draft: Draft) -> None:
    """End ranks that were told to save and stop, and have not: the steps since the newest checkpoint are made again."""
    assert draft.next is not None, "they were told by a plan"
    due = draft.next.planned_at + timedelta(seconds=draft.job.spec.limits.stop)
    if draft.now < due:
        draft.look_at(due)
    elif draft.job.desired_paused:
        drain(draft, Phase.WAITING, PAUSED, paused_at(draft.reached))
    else:
        drain(draft, Phase.WAITING, "RESCALE", draft.next.why)


def _reasons(draft: Draft, offer: Offer) -> Iterator[Reason]:
    """Yield why all ranks must save and stop."""
    job, live = draft.job, draft.live
    if job.desired_paused:
        yield Reason.of("pausing")
    for host in draft.hosts:
        if host.leaves and host.number in live.hosts:
            yield Reason.of("leaves", rank=live.hosts.index(host.number), why=host.leaves)
    missing = job.target - len(live.hosts)
    if missing < 0:
        yield Reason.of("less", ranks=in_ranks(-missing))
    elif 0 < missing <= len(offer.nodes) and (job.desired_ranks is not None or is_ripe(draft, live.live_at)):
        # Room that comes and goes would cost a start each time; what an operator asks for is done at once.
        yield Reason.of("more", ranks=in_ranks(missing))
