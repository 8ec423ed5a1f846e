"""Pure comparisons of a job's epochs with plain iteration, by what random augmentation, sampling and splits keep.

The job and MindSpore draw other random numbers, so their rows may differ. The pipeline is therefore iterated with
several seeds, and a job differs only if each of its epochs lies far outside the range of those runs.

A rare event is as likely in each of R plain runs as in the job, so k of them all fall into the job with probability (R
+ 1)⁻ᵏ. The threshold keeps that near 10⁻⁷, and grows with what the plain runs show among themselves. Where the job's
choice is not one of MindSpore's, the test is left out.
"""

import math
from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Sequence
from itertools import combinations
from operator import itemgetter

from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason
from workers.conformance.samples import Row

Epoch = Sequence[Row]
Run = Sequence[Epoch]
"""Consecutive epochs of one iterator."""
Counts = Counter[Hashable]
EVIDENCE = 16
"""The negative logarithm of the accepted probability that a correct job fails one comparison."""
SPREAD_FACTOR = 4
STANDARD_DEVIATIONS = 7
MIN_VARYING_ROWS = 24
MAX_COLUMNS = 8


def compare_variation(job: Run, runs: Sequence[Run]) -> Reason | None:
    """Return a difference if the job repeats its first epoch's rows, and MindSpore draws new ones."""
    first = set(job[0])
    if any(row not in first for epoch in job[1:] for row in epoch):
        return None
    counts = [_count_new_rows(run[1], set(run[0])) for run in runs[: len(job) - 1]]
    if sum(counts) < MIN_VARYING_ROWS:
        return None
    return Reason.of("conformance_fixed_epochs", epochs=len(job), count=max(counts), total=len(runs[0][1]))


def compare_values(job: Run, runs: Sequence[Run], columns: Sequence[int]) -> Reason | None:
    """Return a difference if one of the columns has values in the job that MindSpore never yields."""
    for column in columns[:MAX_COLUMNS]:
        seen = _count_runs(runs, itemgetter(column))
        count = min(len({row[column] for row in epoch} - seen.keys()) for epoch in job)
        usual = max(sum(seen[value] == 1 for value in {row[column] for row in run[0]}) for run in runs)
        if _is_excessive(count, usual, len(runs)):
            return Reason.of("conformance_other_values", column=column + 1, count=count)
    return None


def compare_pairing(job: Run, runs: Sequence[Run]) -> Reason | None:
    """Return a difference if the job combines values of two columns that MindSpore yields, but never together."""
    values = [_count_runs(runs, itemgetter(column)) for column in range(min(len(job[0][0]), MAX_COLUMNS))]
    for left, right in combinations(range(len(values)), 2):
        counts = _count_runs(runs, itemgetter(left, right)), values[left], values[right]
        count = min(_count_new_pairs(map(itemgetter(left, right), epoch), *counts, own=0) for epoch in job)
        usual = max(_count_new_pairs(map(itemgetter(left, right), run[0]), *counts, own=1) for run in runs)
        if _is_excessive(count, usual, len(runs)):
            return Reason.of("conformance_pairing", first=left + 1, second=right + 1, count=count, total=len(job[0]))
    return None


def compare_frequencies(job: Run, runs: Sequence[Run], columns: Sequence[int]) -> Reason | None:
    """Return a difference if a value, such as a label, is much more or less frequent in the job."""
    dropped = max(0, len(runs[0][0]) - len(job[0]))
    for column in columns[:MAX_COLUMNS]:
        own = [Counter(row[column] for row in epoch) for epoch in job]
        plain = [Counter(row[column] for row in run[0]) for run in runs]
        for value in {value for counts in (own[0], plain[0]) for value, _ in counts.most_common(16)}:
            found = [counts[value] for counts in own]
            usual = [counts[value] for counts in plain]
            gap = max(min(found) - max(usual), min(usual) - dropped - max(found))
            margin = STANDARD_DEVIATIONS * math.sqrt(max(*found, *usual)) + SPREAD_FACTOR * (max(usual) - min(usual))
            if gap > margin:
                return Reason.of("conformance_frequency", column=column + 1, job=found[0], plain=usual[0])
    return None


def count_shared_rows(training: Run, evaluation: Epoch) -> int:
    """Return the number of distinct evaluation samples that are also trained on."""
    return len(set(evaluation).intersection(row for epoch in training for row in epoch))


def compare_overlap(job: Run, held_out: Epoch, runs: Sequence[tuple[Run, Run]]) -> Reason | None:
    """Return a difference if the job's first epoch has evaluation samples that MindSpore keeps apart."""
    count = count_shared_rows(job[:1], held_out)
    usual = max(count_shared_rows(training[:1], evaluation[0]) for training, evaluation in runs)
    if not _is_excessive(count, usual, len(runs)):
        return None
    return Reason.of(Code.CONFORMANCE_LEAK, count=count, total=len(set(held_out)), plain=usual)


def _count_new_rows(epoch: Epoch, known: set[Row]) -> int:
    return sum(row not in known for row in epoch)


def _count_new_pairs(pairs: Iterable[tuple[int, int]], both: Counts, left: Counts, right: Counts, *, own: int) -> int:
    """Count the pairs that no other run has, although it has each value. `own` is 1 if the counts include them."""
    return sum(both[x, y] == own and left[x] > own and right[y] > own for x, y in pairs)


def _count_runs(runs: Sequence[Run], key: Callable[[Row], Hashable]) -> Counts:
    """Return the number of runs in which each key occurs."""
    return Counter(value for run in runs for value in {key(row) for epoch in run for row in epoch})


def _is_excessive(count: int, usual: int, runs: int) -> bool:
    """Return whether the job has too many rare events. By chance, k of them all occur in it with (runs + 1) ** -k."""
    return count >= EVIDENCE / math.log(runs + 1) + SPREAD_FACTOR * usual
