"""Startup progress: its status message, and the timeout that it restarts."""

from api.cli.follow import progress_items
from service.control.decide import decide
from service.control.scheduling.claims import Offer
from service.control.state.job import Phase, Snapshot
from service.control.state.observation import Seen, Starting
from tests.support.builders import at, generation, host, job, report
from tests.support.messages import has_code
from workers.common.wire.progress import Progress, ProgressReporter
from workers.common.wire.reports import RankReport
from workers.host.hang_rules import StartupClock

LOADING = {
    1: report(1, "ready", progress_seconds=5.0),
    2: report(2, "building", progress=Progress("loading", 30_000_000, 90_000_000), progress_seconds=1000.0),
}


def decide_at(seconds, hosts, **changes):
    snapshot = Snapshot(job(Phase.LAUNCHING, generation=1, **changes), generation(), (host(1), host(2)))
    return decide(snapshot, Offer((), ""), Seen(hosts), at(seconds), lambda: "")


def test_progress_is_shown_without_events_and_restarts_the_timeout():
    decision = decide_at(1299, LOADING)
    reason = decision.job.reason
    assert (decision.job.phase, decision.events, decision.requeue_time) == (Phase.LAUNCHING, (), at(1300))
    assert has_code(reason, "starting_progress", rank=1)
    (shown,) = progress_items({"reason": reason, "reason_parts": reason.parts})
    assert has_code(shown, "progress_loading", done=30, total=90)


def test_a_download_of_unknown_size_shows_the_bytes_received():
    assert has_code(Progress("downloading", 7_000_000).describe(), "progress_downloading_unsized", done=7)


def test_a_stuck_startup_times_out_and_names_its_phase():
    decision = decide_at(1300, LOADING)
    assert decision.job.phase is Phase.DRAINING
    assert has_code(decision.job.reason, "not_ready")
    assert has_code(decision.job.reason, "progress_loading")


def test_a_new_controller_waits_for_the_reports_of_a_long_startup():
    reason = decide_at(1001, LOADING).job.reason
    waiting = decide_at(1002, LOADING | {2: Starting()}, reason=reason).job
    assert (waiting.phase, waiting.reason) == (Phase.LAUNCHING, reason)
    assert decide_at(1002, LOADING | {2: Starting(is_silent=True)}, reason=reason).job.phase is Phase.DRAINING


def test_cpu_use_is_progress_only_inside_the_compiler_and_for_a_limited_time():
    clock = StartupClock(100, step_timeout=60)
    clock.observe_report(RankReport(progress=Progress("building")), 101)
    clock.observe_report(RankReport(progress=Progress("building")), 105)
    clock.observe_cpu(9, 110)
    assert clock.progress_seconds == 1
    clock.observe_report(RankReport(progress=Progress("compiling", 1)), 111)
    clock.observe_cpu(500, 700)
    clock.observe_cpu(500, 800)
    clock.observe_cpu(4000, 4200)
    assert clock.progress_seconds == 600


def test_a_nested_phase_returns_to_the_enclosing_one_with_its_count():
    reporter = ProgressReporter()
    sent = []
    reporter.handler = sent.append
    with reporter.track("loading", 10):
        reporter.advance("loading", 4)
        reporter.advance("restoring", 3)
        with reporter.track("compiling", done=1):
            pass
    assert sent[-3:] == [Progress("compiling", 1), Progress("loading", 4, 10), None]
