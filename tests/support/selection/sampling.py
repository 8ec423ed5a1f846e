"""Seeded sampling of test cases: `pytest --sample` runs N of the cases marked `@pytest.mark.sample(N)`.

The cases of one test function share a sample, as do all cases with the same `group="name"`. A case without the
marker always runs, so `pytest.param(..., marks=pytest.mark.sample(1))` samples only some cases of a function.
Cases that the change touches are more likely. Cases that have failed run in addition to the sample.
"""

import hashlib
import inspect
import math
import os
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable
from datetime import UTC, datetime
from functools import cache
from pathlib import Path

import pytest

from tests.support.selection.changes import find_base, run_git
from tests.support.selection.failed_cases import list_failed_seeds, read_failed_cases

SEED_VARIABLE = "TEST_SEED"
ROOT = Path(__file__).parents[3]
TOUCHED_WEIGHT = 8
"""How much likelier a case is drawn if the change touches it. The others must still have their turn."""


def find_seed(root: Path) -> int:
    """Return the seed in the environment, or one derived from a commit, or, without Git, from the date.

    The commit is the change's base if that is known, so that a further commit cannot draw a failure away.
    """
    if given := os.environ.get(SEED_VARIABLE):
        if not given.isdecimal():
            raise pytest.UsageError(f"{SEED_VARIABLE} is {given!r}; set it to a non-negative integer, or unset it")
        return int(given)
    commit = find_base(root) or run_git(root, "rev-parse", "HEAD")
    return int(commit[:7], 16) if commit else int(datetime.now(UTC).strftime("%Y%m%d"))


@cache
def session_seed() -> int:
    """Return the seed of this test session, for property tests too. Workers and subprocesses inherit it."""
    seed = find_seed(ROOT)
    os.environ[SEED_VARIABLE] = str(seed)
    return seed


def draw_seeds(seeds: Iterable[int] | None = None) -> Callable:
    """Run a test with each `seed` of these, by default the session's, and with each seed that has failed."""

    def parametrize(function: Callable) -> Callable:
        name = f"{Path(inspect.getfile(function)).relative_to(ROOT)}::{function.__name__}"
        drawn = {session_seed()} if seeds is None else set(seeds)
        failed = list_failed_seeds(name, read_failed_cases())
        return pytest.mark.parametrize("seed", sorted(drawn | failed), ids="seed={}".format)(function)

    return parametrize


def read_marker(item: pytest.Item) -> tuple[str, int] | None:
    """Return the name and size of the sample that a case belongs to, or None if the case always runs."""
    marker = item.get_closest_marker("sample")
    if marker is None:
        return None
    size = marker.args[0] if len(marker.args) == 1 else None
    if not isinstance(size, int) or size < 1 or set(marker.kwargs) - {"group"}:
        raise pytest.UsageError(f'{item.nodeid}: write sample(N) or sample(N, group="name"), with N of at least 1')
    return marker.kwargs.get("group", item.nodeid.partition("[")[0]), size


def runs_always(item: pytest.Item) -> bool:
    """Return whether a case's function is part of every CI run, whatever the seed."""
    sample = item.get_closest_marker("sample")
    shares_a_sample = sample is not None and "group" in sample.kwargs
    is_outside_ci = any(map(item.get_closest_marker, ("endurance", "arm")))
    return not (shares_a_sample or is_outside_ci)


def shuffle_cases(items: list[pytest.Item], seed: int, touched: Collection[str]) -> list[pytest.Item]:
    """Return the cases in a seeded order in which functions take turns, so that one with many cases hides no other."""

    def draw(name: str, is_touched: bool) -> float:
        """Return an exponentially distributed key. Sorting by it samples in proportion to the weights."""
        number = int.from_bytes(hashlib.sha256(f"{seed} {name}".encode()).digest()[:6])
        return -math.log((number + 1) / 2**48) / (TOUCHED_WEIGHT if is_touched else 1)

    touched_functions = {item.nodeid.partition("[")[0] for item in items if item.nodeid in touched}
    turns = Counter()
    keys = {}
    for item in sorted(items, key=lambda item: draw(item.nodeid, item.nodeid in touched)):
        function = item.nodeid.partition("[")[0]
        keys[item.nodeid] = turns[function], draw(function, function in touched_functions)
        turns[function] += 1
    return sorted(items, key=lambda item: keys[item.nodeid])


def find_omitted(
    items: list[pytest.Item], seed: int, touched: Collection[str] = (), failed: Collection[str] = ()
) -> list[pytest.Item]:
    """Return the cases that the samples of this seed leave out. Those that have `failed` take no place in a sample."""
    cases = defaultdict(list)
    sizes = {}
    for item in items:
        if marker := read_marker(item):
            group, size = marker
            if sizes.setdefault(group, size) != size:
                raise pytest.UsageError(f"{item.nodeid}: the sample {group} has sizes {sizes[group]} and {size}")
            if item.nodeid not in failed:
                cases[group].append(item)

    return [item for group, members in cases.items() for item in shuffle_cases(members, seed, touched)[sizes[group] :]]
