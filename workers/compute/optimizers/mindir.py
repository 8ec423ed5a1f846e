"""Parsing of MindIR, the protobuf form of a compiled MindSpore graph."""

import hashlib
from dataclasses import dataclass, replace
from graphlib import CycleError, TopologicalSorter
from math import prod
from typing import Any

from mindspore.train.mind_ir_pb2 import AttributeProto

from workers.common.errors import WorkerError
from workers.common.messages.reason import Reason
from workers.compute.optimizers.expressions import Expression, Operator, digest_of

MONAD = object()
"""The token by which MindSpore orders side effects. The nodes of a graph are already sorted by it."""


class UntraceableGraph(WorkerError):
    """The data flow of a graph cannot be determined."""


@dataclass(frozen=True, slots=True, eq=False)
class ValueMemory:
    """The memory of a value, which in-place operators may overwrite."""

    initial: Expression
    aliases: tuple[tuple["ValueMemory", Expression], ...] = ()
    """The buffers that it may share memory with, and their contents when it was created."""


@dataclass(frozen=True, slots=True, eq=False)
class Integer(ValueMemory):
    """An integer constant, which can index a tuple."""

    value: int = 0


def parse_primitive(primitive: Any) -> tuple[Operator, bool]:
    """Return the operator, and whether it writes to its inputs."""
    attributes = sorted(item.SerializeToString() for item in primitive.attribute)
    has_side_effects = any(item.name == "side_effect_mem" and item.i for item in primitive.attribute)
    return Operator(primitive.op_type, digest_of(attributes)), has_side_effects


def with_result_type(operator: Operator, node: Any) -> Operator:
    """Return the operator with the type and shape of a node's result, if that is a tensor."""
    for item in node.attribute:
        if item.name == "shape" and item.type == AttributeProto.TENSORS:
            return replace(operator, dtype=item.tensors[0].data_type, shape=tuple(item.tensors[0].dims))
    return operator


def parse_constant(constant: Any) -> Any:
    """Return the value of a constant: a buffer, a tuple of values or MONAD."""
    if constant.type in (AttributeProto.UMONAD, AttributeProto.IOMONAD):
        return MONAD
    if constant.type in (AttributeProto.TUPLE, AttributeProto.LIST):
        return tuple(parse_constant(item) for item in constant.values)
    if constant.type == AttributeProto.INT64:
        return Integer(Expression(digest_of(constant.i)), value=constant.i)
    if constant.type == AttributeProto.TENSORS and constant.tensors[0].raw_data:
        return ValueMemory(_parse_tensor(constant.tensors[0]))
    return ValueMemory(Expression(digest_of(constant.SerializeToString())))


def _parse_tensor(tensor: Any) -> Expression:
    """Return a constant tensor. If all its elements are equal, the digest omits its shape."""
    shape = tuple(tensor.dims)
    data = tensor.raw_data
    first = data[: len(data) // prod(shape)]
    contents = first if data == first * prod(shape) else (shape, hashlib.sha256(data).digest())
    return Expression(digest_of(tensor.data_type, contents), shape)


def get_target(node: Any) -> str:
    """Return the name of the primitive, subgraph or value that a node calls."""
    return str(node.op_type).removeprefix("REF::")


def sort_subgraphs(model: Any) -> dict[str, int]:
    """Number the subgraphs so that callees come before their callers. Raises UntraceableGraph for a cycle."""
    names = {graph.name for graph in model.functions}
    callees = {
        graph.name: sorted(names & {name for node in graph.node for name in (get_target(node), *node.input)})
        for graph in model.functions
    }
    try:
        return {name: index for index, name in enumerate(TopologicalSorter(callees).static_order())}
    except CycleError as error:
        raise UntraceableGraph(Reason.of("heard_optimizer_loop")) from error


def find_tail(graph: Any) -> str | None:
    """Return the name of the last node that computes anything, if the graph returns its value."""
    returned: str = graph.output[0].name
    for node in reversed(graph.node):
        kind = get_target(node).partition(":")[0]
        if kind not in ("Constant", "Depend", "UpdateState"):
            return returned if node.output[0] == returned else None
        if kind == "Depend" and node.output[0] == returned:
            returned = node.input[0]
    return None
