"""Detection of stateful random number generators in code that is not compiled."""

import random
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import TypeVar

import numpy as np

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.compute.internals.runtime import refusing_random
from workers.compute.rng.graph_checks import STATEFUL

Result = TypeVar("Result")


def read_generators() -> tuple[object, ...]:
    """Return the states of the global generators of Python and NumPy."""
    _, key, *position = np.random.get_state()
    return random.getstate(), np.asarray(key).tobytes(), position


def find_draws(run: Callable[[], Result]) -> tuple[Result, bool]:
    """Return a repeatable function's result, and whether it draws from the global generators in every call.

    The first call may import a library that seeds a generator of its own from them.
    """
    for _ in range(2):
        before = read_generators()
        result = run()
        if read_generators() == before:
            return result, False
    return result, True


def refusing_random_operators(what: str) -> AbstractContextManager[None]:
    """Raise ProgramError if the enclosed code runs a stateful random operator of MindSpore."""

    def refuse(name: str) -> None:
        raise ProgramError(Reason.of("refused_random", what=what, found=name))

    return refusing_random(STATEFUL, refuse)
