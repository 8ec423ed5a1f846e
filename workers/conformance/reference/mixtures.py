"""The documented properties of a mixture, checked on the job's order without the code that computes it."""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise

import numpy as np

from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason, abridge
from workers.common.wire.protocol import Work
from workers.conformance.reference.batches import ProgramData
from workers.conformance.reference.findings import Finding
from workers.conformance.samples import Epochs, Origin

MAX_SHARE_ERROR = 2.05
"""In samples, within one phase. The fraction allows for the rounding of weights."""


def compare_sources(work: Work, data: ProgramData, job: Epochs) -> Finding:
    """Compare the sizes of the sources and, for a stream, its order."""
    difference = next(_list_differences(work, data, job), None)
    if difference is not None:
        return Finding(Reason.of(Code.CONFORMANCE_DATA, dataset=data.name, difference=difference))
    notes = [Reason.of("conformance_sources_agree", dataset=data.name)]
    if job.windows:
        notes = [Reason.of("conformance_stream_agrees", count=sum(map(len, job.windows.values())))]
    if pipelines := [name for name, source in data.sources.items() if source is None]:
        notes.append(Reason.of("conformance_source_pipelines", dataset=data.name, names=abridge(pipelines)))
    return Finding(note=Reason.all(notes))


def _list_differences(work: Work, data: ProgramData, job: Epochs) -> Iterator[Reason]:
    for name, source in data.sources.items():
        if source is not None and len(source) != job.sizes.get(name):
            why = Reason.of("conformance_size", job=job.sizes.get(name, 0), plain=len(source))
            yield Reason.of("mixture_in_source", name=name, why=why)
    for begin, origins in job.windows.items():
        yield from _compare_shares(_list_phases(work, data, job.sizes), begin, origins)
        drawn = defaultdict(list)
        for name, epoch, row in origins:
            drawn[name].append((epoch, row))
        for name, draws in drawn.items():
            if not _is_in_epochs(draws, job.sizes[name], is_start=begin == 0, is_shuffled=work.shuffle):
                yield Reason.of("conformance_source_order", name=name, position=begin)


def _list_phases(work: Work, data: ProgramData, sizes: Mapping[str, int]) -> dict[int, Mapping[str, float]]:
    """Return the program's weights by first position. A lone token dataset has neither weights nor phases."""
    phases = getattr(data.dataset, "phases", None) or {}
    first = getattr(data.dataset, "weights", None) or sizes
    return {0: first} | {step * work.shards * work.shard_batch: phases[step] for step in sorted(phases)}


def _compare_shares(
    phases: Mapping[int, Mapping[str, float]], begin: int, origins: Sequence[Origin]
) -> Iterator[Reason]:
    """Yield a difference for each source whose count, in any prefix of a phase's positions, is far from its share."""
    for first, following in pairwise([*phases, max(*phases, begin) + len(origins)]):
        names = np.array([name for name, _, _ in origins[max(0, first - begin) : max(0, following - begin)]])
        total = sum(map(float, phases[first].values()))
        for name in sorted({*phases[first], *names.tolist()} if len(names) else ()):
            share = float(phases[first].get(name, 0)) / total
            counts = np.cumsum(names == name)
            errors = np.abs(counts - share * np.arange(1, len(names) + 1))
            worst = int(errors.argmax())
            if errors[worst] > (MAX_SHARE_ERROR if share else 0):
                figures = {"job": int(counts[worst]), "plain": f"{share * (worst + 1):.1f}", "count": worst + 1}
                yield Reason.of("conformance_source_share", name=name, position=max(first, begin), **figures)


def _is_in_epochs(draws: Sequence[tuple[int, int]], size: int, *, is_start: bool, is_shuffled: bool) -> bool:
    """Return whether a source's consecutive (epoch, row) pairs use each row once before they use any again."""
    epochs = [epoch for epoch, _ in draws]
    counts = Counter(epochs)
    complete = range(0 if is_start else epochs[0] + 1, epochs[-1])
    are_distinct = len(set(draws)) == len(draws) and all(0 <= row < size for _, row in draws)
    are_exhausted = epochs == sorted(epochs) and all(counts[epoch] == size for epoch in complete)
    is_sequential = all(row == (before + 1) % size for (_, before), (_, row) in pairwise(draws))
    return are_distinct and are_exhausted and (is_shuffled or is_sequential)
