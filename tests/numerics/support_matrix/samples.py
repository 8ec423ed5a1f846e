"""Checks that datasets and transforms yield the same samples on every rank and match plain MindSpore.

Random transforms must vary across identical samples and across epochs as much as they do without Muster.
"""

import hashlib
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
from mindspore.dataset import config

from tests.numerics.support_matrix.case_result import CaseResult
from tests.numerics.support_matrix.classification import failed, outcome, summarize_error
from workers.data.feed import Feed
from workers.program import Program

SAMPLES = 48
FEW = 12
"""Sample counts for random and for deterministic transforms."""
SEED = 1


def digest(item: Any) -> int:
    """Hash a transform's output: an array, image, string, or a tuple of these."""
    if isinstance(item, tuple | list):
        text = repr([digest(part) for part in item]).encode()
    else:
        array = np.asarray(item)
        text = f"{array.dtype}{array.shape}".encode() + array.tobytes()
    return int.from_bytes(hashlib.blake2b(text, digest_size=4).digest()) >> 1


def _digests(items: Sequence[Any]) -> tuple[Any]:
    return (np.array([digest(item) for item in items], np.int32),)


def _read_digests(program: Program, order: Sequence[Sequence[int]], epoch: int) -> list[int]:
    """Read the given batches through a new feed and return each sample's digest."""
    config.set_seed(SEED)  # a pipeline's samplers draw from it
    feed = Feed(program.dataset, program, SEED)
    digests: dict[int, int] = {}
    for ids in order:
        digests |= zip(ids, feed.fetch(np.array(ids, np.int64), epoch).arrays[0].tolist(), strict=True)
    return [digests[index] for index in sorted(digests)]


def _orders(length: int) -> tuple[list[list[int]], list[list[int]]]:
    """Return two different batchings of the same samples."""
    ids = list(range(length))
    return [ids[begin : begin + 8] for begin in range(0, length, 8)], [[index] for index in reversed(ids)]


def judge_transform(name: str, make: Callable[[], Any], given: Callable[[], tuple[Any, ...]]) -> CaseResult:
    """Test a transform on identical samples."""

    def run_reference(count: int) -> list[int]:
        operation = make()
        digests = []
        for index in range(count):
            config.set_seed(1000 + index)
            digests.append(digest(operation(*given())))
        return digests

    def program(count: int) -> Program:
        operation = make()  # a new instance, as on each rank
        return Program(None, list, [given()] * count, collate=_digests, transform=lambda item, rng: operation(*item))

    plain = outcome(lambda: run_reference(FEW))
    if isinstance(plain, Exception):
        return CaseResult(name, "cannot", summarize_error(plain))
    count = FEW if len(set(plain)) == 1 else SAMPLES
    one, other = _orders(count)
    plan = ((one, 0), (other, 0), (one, 1))
    digests = outcome(lambda: [_read_digests(program(count), order, epoch) for order, epoch in plan])
    if isinstance(digests, Exception):
        return failed(name, digests, lambda: run_reference(1))
    first, again, later = digests
    if first != again:
        return CaseResult(name, "wrong", "a sample depends on those read before it")
    if count == FEW:
        return (
            CaseResult(name, "works") if {*first, *later} == {*plain} else CaseResult(name, "wrong", "another result")
        )
    return _random(name, digest(given()[0] if len(given()) == 1 else given()), first, later, run_reference(count))


def _random(name: str, untouched: int, first: list[int], later: list[int], plain: list[int]) -> CaseResult:
    if first == later or len(set(first)) == 1:
        return CaseResult(name, "wrong", "it draws the same for all samples, or in all epochs")
    shares = [sum(item == untouched for item in digests) / SAMPLES for digests in (first + later, plain + plain)]
    distinct = len(set(first)), len(set(plain))
    if abs(shares[0] / 2 - shares[1] / 2) > 0.3 or distinct[0] * 3 < distinct[1]:
        return CaseResult(name, "wrong", f"{distinct[0]} results of {SAMPLES} samples, without Muster {distinct[1]}")
    return CaseResult(name, "works", "random")


def judge_source(name: str, make: Callable[[], Any], plain: Callable[[], Any]) -> CaseResult:
    """Test that a dataset pipeline yields each sample of `plain` once, identically on every rank."""

    def run_reference() -> list[int]:
        config.set_seed(SEED)
        rows = plain().create_tuple_iterator(num_epochs=1, output_numpy=True)
        return sorted(digest(tuple(row) if len(row) > 1 else row[0]) for row in rows)

    def twice() -> list[list[int]]:
        feed = Feed(make(), Program(None, list, ()), SEED)
        if feed.forms_batches:  # it takes no `collate`, and the cases' batches have one sample
            ids = np.arange(feed.length)[:, None]
            return [[digest(feed.fetch(one, 0).arrays[0]) for one in ids] for _ in range(2)]
        program = Program(None, list, make(), collate=_digests)
        return [_read_digests(program, order, 0) for order in _orders(Feed(program.dataset, program, SEED).length)]

    digests = outcome(twice)
    if isinstance(digests, Exception):
        return failed(name, digests, run_reference)
    first, again = digests
    if first != again:
        return CaseResult(name, "wrong", "a sample depends on those read before it")
    return CaseResult(name, "works") if sorted(first) == run_reference() else CaseResult(name, "wrong", "other samples")
