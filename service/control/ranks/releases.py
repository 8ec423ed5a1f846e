"""One release per generation: the check of each host's release, and a job's move to a newer one.

The scheduler offers a job the nodes of one release (scheduling/constraints.py), but may not know a node's release yet.
These checks rely only on what the hosts report. None of them repeats a step or uses the retry budget.
"""

from dataclasses import replace

from service.control.health.retries import compute_backoff
from service.control.lifecycle.draft import Draft
from service.control.lifecycle.ending import drain
from service.control.ranks.joining import reject_host
from service.control.scheduling.claims import Offer
from service.control.state.job import Phase
from workers.common.messages.reason import Reason
from workers.common.release import parse_release


def end_mixed_launch(draft: Draft) -> bool:
    """End a launch whose hosts have several releases, or an older one than the job. Return whether it ended."""
    job = draft.job
    releases = sorted({report.release for report in draft.seen.reports(draft.live.hosts)}, key=parse_release)
    if len(releases) > 1:
        why = Reason.of("launch_mixes_releases", releases=", ".join(releases))
    elif releases and parse_release(releases[0]) < parse_release(job.rank_release):
        why = Reason.of("launch_on_older_release", release=releases[0], trained=job.rank_release)
    else:
        return False
    # The backoff lets the controller read the nodes' releases. It grows with each launch that has not trained.
    before = draft.snapshot.before
    earlier_launches = draft.live.number - (before.number if before else 0) - 1
    wait = compute_backoff(job.spec, "STARTUP", max(0, earlier_launches))
    drain(draft, Phase.WAITING, "RESCALE", why, not_before=draft.now + wait)
    return True


def record_release(draft: Draft) -> None:
    """Store the release of the current generation's hosts, with an event if the job had another."""
    report = next(filter(None, map(draft.seen.report, draft.live.hosts)), None)
    previous = draft.job.rank_release
    if report is None or report.release == previous:
        return
    draft.job = replace(draft.job, rank_release=report.release)
    if previous:
        draft.emit("UPGRADED", Reason.of("release_changed", release=report.release, previous=previous))


def reject_other_releases(draft: Draft) -> None:
    """Terminate the hosts of other releases that were launched to join the job, or for its next layout."""
    wanted = draft.job.rank_release
    for number in sorted(draft.wanted_hosts() - {*draft.live.hosts, *draft.live.leaving}):
        report = draft.seen.report(number)
        if wanted and report is not None and report.release != wanted:
            reject_host(draft, number, Reason.of("host_release_differs", release=report.release, wanted=wanted))


def accept_move(draft: Draft, offer: Offer) -> Reason | None:
    """Return why the ranks must save and stop, if the scheduler moves the job to a newer release."""
    if not offer.next_release:
        return None
    draft.job = replace(draft.job, not_before=None)  # rejected hosts of that release must not delay the restart
    return Reason.of("moves_to_release", release=offer.next_release, previous=draft.job.rank_release)
