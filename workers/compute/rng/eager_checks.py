"""Detection of stateful random number generators in code that is not compiled."""

import random
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

import mindspore as ms
import numpy as np
from mindspore.ops import primitive

from workers.compute.rng.graph_checks import STATEFUL
from workers.errors import ProgramError
from workers.messages.reason import Reason


def read_generators() -> tuple[object, ...]:
    """Return the states of the global generators of Python and NumPy."""
    _, key, *position = np.random.get_state()
    return random.getstate(), np.asarray(key).tobytes(), position


@contextmanager
def refusing_random_operators(what: str) -> Iterator[None]:
    """Raise ProgramError if the enclosed code runs a stateful random operator of MindSpore."""
    run = primitive._run_op

    def refuse(name: str) -> None:
        raise ProgramError(Reason.of("refused_random", what=what, found=name))

    def run_checked(operator: Any, name: str, arguments: Any) -> Any:
        if name in STATEFUL:
            refuse(name)
        return run(operator, name, arguments)

    # Operators with a C++ entry point bypass `_run_op`, but take their seed from a Generator.
    with (
        patch.object(primitive, "_run_op", run_checked),
        patch.object(ms.Generator, "_step", lambda *_: refuse("Generator")),
    ):
        yield
