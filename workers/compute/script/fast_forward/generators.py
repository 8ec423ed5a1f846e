"""The global random number generators, which advance in the calls and data pipelines that a fast-forward skips."""

import ctypes
import gc
from collections.abc import Collection, Mapping
from typing import Any

import numpy as np

from workers.compute.internals.interception import get_operator_seeds
from workers.compute.script.objects import GLOBAL_RNGS
from workers.compute.script.rng import read_rngs, write_rngs

States = Mapping[str, Any]
OPERATORS = "operators"


def read_generators(skipped: Collection[str] = ()) -> dict[str, Any]:
    """Return the states of Python's and NumPy's generators, and the seeds of future random operators."""
    states = {name: state for name, state in read_rngs().items() if name not in skipped}
    return states | {OPERATORS: dict(get_operator_seeds())}


def mark_generators() -> dict[str, object]:
    """Return values that change when a global generator is used. This is much faster than `read_generators`."""
    numpy = GLOBAL_RNGS["numpy.random"]
    python = GLOBAL_RNGS["random"]
    # `get_bit_generator` needs NumPy 1.24.
    bits = next(item for item in gc.get_referents(numpy) if isinstance(item, np.random.BitGenerator))
    return {
        "numpy.random": (_read_fields(numpy), _read_fields(bits)),
        "random": (_read_fields(python), python.gauss_next),
    }


def _read_fields(item: object) -> bytes:
    """Return the memory of a native object, without its reference count."""
    return ctypes.string_at(id(item) + object.__basicsize__, type(item).__basicsize__ - object.__basicsize__)


def select_changed(before: States) -> dict[str, Any]:
    """Return the present states of the generators in `before` that have been used since."""
    return {name: state for name, state in read_generators().items() if before.get(name, state) != state}


def write_generators(states: States) -> None:
    """Set the generators that `states` has."""
    if OPERATORS in states:
        get_operator_seeds().clear()
        get_operator_seeds().update(states[OPERATORS])
    write_rngs({name: state for name, state in states.items() if name != OPERATORS}, ())
