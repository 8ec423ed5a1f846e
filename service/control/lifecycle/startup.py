"""The status message and the startup deadline of a launching job, derived from its ranks' progress reports."""

from collections.abc import Iterable, Sequence
from datetime import datetime, timedelta

from service.control.lifecycle.draft import Draft
from service.control.state.job import Job
from service.control.state.observation import Starting
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason, in_ranks, kind_of
from workers.common.wire.reports import RankReport

DETAILED = Code.STARTING_PROGRESS, Code.STARTING_DELAYED
"""The codes of the status messages that describe one rank."""


def get_startup_deadline(job: Job, launched_at: datetime, reports: Iterable[RankReport | None]) -> datetime:
    """Return when a startup times out: `limits.start` after the latest progress of any of these ranks."""
    progressed = max((report.progress_seconds for report in reports if report and not report.lived), default=0.0)
    return launched_at + timedelta(seconds=progressed + job.spec.limits.start)


def awaits_first_report(draft: Draft) -> bool:
    """Return whether a new controller has no report yet from a rank that may still be making progress."""
    is_pending = any(draft.seen.host(number) == Starting(is_silent=False) for number in draft.live.hosts)
    return is_pending and kind_of(draft.job.reason) == Code.STARTING_PROGRESS


def describe_startup(job: Job, generation: int, reports: Sequence[RankReport | None]) -> Reason:
    """Describe a starting generation, with the progress of the first rank that is not done."""
    ranks = in_ranks(len(reports))
    reason = Reason.of("starting", ranks=ranks, number=generation)
    if len(reports) < job.target and job.spec.goal != "plan":
        reason = Reason.of("starting_some", ranks=ranks, number=generation, wanted=job.target)
    for rank, report in enumerate(reports):
        if report is not None and report.trouble:
            return Reason.of(Code.STARTING_DELAYED, starting=reason, rank=rank, why=Reason.recognize(report.trouble))
        if report is not None and report.progress is not None:
            return Reason.of(Code.STARTING_PROGRESS, starting=reason, rank=rank, progress=report.progress.describe())
    return reason
