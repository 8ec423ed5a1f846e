"""Stall handling: the record of a live generation's stalls, their events, and the restart after a deadlock.

A stall is a flag, not a phase, because clients switch on the released phases. In a deadlock, dataset workers and timers
still poll, so only a rate of CPU time or I/O counts as work. Growing memory counts only together with CPU time, because
the kernel also enlarges a blocked process when it merges huge pages.
"""

import re
from collections.abc import Mapping
from dataclasses import replace
from datetime import datetime, timedelta

from service.control.health.failure import Cause, diagnose_hang, select_most_severe
from service.control.health.hang import (
    describe_stall,
    find_deadlocked_ranks,
    find_hung_ranks,
    find_stalled_ranks,
    waits_for_storage,
)
from service.control.health.retries import allows_early_timeout
from service.control.lifecycle.draft import Draft
from service.control.lifecycle.ending import emit_evidence, fail
from service.control.lifecycle.exclusions import excuse_node_faults
from service.control.lifecycle.stopping import end_stopped_generation
from service.control.state.idle_time import Moment, end_stall, get_time, is_stalled, set_time
from service.control.state.observation import Starting
from workers.common.messages.codes import Code
from workers.common.messages.reason import NOTHING, Reason, is_repeat, kinds_in
from workers.common.spec.model import Limits
from workers.common.wire.reports import RankReport, Stuck

DEFAULT_STEP_TIMEOUT: float = Limits.model_fields["step"].default
MAX_STACKS = 4
"""The number of different stack traces that are recorded for one stall."""
STACKS_SHARE = 3.0
"""The stack traces are recorded once all ranks have stalled, or after this multiple of `limits.step`."""
STORAGE_STALL_STEPS = 20.0
"""Ranks that report unavailable storage have stalled after this many typical steps, and at least `limits.step`."""
FRAME = re.compile(r"^ +\S+ \(.+:\d+\)$", re.MULTILINE)
"""A frame in py-spy's output. Its other lines have process and thread ids."""


def track_stall(draft: Draft, reports: list[RankReport]) -> None:
    """Record the start and the end of a stall, and report what blocks the ranks."""
    spec = draft.job.spec
    stalled = find_stalled_ranks(draft.live, draft.seen, reports_waits=spec.is_tokenizing or not spec.is_plain_script)
    if _is_earlier_wait(draft, stalled):
        stalled = {}
    _end_unobserved_stall(draft, reports)
    if is_stalled(draft.live) and not stalled and _awaits_reports(draft):
        return
    _record_stall(draft, _find_stall_start(draft, stalled))
    can_retry = allows_early_timeout(draft.snapshot)
    if stalled and find_hung_ranks(draft.live, draft.live.hosts, draft.seen, draft.live.hosts, can_retry=can_retry):
        return  # the failure has events of its own
    _report_blockage(draft, reports, stalled)
    if stalled:
        _record_stacks(draft, stalled)


def _end_unobserved_stall(draft: Draft, reports: list[RankReport]) -> None:
    """End a stall from which the ranks recovered during a controller outage. Their steps since then show when."""
    live = draft.live
    since = get_time(live, Moment.STALL)
    updated_at = draft.snapshot.changed
    steps = draft.job.step - draft.snapshot.job.step
    if since is None or updated_at is None or steps <= 0 or draft.start_timeout(updated_at) == updated_at:
        return
    seconds = steps * max((report.step_seconds for report in reports), default=0.0)
    recovered_at = max(since, updated_at, draft.now - timedelta(seconds=seconds))
    draft.generation = end_stall(live, min(recovered_at, draft.now))


def _awaits_reports(draft: Draft) -> bool:
    """Return whether a member has not answered this controller yet, so that its evidence is unknown."""
    return any(isinstance(host, Starting) and not host.is_silent for host in map(draft.seen.host, draft.live.hosts))


def _is_earlier_wait(draft: Draft, stalled: Mapping[int, Stuck]) -> bool:
    """Return whether the hosts still report the wait for a rank that this generation has excluded."""
    age = (draft.now - (draft.live.live_at or draft.now)).total_seconds()
    return all(stuck.how == "waiting" and stuck.seconds > age for stuck in stalled.values())


