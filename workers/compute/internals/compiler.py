"""MindSpore's private compiler interfaces: progress reports, calls, MindIR export and operator substitution."""

import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import count
from typing import Any
from weakref import WeakKeyDictionary

import mindspore.nn.cell as cells
from mindspore import GRAPH_MODE, Tensor, __version__, _c_expression, context, jit, nn, ops
from mindspore.ops.function import random_func

from workers.common.wire.progress import STARTUP
from workers.compute.internals.branch_threads import joining_branch_threads

try:
    from mindspore.graph._parse.resources import convert_object_map
except ImportError:  # MindSpore before 2.9
    with suppress(ImportError):
        from mindspore._extends.parse.resources import convert_object_map
with suppress(ImportError):
    from mindspore.nn.cell import _cell_graph_executor

COMPILERS = "GraphExecutor_", "JitExecutor_"
"""The compilers of graph mode and of `ms.jit`. Older versions of MindSpore have only the first."""
CAN_SKIP_LOOKUP = __version__.startswith("2.10.")
"""Whether `run_graph` has been compared with this version's `Cell.compile_and_run`."""
_last_calls = WeakKeyDictionary[nn.Cell, object]()


@contextmanager
def report_compilations() -> Iterator[None]:
    """Report each compilation within the context as startup progress, and keep a failed one from aborting the process.

    Only cache misses reach the compiler.
    """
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
        with STARTUP.track("compiling", done=next(numbers)), joining_branch_threads():
            return compile_graph(*args, **kwargs)

    return compile_and_report


def wrap_compiled_calls(wrap: Callable[[Callable[..., Any]], Callable[..., Any]]) -> Callable[[], None]:
    """Wrap the methods that run a cell in graph mode and a `jit` function. Return a function that undoes this."""
    executor = sys.modules[jit.__module__]._JitExecutor
    originals = [
        (kind, name, vars(kind)[name]) for kind, name in ((nn.Cell, "compile_and_run"), (executor, "__call__"))
    ]
    for kind, name, method in originals:
        setattr(kind, name, wrap(method))

    def undo() -> None:
        for kind, name, method in originals:
            setattr(kind, name, method)

    return undo


def run_graph(graph: Callable[..., Any], inputs: Sequence[Tensor]) -> Any:
    """Call a graph. A cell in graph mode that repeats its last call skips the lookup in the compiler's cache.

    That lookup takes about a millisecond, which is several percent of a small model's step.
    """
    is_compiled_cell = CAN_SKIP_LOOKUP and isinstance(graph, nn.Cell) and context._get_mode() == GRAPH_MODE
    if not is_compiled_cell:
        return graph(*inputs)
    cell: nn.Cell = graph
    arguments = [(each.shape, each.dtype) for each in inputs]
    if _last_calls.get(cell) == (cell.phase, cell.arguments_key, arguments):
        _cell_graph_executor._graph_executor.set_jit_config(cell.jit_config_dict or cells._DEFAULT_JIT_CONFIG)
        return _cell_graph_executor(cell, *inputs, phase=cell.phase)
    outputs = cell(*inputs)
    if cell.compile_cache:  # MS_JIT=0 runs the cell as Python
        _last_calls[cell] = cell.phase, cell.arguments_key, arguments
    return outputs


def compile_for_export(graph: nn.Cell, inputs: Sequence[Tensor]) -> None:
    """Compile a cell for `export_mindir` only, without selecting kernels."""
    _cell_graph_executor.compile(graph, *inputs, phase="export.mindir", do_convert=False)


def export_mindir(graph: nn.Cell) -> bytes | None:
    """Return the last compilation without parameter values, or None if it calls Python, which MindIR cannot express."""
    export = _cell_graph_executor._get_func_graph_proto
    return try_export(lambda: export(graph, graph.current_phase, "mind_ir", incremental=True))


def try_export(export: Callable[[], bytes]) -> bytes | None:
    """Run a MindIR export, and return None if the graph calls Python."""
    try:
        return bytes(export())
    except RuntimeError as error:
        if "Cannot export a PyExecute" in str(error):
            return None
        raise


def substitute_in_graphs(replacements: Mapping[Any, Any]) -> None:
    """Make the compiler use a replacement wherever user or library code refers to a random primitive or a function."""
    convert_object_map.update(replacements)
    convert_object_map[random_func._set_prim_op_user_data] = _unchanged


def _unchanged(primitive: Any, key: str, value: Any) -> Any:
    """Replace MindSpore's hook that annotates random primitives, which the replacements do not need."""
    return primitive


def probe_export() -> bool:
    """Return whether an exported graph has the operator that was substituted in it."""
    substitute_in_graphs({ops.tanh: ops.erf})
    graph = _Tanh()
    compile_for_export(graph, [Tensor([1.0])])
    return b"Erf" in (export_mindir(graph) or b"")


class _Tanh(nn.Cell):  # type: ignore[misc]
    def construct(self, x: Tensor) -> Tensor:
        return ops.tanh(x)
