"""Which ranks hang, and which only wait for something that all of them wait for?

Pure: the hosts' evidence in, the hanging ranks out. A rank is given up for what its own host sees of it. If the host
itself is silent, the rank is given up only when its peers wait for it. This module must not know processes.
"""

from collections.abc import Container, Iterable, Sequence

from service.control.state.job import Generation
from service.control.state.observation import Reporting, Seen, Starting
from workers.messages.reason import NOTHING, Reason
from workers.wire.reports import Stuck

WORDS = {
    "stopped": "is stopped by a signal",
    "idle": "uses no CPU time",
    "busy": "finishes no part of its step",
    "silent": "is waited for by its peers, and its host cannot be reached",
}


def hanging(generation: Generation, members: Iterable[int], seen: Seen, holders: Container[int]) -> dict[int, Stuck]:
    """Return, by host, what is wrong with the members that hang. `holders`: hosts whose ranks hold the state.

    - A rank counts as hung only while a peer waits for it, and not if most ranks stand still: all may wait for the same
      slow disk.
    - A rank stopped by a signal counts as hung even if no peer waits for it.
    - A certain finding counts even if most ranks stand still.
    - The ranks that hold the state are never all given up together; a single one only if the finding is certain.
    """
    members = tuple(members)
    blamed = _blamed(generation, members, seen)
    holding = [number for number in members if number in holders]
    if not set(holding) <= blamed.keys():
        return blamed
    is_alone = len(holding) == 1
    return {number: stuck for number, stuck in blamed.items()
            if number not in holding or (is_alone and stuck.is_certain)}  # fmt: skip


def _blamed(generation: Generation, members: Sequence[int], seen: Seen) -> dict[int, Stuck]:
    found, waits, silent = _evidence(generation, members, seen)
    # A host's silence counts only if all other members wait: otherwise they may wait for one that still works.
    if waits and len(waits) + len(silent) == len(members):
        return {number: Stuck("silent", waits[0].phase, waits[0].step, waits[0].seconds) for number in silent}
    are_few = 2 * len(found) <= len(members)
    has_witness = bool(waits) or len(members) == 1  # a single rank has no peer that could wait for it
    return {number: stuck for number, stuck in found.items()
            if stuck.how == "stopped" or (has_witness and (are_few or stuck.is_certain))}  # fmt: skip


def standstill(generation: Generation, seen: Seen) -> Reason:
    """Return what most members stand still in, though none can be blamed; empty when they get on."""
    found, _, _ = _evidence(generation, generation.hosts, seen)
    if 2 * len(found) <= len(generation.hosts):
        return NOTHING
    first = next(iter(found.values()))
    if first.how == "stopped":
        return Reason.of("standstill_stopped", why=in_words(generation.hosts.index(next(iter(found))), first))
    return Reason.of("standstill", phase=first.phase, step=first.step)


def _evidence(
    generation: Generation, members: Iterable[int], seen: Seen
) -> tuple[dict[int, Stuck], list[Stuck], list[int]]:
    """Return the members that stand still, the evidence of those that wait for peers, and those with silent hosts."""
    found: dict[int, Stuck] = {}
    waits: list[Stuck] = []
    silent = []
    for number in members:
        sight = seen.host(number)
        if isinstance(sight, Starting) and sight.is_silent:  # it has never answered this controller
            silent.append(number)
        if not isinstance(sight, Reporting) or sight.report.exit is not None:
            continue
        stuck = sight.report.stuck
        if sight.is_silent:  # its last report is old; if it waited for peers then, they do not wait for it
            silent += [number] if stuck is None or stuck.how != "waiting" else []
        elif stuck is None or (stuck.how != "stopped" and sight.report.rank.generation != generation.number):
            continue  # it gets on, or has not entered this generation yet, and the evidence is of the one before
        elif stuck.how == "waiting":
            waits.append(stuck)
        else:
            found[number] = stuck
    return found, waits, silent


def in_words(rank: int, stuck: Stuck) -> Reason:
    """Return what is wrong with a rank. The same trouble at the same place gives the same words: texts are compared."""
    if stuck.how in ("stopped", "silent"):
        return Reason.of("hangs", rank=rank, how=WORDS[stuck.how])
    return Reason.of("hangs_in", rank=rank, phase=stuck.phase, step=stuck.step, how=WORDS[stuck.how])
