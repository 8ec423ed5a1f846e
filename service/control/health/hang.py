"""Hang detection: distinguishing a hung rank from a stall that affects most ranks, and a stall from a deadlock.

The decision rests on evidence from the rank's own host. If the host is unresponsive, the rank counts as hung only while
its peers wait for it.

A plain script does not report its waits, so ranks that wait for an evaluation look hung, and the job is stalled only if
all ranks are. A step callback that works gets the long timeout, because a false restart recurs at the same step and
fails the job.
"""

from collections.abc import Container, Iterable, Mapping, Sequence

import msgspec

from service.control.state.job import Generation
from service.control.state.observation import Reporting, Seen, Starting
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason, kind_of
from workers.common.wire.activity import SCRIPT_PHASE
from workers.common.wire.reports import HostReport, Stuck

HANG_CODES = {"stopped": "hangs_stopped", "idle": "hangs_idle", "busy": "hangs_busy", "silent": "hangs_silent"}
LONG_PHASES = ("compile", "evaluate")
"""The activities in which early evidence only shows a stall. The step time does not predict their duration."""
MIN_DEVICE_UTILIZATION = 0.05
"""The utilization from which an accelerator counts as working."""


def find_hung_ranks(
    generation: Generation, members: Iterable[int], seen: Seen, holders: Container[int], *, can_retry: bool = True
) -> dict[int, Stuck]:
    """Return the evidence for each hung member, by host. `holders` are the hosts whose ranks hold the state.

    - A rank is hung only while a peer waits for it, and not if most ranks stall: they may share a slow disk.
    - A rank stopped by a signal is hung even if no peer waits for it.
    - Conclusive evidence counts even if most ranks stall.
    - Early evidence counts only against one node, for which all other ranks wait. A long pause must not fail
      the job, so it also needs a retry that is left, and must be the step's first hang (`can_retry`).
    - State holders are never all declared hung together, and a sole holder only on conclusive evidence.
    """
    members = tuple(members)
    suspects = _find_suspects(generation, members, seen)
    if can_retry and not suspects:
        suspects = _find_early_suspects(generation, members, seen)
    holding = [number for number in members if number in holders]
    if not set(holding) <= suspects.keys():
        return suspects
    if len(holding) == 1 and suspects[holding[0]].is_certain:
        return suspects
    return {number: stuck for number, stuck in suspects.items() if number not in holding}


def _find_suspects(generation: Generation, members: Sequence[int], seen: Seen) -> dict[int, Stuck]:
    stalled, waits, silent = _classify_members(generation, members, seen)
    # Blame an unresponsive host only if all other members wait. Otherwise they may be waiting for a busy rank.
    if waits and len(waits) + len(silent) == len(members):
        return _blame_silent(silent, waits)
    are_few = 2 * len(stalled) <= len(members)
    is_deadlock = bool(waits) and _are_deadlocked(stalled, members, seen)
    has_witness = bool(waits) or len(members) == 1  # a single rank has no peer that could wait for it
    suspects = {}
    for number, stuck in stalled.items():
        is_culprit = are_few or stuck.is_certain or is_deadlock
        blocks_others = has_witness and is_culprit
        if stuck.how == "stopped" or blocks_others:
            suspects[number] = stuck
    return suspects


def _find_early_suspects(generation: Generation, members: Sequence[int], seen: Seen) -> dict[int, Stuck]:
    """A stall on several nodes probably has a shared cause, such as a data server, so it gets the full timeout."""
    stalled, waits, silent = _classify_members(generation, members, seen, includes_early=True)
    if not waits or any(stuck.is_early and stuck.phase in LONG_PHASES for stuck in stalled.values()):
        return {}
    suspects = stalled or _blame_silent(silent, waits)
    do_others_wait = len(stalled) + len(waits) + len(silent) == len(members)
    are_few = 2 * len(suspects) <= len(members)
    reports = seen.reports(suspects)
    is_one_node = len(reports) == len(suspects) and len({report.node for report in reports}) == 1
    return suspects if do_others_wait and are_few and is_one_node else {}


def _blame_silent(silent: Iterable[int], waits: Mapping[int, Stuck]) -> dict[int, Stuck]:
    wait = next(iter(waits.values()))
    return dict.fromkeys(silent, Stuck("silent", wait.phase, wait.step, wait.seconds))


def find_deadlocked_ranks(generation: Generation, members: Sequence[int], seen: Seen) -> dict[int, Stuck]:
    """Return the evidence for each member if all are deadlocked, so that only a restart can end the stall.

    If some wait for the others, `find_hung_ranks` blames the latter instead, which preserves the state.
    """
    stalled, waits, _ = _classify_members(generation, members, seen)
    has_lost_member = len(members) < len(generation.hosts)  # that ends the survivors' wait
    stuck = stalled if stalled or has_lost_member else waits
    if len(stuck) < len(members) or not _are_deadlocked(stuck, members, seen):
        return {}
    return {number: msgspec.structs.replace(each, how="idle") for number, each in stuck.items()}


def _are_deadlocked(stuck: Mapping[int, Stuck], members: Iterable[int], seen: Seen) -> bool:
    """Return whether neither these ranks nor their devices work, and no member waits for the storage."""
    if not all(each.is_deadlocked for each in stuck.values()):
        return False
    has_busy_device = any(_has_busy_device(report, seen) for report in seen.reports(stuck))
    return not has_busy_device and not any(map(waits_for_storage, seen.reports(members)))


