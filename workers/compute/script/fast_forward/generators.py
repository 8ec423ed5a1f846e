"""The global random number generators, which advance in the calls and data pipelines that a fast-forward skips."""

from collections.abc import Collection, Mapping
from typing import Any

from workers.compute.internals.interception import get_operator_seeds
from workers.compute.script.rng import read_rngs, write_rngs

States = Mapping[str, Any]
OPERATORS = "operators"


def read_generators(skipped: Collection[str] = ()) -> dict[str, Any]:
    """Return the states of Python's and NumPy's generators, and the seeds of future random operators."""
    states = {name: state for name, state in read_rngs().items() if name not in skipped}
    return states | {OPERATORS: dict(get_operator_seeds())}


def select_changed(before: States) -> dict[str, Any]:
    """Return the present states of the generators in `before` that have been used since."""
    return {name: state for name, state in read_generators().items() if before.get(name, state) != state}


def write_generators(states: States) -> None:
    """Set the generators that `states` has."""
    if OPERATORS in states:
        get_operator_seeds().clear()
        get_operator_seeds().update(states[OPERATORS])
    write_rngs({name: state for name, state in states.items() if name != OPERATORS}, ())
