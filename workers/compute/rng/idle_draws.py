"""Recognition of uniform draws that cannot change a result, as in LayerDrop with a rate of 0.

Such a draw is only compared with a number outside its range. A stand-in for the drawn number supports nothing else.
"""

import random
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from numbers import Real
from typing import Any
from unittest.mock import patch

import numpy as np

FUNCTIONS = (
    *((random, name) for name in ("random", "uniform")),
    *((np.random, name) for name in ("random", "rand", "random_sample", "uniform")),
)


class UnitDraw:
    """Stands for any number between 0 and 1. A use whose result would depend on the number raises TypeError."""

    def __lt__(self, threshold: Any) -> bool:
        if not isinstance(threshold, Real) or 0 < float(threshold) < 1:
            raise TypeError("the comparison depends on the drawn number")
        return float(threshold) >= 1

    def __gt__(self, threshold: Any) -> bool:
        return not self < threshold

    __le__ = __lt__
    __ge__ = __gt__


@contextmanager
def replacing_unit_draws() -> Iterator[list[UnitDraw]]:
    """Return a UnitDraw for each scalar that the global generators draw from [0, 1), and yield the list of these."""
    drawn: list[UnitDraw] = []

    def wrap(name: str, function: Callable[..., Any]) -> Callable[..., Any]:
        def draw(*args: Any, **kwargs: Any) -> Any:
            has_unit_range = not args or (name == "uniform" and args == (0, 1))
            if kwargs or not has_unit_range:
                return function(*args, **kwargs)
            drawn.append(UnitDraw())
            return drawn[-1]

        return draw

    with ExitStack() as stack:
        for module, name in FUNCTIONS:
            stack.enter_context(patch.object(module, name, wrap(name, getattr(module, name))))
        yield drawn