def _has_busy_device(report: HostReport, seen: Seen) -> bool:
    return any(each >= MIN_DEVICE_UTILIZATION for each in _list_utilizations(report, seen))


def _list_utilizations(report: HostReport, seen: Seen) -> list[float]:
    """Return the utilization of each of a rank's accelerators that reports one."""
    node = seen.nodes.get(report.node)
    own = [device for device in (node.devices if node else ()) if device.index in (report.devices or ())]
    return [device.utilization for device in own if device.utilization is not None]


def get_evidence(report: HostReport, seen: Seen) -> Stuck | None:
    """Return a host's evidence. In sink mode, a healthy rank is idle too, so its accelerator must be known to be."""
    if report.stuck is not None and report.stuck.phase == SCRIPT_PHASE and report.devices:
        is_idle = bool(_list_utilizations(report, seen)) and not _has_busy_device(report, seen)
        return report.stuck if is_idle else None
    return report.stuck


def is_script_working(stuck: Mapping[int, Stuck], seen: Seen) -> bool:
    """Return whether a script whose ranks have all exceeded a timeout may be computing, as in a step callback.

    On CPUs, a rank spins while it waits in a collective, so an idle rank is blocked. On accelerators, an idle rank may
    be waiting for a busy one, until it counts as deadlocked. A rank that spins for that long counts as deadlocked too.
    """
    if any(each.is_certain for each in stuck.values()) or _are_deadlocked(stuck, stuck, seen):
        return False
    reports = seen.reports(stuck)
    busy = [each.how == "busy" for each in stuck.values()]
    if not any(report.devices for report in reports):
        return all(busy)
    idle = {number: each for number, each in stuck.items() if each.how != "busy"}
    has_work = any(busy) or any(_has_busy_device(report, seen) for report in reports)
    return has_work and not (idle and _are_deadlocked(idle, stuck, seen))


def waits_for_storage(report: HostReport) -> bool:
    """Return whether a rank reports unavailable storage or data. It trains without its scratch folder."""
    return bool(report.rank.trouble) and kind_of(report.rank.trouble) != Code.SCRATCH_UNWRITABLE


def find_stalled_ranks(generation: Generation, seen: Seen, *, reports_waits: bool = True) -> dict[int, Stuck]:
    """Return the evidence of each stalled or waiting member, in that order, if it shows that training has stalled.

    It has if most members stall, if peers wait for a stalled member, or if all members wait. Ranks that do not
    report their waits (`reports_waits`) seem to stall while one of them evaluates, so all must have stalled.
    """
    stalled, waits, silent = _classify_members(generation, generation.hosts, seen, includes_early=True)
    if not reports_waits:
        return stalled if len(stalled) + len(silent) == len(generation.hosts) else {}
    are_most_stalled = 2 * len(stalled) > len(generation.hosts)
    # A closing generation whose ranks all wait is left to `limits.stop`.
    do_all_wait = len(waits) + len(silent) == len(generation.hosts) and not generation.is_closing
    return stalled | waits if are_most_stalled or (stalled and waits) or do_all_wait else {}


def describe_stall(generation: Generation, stalled: Mapping[int, Stuck]) -> Reason:
    """Describe the result of `find_stalled_ranks`."""
    number, first = next(iter(stalled.items()))
    if first.how == "stopped":
        return Reason.of("standstill_stopped", why=describe_hang(generation.hosts.index(number), first))
    return Reason.of("standstill", phase=first.phase, step=first.step)


def _classify_members(
    generation: Generation, members: Iterable[int], seen: Seen, *, includes_early: bool = False
) -> tuple[dict[int, Stuck], dict[int, Stuck], list[int]]:
    """Return the stalled members, the evidence of members that wait for peers, and the unresponsive hosts."""
    stalled: dict[int, Stuck] = {}
    waits: dict[int, Stuck] = {}
    silent = []
    for number in members:
        observed = seen.host(number)
        if isinstance(observed, Starting) and observed.is_silent:  # it has never answered this controller
            silent.append(number)
        if not isinstance(observed, Reporting) or observed.report.exit is not None:
            continue
        stuck = get_evidence(observed.report, seen)
        if stuck is not None and stuck.is_early and not includes_early:
            stuck = None
        if observed.is_silent:  # stale report: a rank that was waiting for its peers is not the one they wait for
            if stuck is None or stuck.how != "waiting":
                silent.append(number)
        elif stuck is None:
            continue  # the rank makes progress
        elif stuck.how != "stopped" and observed.report.rank.generation != generation.number:
            continue  # the evidence is from the previous generation
        elif stuck.how == "waiting":
            waits[number] = stuck
        else:
            stalled[number] = stuck
    return stalled, waits, silent


def describe_hang(rank: int, stuck: Stuck) -> Reason:
    """Describe a hang. Identical hangs must yield equal reasons, because the retry policy compares them."""
    if stuck.how in ("stopped", "silent"):
        return Reason.of("hangs", rank=rank, how=Reason.of(HANG_CODES[stuck.how]))
    return Reason.of("hangs_in", rank=rank, phase=stuck.phase, step=stuck.step, how=Reason.of(HANG_CODES[stuck.how]))
