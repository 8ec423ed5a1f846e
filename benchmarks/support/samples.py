"""Checks that datasets and transforms yield the same samples on every rank and match plain MindSpore.

Random transforms must vary across identical samples and across epochs as much as they do without Muster.
"""

import hashlib
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
from mindspore.dataset import config

from benchmarks.support.verdict import Verdict
from benchmarks.support.verdicts import failed, first_words, outcome
from workers.data.feed import Feed
from workers.program import Program

SAMPLES, FEW = 48, 12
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


def _fetched(program: Program, order: Sequence[Sequence[int]], epoch: int) -> list[int]:
    """Read the given batches through a new feed and return each sample's digest."""
    feed = Feed(program.dataset, program, SEED)
    found: dict[int, int] = {}
    for ids in order:
        found |= zip(ids, feed.fetch(np.array(ids, np.int64), epoch).arrays[0].tolist(), strict=True)
    return [found[index] for index in sorted(found)]


def _orders(length: int) -> tuple[list[list[int]], list[list[int]]]:
    """Return two different batchings of the same samples."""
    ids = list(range(length))
    return [ids[begin : begin + 8] for begin in range(0, length, 8)], [[index] for index in reversed(ids)]


def judge_transform(name: str, make: Callable[[], Any], given: Callable[[], tuple[Any, ...]]) -> Verdict:
    """Test a transform on identical samples."""

    def plainly(count: int) -> list[int]:
        operation, found = make(), []
        for index in range(count):
            config.set_seed(1000 + index)
            found.append(digest(operation(*given())))
        return found

    def program(count: int) -> Program:
        operation = make()  # a new instance, as on each rank
        return Program(None, list, [given()] * count, collate=_digests, transform=lambda item, rng: operation(*item))

    plain = outcome(lambda: plainly(FEW))
    if isinstance(plain, Exception):
        return Verdict(name, "cannot", first_words(plain))
    count = FEW if len(set(plain)) == 1 else SAMPLES
    one, other = _orders(count)
    plan = ((one, 0), (other, 0), (one, 1))
    found = outcome(lambda: [_fetched(program(count), order, epoch) for order, epoch in plan])
    if isinstance(found, Exception):
        return failed(name, found, lambda: plainly(1))
    first, again, later = found
    if first != again:
        return Verdict(name, "wrong", "a sample depends on those read before it")
    if count == FEW:
        return Verdict(name, "works") if {*first, *later} == {*plain} else Verdict(name, "wrong", "another result")
    return _random(name, digest(given()[0] if len(given()) == 1 else given()), first, later, plainly(count))


def _random(name: str, untouched: int, first: list[int], later: list[int], plain: list[int]) -> Verdict:
    if first == later or len(set(first)) == 1:
        return Verdict(name, "wrong", "it draws the same for all samples, or in all epochs")
    shares = [sum(item == untouched for item in found) / SAMPLES for found in (first + later, plain + plain)]
    kinds = len(set(first)), len(set(plain))
    if abs(shares[0] / 2 - shares[1] / 2) > 0.3 or kinds[0] * 3 < kinds[1]:
        return Verdict(name, "wrong", f"{kinds[0]} results of {SAMPLES} samples, without Muster {kinds[1]}")
    return Verdict(name, "works", "random")


def judge_source(name: str, make: Callable[[], Any], plain: Callable[[], Any]) -> Verdict:
    """Test that a dataset pipeline yields each sample of `plain` once, identically on every rank."""

    def plainly() -> list[int]:
        rows = plain().create_tuple_iterator(num_epochs=1, output_numpy=True)
        return sorted(digest(tuple(row) if len(row) > 1 else row[0]) for row in rows)

    def twice() -> list[list[int]]:
        program = Program(None, list, make(), collate=_digests)
        return [_fetched(program, order, 0) for order in _orders(Feed(program.dataset, program, SEED).length)]

    found = outcome(twice)
    if isinstance(found, Exception):
        return failed(name, found, plainly)
    first, again = found
    if first != again:
        return Verdict(name, "wrong", "a sample depends on those read before it")
    return Verdict(name, "works") if sorted(first) == plainly() else Verdict(name, "wrong", "other samples")
