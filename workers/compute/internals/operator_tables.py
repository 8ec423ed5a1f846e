"""A faster import of MindSpore on CPUs, which leaves out Ascend's operator tables."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from types import ModuleType

AICPU_OPERATORS = "mindspore.ops._op_impl.aicpu"
"""Its modules register the signatures of Ascend's AI CPU kernels, which only the Ascend backend looks up."""


@contextmanager
def omitting_aicpu_operators() -> Iterator[None]:
    """Keep MindSpore's import from registering AICPU_OPERATORS, in a process that will not use an NPU."""
    if AICPU_OPERATORS in sys.modules:
        yield
        return
    sys.modules[AICPU_OPERATORS] = ModuleType(AICPU_OPERATORS)
    try:
        yield
    finally:
        del sys.modules[AICPU_OPERATORS]
