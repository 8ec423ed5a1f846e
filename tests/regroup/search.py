"""A generic explicit-state model checker, which visits every reachable state."""

import argparse
import sys
import time
from collections.abc import Callable, Iterable, Mapping
from typing import TypeVar

World = TypeVar("World")
Steps = Mapping[World, tuple[World, str] | None]
"""The predecessor and event by which each state was first reached."""


class Wrong(AssertionError):
    """An invariant violation."""


def search(
    first: World, following: Callable[[World], Iterable[tuple[str, World]]], is_over: Callable[[World], bool]
) -> int:
    """Visit every state and return their count. Raises Wrong with a trace if a state violates an invariant.

    `following` generates successor states with their events. Events that start with '!' are optional.
    """
    before: dict[World, tuple[World, str] | None] = {first: None}
    edges: dict[World, list[World]] = {}
    todo = [first]
    while todo:
        world = todo.pop()
        if is_over(world):
            continue
        try:
            found = list(following(world))
        except AssertionError as error:
            raise Wrong(f"{error}; the way there: {way(before, world)}") from error
        edges[world] = [after for what, after in found if not what.startswith("!") and after != world]
        if not edges[world]:
            raise Wrong(f"deadlock; the way there: {way(before, world)}; {world}")
        for what, after in found:
            if after not in before:
                before[after] = (world, what)
                todo.append(after)
    check_ends(before, edges, is_over)
    return len(before)


def check_ends(before: Steps[World], edges: Mapping[World, list[World]], is_over: Callable[[World], bool]) -> None:
    """Check that the protocol terminates from every state without further environment events."""
    back: dict[World, list[World]] = {}
    for world, afters in edges.items():
        for after in afters:
            back.setdefault(after, []).append(world)
    good = {world for world in before if is_over(world)}
    todo = list(good)
    while todo:
        for world in back.get(todo.pop(), ()):
            if world not in good:
                good.add(world)
                todo.append(world)
    stuck = [world for world in before if world not in good]
    if stuck:
        raise Wrong(f"{len(stuck)} states from which no end is reached; {way(before, stuck[0])}; {stuck[0]}")


def way(before: Steps[World], world: World) -> list[str]:
    """Return the events from the initial state to the given one."""
    in_flight: list[str] = []
    while (step := before[world]) is not None:
        world, what = step
        in_flight.append(what)
    return in_flight[::-1]


def run(question: str | None, explore: Callable[..., int], **most: int) -> int:
    """Explore a model from the command line. `most` holds its options and their defaults."""
    parser = argparse.ArgumentParser(description=question)
    for name, value in most.items():
        parser.add_argument(f"--{name}", type=int, default=value)
    chosen = parser.parse_args()
    began = time.monotonic()
    count = explore(**vars(chosen))
    sys.stdout.write(f"{count} states, all as they must be, {time.monotonic() - began:.0f} s\n")
    return 0
