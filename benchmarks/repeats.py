"""Repeated runs that alternate between the compared systems, so that a drift in machine speed affects all alike."""

from collections.abc import Callable, Mapping
from typing import TypeVar

Key = TypeVar("Key")
Result = TypeVar("Result")


def alternate(runs: Mapping[Key, Callable[[], Result]], rounds: int) -> dict[Key, list[Result]]:
    """Call each run once per round, in reverse order in every other round. Return the results by key."""
    results = {key: list[Result]() for key in runs}
    for number in range(rounds):
        for key in reversed(results) if number % 2 else results:
            results[key].append(runs[key]())
    return results
