"""A summary of a serialized graph, which several checks share, because MindSpore selects protobuf's slow parser."""

from dataclasses import dataclass
from functools import lru_cache

from mindspore.train.anf_ir_pb2 import ModelProto

READ_ONLY = frozenset({"Load", "Depend", "UpdateState", "BatchNorm", "BatchNormGrad"})
"""An operator that writes takes the parameter itself instead of its Load. BatchNorm writes declared buffers only."""


@dataclass(frozen=True, slots=True)
class GraphSummary:
    """The top level of a compiled graph."""

    parameters: tuple[str, ...]
    """The names of its inputs and weights."""
    written: frozenset[str]
    """The parameters that it may write."""
    has_branches: bool
    """Whether it has control flow."""


@lru_cache(maxsize=4)
def summarize_graph(proto: bytes) -> GraphSummary:
    """Parse a graph in the ANF IR format."""
    graph = ModelProto.FromString(proto).graph
    parameters = tuple(item.name for item in graph.parameters)
    used = frozenset(item.name for node in graph.node if node.op_type not in READ_ONLY for item in node.input)
    has_branches = not all(node.op_type for node in graph.node)  # a call has no operator name
    return GraphSummary(parameters, used.intersection(parameters), has_branches)