def _find_stall_start(draft: Draft, stalled: Mapping[int, Stuck]) -> datetime | None:
    """Return since when training has stalled, or None if it has not."""
    if stalled:
        return draft.now - timedelta(seconds=max(stuck.seconds for stuck in stalled.values()))
    # Hosts suspend the timeouts of a rank that waits for the storage, and training may continue during an outage.
    since = draft.seen.advanced_at
    blocked = [report.rank for report in draft.seen.reports(draft.live.hosts) if waits_for_storage(report)]
    if since is None or not blocked or any(rank.state not in ("training", "saving") for rank in blocked):
        return None
    # A new controller has not seen the ranks for long enough, but the stored step shows that the stall continues.
    if is_stalled(draft.live) and draft.job.replaying_from is None and draft.job.step == draft.snapshot.job.step:
        return since
    limit = max(draft.job.spec.limits.step, STORAGE_STALL_STEPS * blocked[0].step_seconds)
    return since if (draft.now - since).total_seconds() >= limit else None


def _record_stall(draft: Draft, since: datetime | None) -> None:
    live = draft.live
    if since is None and is_stalled(live):
        draft.generation = end_stall(live, draft.now)
    elif since is not None and not is_stalled(live):
        earliest = get_time(live, Moment.RECOVERY) or live.live_at or draft.now
        draft.generation = set_time(live, Moment.STALL, min(max(since, earliest), draft.now))


def _report_blockage(draft: Draft, reports: list[RankReport], stalled: Mapping[int, Stuck]) -> None:
    """Emit an event when the ranks become blocked, and when they recover."""
    # While one rank's upload fails, the others report only that the checkpoint is slow.
    troubles = (report.trouble for report in reports if report.trouble)
    refused = min(troubles, key=lambda text: Code.STORAGE_SLOW in kinds_in(text), default="")
    blockage = describe_stall(draft.live, stalled) if stalled else NOTHING
    if refused:
        blockage = Reason.recognize(refused)
    if is_repeat(blockage, draft.job.trouble):
        return
    if blockage:
        draft.emit("TROUBLE", blockage)
    else:
        draft.emit("TROUBLE_OVER", Reason.of("trouble_over"))
        if draft.live.is_closing:  # restart the save timeout
            draft.generation = replace(draft.live, symptom_at=draft.now)
    draft.job = replace(draft.job, trouble=blockage)


def _record_stacks(draft: Draft, stalled: Mapping[int, Stuck]) -> None:
    """Emit the stack traces once per stall. Ranks run the same code, so most of them are equal."""
    live = draft.live
    since = get_time(live, Moment.STALL) or draft.now
    is_late = (draft.now - since).total_seconds() >= STACKS_SHARE * draft.job.spec.limits.step
    is_due = is_late or len(stalled) == len(live.hosts)
    if not is_due or get_time(live, Moment.STACKS) is not None:
        return
    causes: dict[tuple[str, ...], Cause] = {}
    for number, stuck in stalled.items():
        if stuck.stack and len(causes) < MAX_STACKS:
            text = Reason.of("stalled_rank", rank=live.hosts.index(number), phase=stuck.phase, step=stuck.step)
            causes.setdefault(tuple(FRAME.findall(stuck.stack)), Cause("HANG", text, stuck.step, stuck.stack))
    if causes:
        emit_evidence(draft, causes.values())
        draft.generation = set_time(live, Moment.STACKS, draft.now)


def fail_if_deadlocked(draft: Draft) -> bool:
    """Fail the generation if all its ranks are deadlocked. Return whether they are."""
    live = draft.live
    if not is_stalled(live):  # any evidence is from the previous generation
        return False
    members = [number for number in live.hosts if number in draft.wanted_hosts()]
    # The only rank's timeout is a documented multiple of a `limits.step` that the user sets (`Stuck.is_certain`).
    if len(members) == 1 and draft.job.spec.limits.step != DEFAULT_STEP_TIMEOUT:
        return False
    deadlocked = find_deadlocked_ranks(live, members, draft.seen)
    if not deadlocked:
        return False
    causes = {number: diagnose_hang(live.hosts.index(number), stuck) for number, stuck in deadlocked.items()}
    causes = excuse_node_faults(draft, causes)
    draft.record_faults(causes)
    fail(draft, select_most_severe(causes.values(), draft.snapshot.past))
    return True


def stop_if_blocking_shutdown(draft: Draft) -> bool:
    """End a generation whose ranks are still idle `limits.stop` after a shutdown began. Return whether it has ended."""
    live = draft.live
    since = get_time(live, Moment.SHUTDOWN)
    if since is None or not draft.seen.is_shutting_down or not is_stalled(live):
        return False
    stalled = find_stalled_ranks(live, draft.seen)
    may_save = any(stuck.how == "busy" or stuck.phase == "save" for stuck in stalled.values())
    if may_save or len(stalled) < len(live.hosts) or any(map(waits_for_storage, draft.seen.reports(live.hosts))):
        return False
    if draft.awaits(draft.start_timeout(since) + timedelta(seconds=draft.job.spec.limits.stop)):
        return False
    end_stopped_generation(draft, Reason.of("did_not_save"))
    return True
