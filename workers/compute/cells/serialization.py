"""MindIR export of a compiled cell, for which MindSpore has no public function."""

from collections.abc import Callable

from mindspore import nn
from mindspore.nn.cell import _cell_graph_executor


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
