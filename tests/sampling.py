"""Seeded sampling of test cases: `pytest --sample` runs N of the cases marked `@pytest.mark.sample(N)`.

The cases of one test function share a sample, as do all cases with the same `group="name"`. A case without the
marker always runs, so `pytest.param(..., marks=pytest.mark.sample(1))` samples only some cases of a function.
"""

import hashlib
import os
import subprocess
from collections import Counter, defaultdict
from datetime import UTC, datetime
from functools import cache
from pathlib import Path

import pytest

SEED_VARIABLE = "TEST_SEED"
ROOT = Path(__file__).parents[1]


def find_seed(root: Path) -> int:
    """Return the seed in the environment, or one derived from the commit, or, without Git, from the date."""
    if given := os.environ.get(SEED_VARIABLE):
        if not given.isdecimal():
            raise pytest.UsageError(f"{SEED_VARIABLE} is {given!r}; set it to a non-negative integer, or unset it")
        return int(given)
    try:
        commit = subprocess.run(["git", "rev-parse", "HEAD"], cwd=root, capture_output=True, text=True, check=True)
    except (OSError, subprocess.CalledProcessError):
        return int(datetime.now(UTC).strftime("%Y%m%d"))
    return int(commit.stdout[:7], 16)


@cache
def session_seed() -> int:
    """Return the seed of this test session, for property tests too. Workers and subprocesses inherit it."""
    seed = find_seed(ROOT)
    os.environ[SEED_VARIABLE] = str(seed)
    return seed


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


def shuffle_cases(items: list[pytest.Item], seed: int) -> list[pytest.Item]:
    """Return the cases in a seeded order in which functions take turns, so that one with many cases hides no other."""

    def draw(name: str) -> bytes:
        return hashlib.sha256(f"{seed} {name}".encode()).digest()

    turns = Counter()
    keys = {}
    for item in sorted(items, key=lambda item: draw(item.nodeid)):
        function = item.nodeid.partition("[")[0]
        keys[item.nodeid] = turns[function], draw(function)
        turns[function] += 1
    return sorted(items, key=lambda item: keys[item.nodeid])


def find_omitted(items: list[pytest.Item], seed: int) -> list[pytest.Item]:
    """Return the cases that the samples of this seed leave out."""
    cases = defaultdict(list)
    sizes = {}
    for item in items:
        if marker := read_marker(item):
            group, size = marker
            if sizes.setdefault(group, size) != size:
                raise pytest.UsageError(f"{item.nodeid}: the sample {group} has sizes {sizes[group]} and {size}")
            cases[group].append(item)

    return [item for group, members in cases.items() for item in shuffle_cases(members, seed)[sizes[group] :]]
