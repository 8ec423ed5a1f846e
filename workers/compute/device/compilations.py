"""Progress reports for graph compilations, in every execution mode.

MindSpore has no compilation callback, so this wraps the entry points of its compiler, which only cache misses reach.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import count
from typing import Any

from mindspore import _c_expression

from workers.common.wire.progress import STARTUP

COMPILERS = "GraphExecutor_", "JitExecutor_"
"""The compilers of graph mode and of `ms.jit`. Older versions of MindSpore have only the first."""


@contextmanager
def report_compilations() -> Iterator[None]:
    """Report each compilation within the context as startup progress."""
    compilers = [getattr(_c_expression, name) for name in COMPILERS if hasattr(_c_expression, name)]
    originals = {compiler: vars(compiler)["compile"] for compiler in compilers if "compile" in vars(compiler)}
    numbers = count(1)
    for compiler in originals:
        compiler.compile = _add_report(compiler.compile, numbers)
    try:
        yield
    finally:
        for compiler, original in originals.items():
            compiler.compile = original


def _add_report(compile_graph: Callable[..., Any], numbers: Iterator[int]) -> Callable[..., Any]:
    def compile_and_report(*args: Any, **kwargs: Any) -> Any:
        with STARTUP.track("compiling", done=next(numbers)):
            return compile_graph(*args, **kwargs)

    return compile_and_report
