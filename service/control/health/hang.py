"""Hang detection: distinguishing a hung rank from a stall that affects most ranks.

The decision rests on evidence from the rank's own host. If the host is unresponsive, the rank counts as hung only while
its peers wait for it.
"""

from collections.abc import Container, Iterable, Sequence

from service.control.state.job import Generation
from service.control.state.observation import Reporting, Seen, Starting
from workers.common.messages.reason import NOTHING, Reason
from workers.common.wire.reports import Stuck

HANG_CODES = {"stopped": "hangs_stopped", "idle": "hangs_idle", "busy": "hangs_busy", "silent": "hangs_silent"}


def find_hung_ranks(
    generation: Generation, members: Iterable[int], seen: Seen, holders: Container[int], *, can_retry: bool = True
) -> dict[int, Stuck]:
    """Return the evidence for each hung member, by host. `holders` are the hosts whose ranks hold the state.

    - A rank is hung only while a peer waits for it, and not if most ranks stall: they may share a slow disk.
    - A rank stopped by a signal is hung even if no peer waits for it.
    - Conclusive evidence counts even if most ranks stall.
    - Early evidence counts only against one node, for which all other ranks wait. A long pause must not exceed
      the retry budget, so it also needs a retry that is left (`can_retry`).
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
        return _blame_silent(silent, waits[0])
    are_few = 2 * len(stalled) <= len(members)
    has_witness = bool(waits) or len(members) == 1  # a single rank has no peer that could wait for it
    suspects = {}
    for number, stuck in stalled.items():
        is_culprit = are_few or stuck.is_certain
        blocks_others = has_witness and is_culprit
        if stuck.how == "stopped" or blocks_others:
            suspects[number] = stuck
    return suspects


def _find_early_suspects(generation: Generation, members: Sequence[int], seen: Seen) -> dict[int, Stuck]:
    """A stall on several nodes probably has a shared cause, such as a data server, so it gets the full timeout."""
    stalled, waits, silent = _classify_members(generation, members, seen, includes_early=True)
    if not waits:
        return {}
    suspects = stalled or _blame_silent(silent, waits[0])
    do_others_wait = len(stalled) + len(waits) + len(silent) == len(members)
    are_few = 2 * len(suspects) <= len(members)
    reports = seen.reports(suspects)
    is_one_node = len(reports) == len(suspects) and len({report.node for report in reports}) == 1
    return suspects if do_others_wait and are_few and is_one_node else {}


def _blame_silent(silent: Iterable[int], wait: Stuck) -> dict[int, Stuck]:
    return dict.fromkeys(silent, Stuck("silent", wait.phase, wait.step, wait.seconds))


def describe_stall(generation: Generation, seen: Seen) -> Reason:
    """Describe a stall of most members that no single rank explains; empty while training makes progress."""
    stalled, _, _ = _classify_members(generation, generation.hosts, seen)
    if 2 * len(stalled) <= len(generation.hosts):
        return NOTHING
    number, first = next(iter(stalled.items()))
    if first.how == "stopped":
        return Reason.of("standstill_stopped", why=describe_hang(generation.hosts.index(number), first))
    return Reason.of("standstill", phase=first.phase, step=first.step)


def _classify_members(
    generation: Generation, members: Iterable[int], seen: Seen, *, includes_early: bool = False
) -> tuple[dict[int, Stuck], list[Stuck], list[int]]:
    """Return the stalled members, the evidence of members that wait for peers, and the unresponsive hosts."""
    stalled: dict[int, Stuck] = {}
    waits: list[Stuck] = []
    silent = []
    for number in members:
        observed = seen.host(number)
        if isinstance(observed, Starting) and observed.is_silent:  # it has never answered this controller
            silent.append(number)
        if not isinstance(observed, Reporting) or observed.report.exit is not None:
            continue
        stuck = observed.report.stuck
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
            waits.append(stuck)
        else:
            stalled[number] = stuck
    return stalled, waits, silent


def describe_hang(rank: int, stuck: Stuck) -> Reason:
    """Describe a hang. Identical hangs must yield equal reasons, because the retry policy compares them."""
    if stuck.how in ("stopped", "silent"):
        return Reason.of("hangs", rank=rank, how=Reason.of(HANG_CODES[stuck.how]))
    return Reason.of("hangs_in", rank=rank, phase=stuck.phase, step=stuck.step, how=Reason.of(HANG_CODES[stuck.how]))
