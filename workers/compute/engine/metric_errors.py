"""Classification of a metric's error at startup: a mistake, or possibly an effect of few samples and untrained weights.

The number of arguments and the structure of the outputs are the same in every evaluation. They have caused an error if
the metric gets past it with the same values in another structure.
"""

import re
import traceback
from collections.abc import Iterator
from typing import Any

import numpy as np

from workers.data.evaluation_outputs import BatchOutputs

MISTAKES = AttributeError, ImportError, NameError, TypeError
WRONG_KIND = re.compile(r"a mix of .*continuous|continuous\S* (format )?is not supported|^only integers, slices")
"""scikit-learn's errors for scores in place of classes, and NumPy's for an array in place of a dict."""
MAX_MISSING = 4
"""The most arguments or outputs that are added."""


def is_mistake(metric: Any, error: BaseException) -> bool:
    """Return whether more samples or trained weights are not expected to remove this kind of error."""
    if type(metric).__module__.startswith("mindspore."):  # they validate each batch's shapes, and index its inputs
        return isinstance(error, (*MISTAKES, ValueError, IndexError))
    is_wrong_kind = bool(WRONG_KIND.search(str(error)))
    return is_wrong_kind or (isinstance(error, MISTAKES) and not isinstance(error, UnboundLocalError))


def is_shape_mismatch(error: BaseException, batch: BatchOutputs, rows: int) -> bool:
    """Return whether NumPy could not broadcast `rows` rows of the outputs with their labels."""
    if not isinstance(batch.outputs, np.ndarray) or "could not be broadcast" not in str(error):
        return False
    shapes = [str((rows, *array.shape[1:])).replace(" ", "") for array in (batch.outputs, batch.labels)]
    return sorted(str(error).split()[-2:]) == sorted(shapes)


def vary_structure(outputs: Any, error: BaseException) -> Iterator[Any]:
    """Yield the outputs with the key that `error` misses, or as tuples of other lengths with the same last item."""
    if isinstance(outputs, dict) and outputs and isinstance(error, KeyError):
        yield dict.fromkeys(error.args[:1], [*outputs.values()][-1]) | outputs
    elif isinstance(outputs, tuple) and "too many values to unpack" in str(error):
        yield from (outputs[:count] + outputs[-1:] for count in range(len(outputs) - 1))
    elif isinstance(outputs, tuple) and re.search("tuple index|not enough values to unpack", str(error)):
        yield from (outputs + outputs[-1:] * count for count in range(1, MAX_MISSING + 1))


def gets_past(error: BaseException, other: BaseException | None) -> bool:
    """Return whether a run that has ended with `other` got past the line that has raised `error`."""
    if other is None:
        return True
    first, second = ([*traceback.walk_tb(each.__traceback__)] for each in (error, other))
    for (frame, line), (other_frame, other_line) in zip(first, second, strict=False):
        if frame.f_code is not other_frame.f_code:
            return False
        if line != other_line:
            return other_line > line
    return len(second) >= len(first) and type(other) is not type(error)
