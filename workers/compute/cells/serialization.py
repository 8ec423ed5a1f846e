"""MindIR export of a compiled cell, for which MindSpore has no public function."""

from mindspore import nn
from mindspore.nn.cell import _cell_graph_executor


def export_mindir(graph: nn.Cell) -> bytes | None:
    """Return the last compilation without parameter values, or None if it calls Python, which MindIR cannot express."""
    try:
        return bytes(
            _cell_graph_executor._get_func_graph_proto(graph, graph.current_phase, "mind_ir", incremental=True)
        )
    except RuntimeError as error:
        if "Cannot export a PyExecute" in str(error):
            return None
        raise
