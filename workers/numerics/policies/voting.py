"""Attribution of a wrong result to a rank, by majority vote over repeated computations.

A trace lists the digests of what a rank received and produced, in order. A fault spreads to all ranks of a
model-parallel replica, but only on the faulty rank is the first wrong entry one that the rank produced.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

Trace = tuple[int, ...]
"""The lowest bit of an entry is set if the rank received the value. A short trace has only the last entries."""
REPEATS = 8
MIN_RECURRENCES = 6
"""A fault is permanent if it recurs in this many of the repeats, while all other ranks always agree."""


@dataclass(frozen=True, slots=True)
class RecomputeResult:
    """One rank's computations of the same work."""

    group: int
    """Equal for the ranks that must get equal results."""
    repeats: tuple[Trace, ...]
    disputed: tuple[Trace, ...] = ()
    """The results that caused the vote."""


@dataclass(frozen=True, slots=True)
class FaultAttribution:
    """The outcome of a vote. Without `ranks`, it is undecided."""

    ranks: tuple[int, ...] = ()
    is_permanent: bool = False
    is_random: bool = False
    """Whether no rank of some group can repeat its own result."""
    has_other_samples: bool = False
    """Whether the ranks load other samples than the majority, which suggests an outdated copy of the data."""


def attribute_fault(results: Sequence[RecomputeResult]) -> FaultAttribution:
    """Return the ranks at which wrong results originate. `results` is in rank order."""
    recurrences: dict[int, int] = {}
    for group in {each.group for each in results}:
        members = {rank: each for rank, each in enumerate(results) if each.group == group}
        votes = Counter(each.repeats[0] for each in members.values() if len(set(each.repeats)) == 1).most_common(2)
        if not votes:
            return FaultAttribution(is_random=True)
        (correct, count), *others = votes
        if 2 * count < len(members) or any(other == count for _, other in others):
            return FaultAttribution()
        for rank, each in members.items():
            if _count_faults(each.repeats + each.disputed, correct):
                recurrences[rank] = _count_faults(each.repeats, correct)
    is_permanent = len(recurrences) == 1 and max(recurrences.values()) >= MIN_RECURRENCES
    return FaultAttribution(tuple(sorted(recurrences)), is_permanent)


def find_steady_minority(results: Sequence[RecomputeResult]) -> tuple[int, ...]:
    """Return the outvoted ranks, if every rank repeats its own result. Several ranks may have the same cause."""
    is_steady = all(len(set(each.repeats)) == 1 for each in results)
    return attribute_fault(results).ranks if is_steady else ()


def _count_faults(traces: Iterable[Trace], correct: Trace) -> int:
    """Count the traces whose first wrong entry is an output."""
    faults = 0
    for trace in traces:
        pairs = zip(trace, correct[-len(trace) :], strict=False)
        first_wrong = next((found for found, wanted in pairs if found != wanted), None)
        if first_wrong is not None and not first_wrong & 1:  # the rank has computed it, rather than received it
            faults += 1
    return faults
