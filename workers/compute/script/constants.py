"""Detection of changes to the tensors that a script's graphs hold as constants.

A graph shares such a tensor's memory, unless the compiler has folded it. It may therefore see `ops.assign`, but never
`assign_value`. A snapshot has only the tensor's value, so it cannot restore what the graph computes with.
"""

import functools
from collections.abc import Iterator
from typing import Any

import mindspore as ms
from mindspore import nn

from workers.compute.device.runtime import is_graph_mode
from workers.compute.internals.graph_cache import is_jit_wrapper
from workers.compute.script.cells import to_array
from workers.compute.script.objects import describe_references, reduce
from workers.snapshot.graph import ObjectGraph, array_digest


class ConstantTensors:
    """The tensors, other than the baseline's parameters, that compiled code can read during one call."""

    def __init__(self, graph: ObjectGraph) -> None:
        self._graph = graph
        self._watched: dict[int, tuple[str, ms.Tensor, bytes]] = {}
        self._copied = ""
        self.watch(trace_compiled(graph))

    def watch(self, readable: ObjectGraph) -> None:
        """Add the tensors among some objects."""
        for path, item in readable.objects.items():
            is_variable = isinstance(item, ms.Parameter) and id(item) in self._graph.paths
            is_constant = isinstance(item, ms.Tensor) and not is_variable and item.init is None
            if is_constant and id(item) not in self._watched:
                self._watched[id(item)] = path, item, array_digest(to_array(item))

    def reduce(self, item: Any) -> Any:
        """Pickle a new object for a snapshot. The copy of a watched tensor would not share a graph's memory."""
        if id(item) in self._watched:
            self._copied = self._watched[id(item)][0]
        return reduce(item)

    def list_changed(self) -> Iterator[str]:
        """Yield the paths of the tensors that have changed, or that a snapshot has copied."""
        if self._copied:
            yield self._copied
        yield from (path for path, item, digest in self._watched.values() if array_digest(to_array(item)) != digest)


def trace_compiled(graph: ObjectGraph) -> ObjectGraph:
    """Return the objects that the compiled cells, methods and functions of a graph refer to."""
    has_jit_method = functools.cache(_has_jit_method)
    compiled_types = nn.Cell if is_graph_mode() else ()
    roots = {
        path: item
        for path, item in graph.objects.items()
        if isinstance(item, compiled_types) or is_jit_wrapper(item) or has_jit_method(item.__class__)
    }
    return ObjectGraph(roots, describe_references)


def _has_jit_method(kind: type) -> bool:
    return any(is_jit_wrapper(member) for base in kind.__mro__ for member in vars(base).values())
