"""Symbolic execution of a compiled optimizer step (MindIR), used to verify that sharding does not change it.

It gives the value of each parameter after one update as an expression. Both branches of every condition are executed,
so the result holds for all steps and all gradients.
"""

from collections import ChainMap
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from math import inf
from typing import Any

from mindspore.train.mind_ir_pb2 import ModelProto

from workers.common.messages.reason import Reason
from workers.compute.optimizers.expressions import (
    Expression,
    Operator,
    Shape,
    apply_operator,
    digest_of,
    merge_branches,
)
from workers.compute.optimizers.mindir import (
    MONAD,
    Integer,
    UntraceableGraph,
    ValueMemory,
    find_tail,
    get_target,
    parse_constant,
    parse_primitive,
    sort_subgraphs,
    with_result_type,
)
from workers.compute.optimizers.primitives import PYTHON_CALLS, get_written_inputs

MAX_VISITS_PER_NODE = 50
"""Bounds the analysis time, which early returns under conditions can make exponential."""


@dataclass(frozen=True, slots=True)
class Closure:
    """A subgraph with its first arguments."""

    graph: Any
    arguments: tuple[Any, ...] = ()


@dataclass(frozen=True, slots=True)
class Branch:
    """One of two closures, selected at run time."""

    condition: Expression
    if_true: Any
    if_false: Any


@dataclass(frozen=True, slots=True)
class TailCall:
    """A call that is still to be executed. The code after an `if` is a subgraph that both branches end by calling."""

    function: Any
    arguments: tuple[Any, ...]


def trace_update(
    mindir: bytes, gradients: Sequence[Expression], make_variable: Callable[[str, Shape], Expression]
) -> dict[str, Expression]:
    """Return the value after the update of each parameter that the graph uses. Raises UntraceableGraph."""
    model = ModelProto.FromString(mindir)
    parameters = model.graph.parameter
    buffers = {item.name: ValueMemory(make_variable(item.ref_key, tuple(item.dims))) for item in parameters}
    interpreter = Interpreter(model, buffers)
    try:
        interpreter.call(Closure(model.graph), [ValueMemory(item) for item in gradients])
    except RecursionError as error:
        raise UntraceableGraph(Reason.of("heard_optimizer_nesting")) from error
    return {item.ref_key: interpreter.read(buffers[item.name]) for item in parameters}


class Interpreter:
    """Executes a graph on expressions. A value is a buffer, a tuple of values, a closure, a branch or MONAD."""

    def __init__(self, model: Any, parameters: Mapping[str, ValueMemory]) -> None:
        self._primitives = {item.name: parse_primitive(item) for item in model.primitives}
        self._globals: dict[str, Any] = {**parameters, **{item.name: Closure(item) for item in model.functions}}
        nodes = [node for graph in (model.graph, *model.functions) for node in graph.node]
        for node in nodes:
            if node.op_type == "Constant":  # it is stored in one subgraph only, but any can use it
                self._globals[node.output[0]] = parse_constant(node.attribute[0])
        self._memory = ChainMap[ValueMemory, Expression]()
        self._order = sort_subgraphs(model)
        self._budget = MAX_VISITS_PER_NODE * len(nodes)

    def read(self, value: Any) -> Expression:
        """Return the current contents of a buffer, or of a tuple of buffers."""
        if isinstance(value, tuple):
            return apply_operator(Operator("MakeTuple"), [self.read(item) for item in value])
        if not isinstance(value, ValueMemory):
            raise UntraceableGraph(Reason.of("heard_optimizer_dispatch"))
        contents = self._memory.get(value, value.initial)
        changed = []
        for alias, before in value.aliases:
            now = self.read(alias)
            if now.digest != before.digest:
                changed.append(now)
        return _mix(contents, *changed) if changed else contents

    def call(self, function: Any, arguments: Sequence[Any]) -> Any:
        """Execute a closure or a branch, and return its result."""
        result: Any = TailCall(function, tuple(arguments))
        while isinstance(result, TailCall):
            result = self._advance(result)
        return result

    def _advance(self, call: TailCall) -> Any:
        """Execute a call up to its result or its own tail call."""
        if isinstance(call.function, Branch):
            return self._call_both(call.function, call.arguments)
        if not isinstance(call.function, Closure):
            raise UntraceableGraph(Reason.of("heard_optimizer_dispatch"))
        graph = call.function.graph
        arguments = (*call.function.arguments, *call.arguments)
        self._budget -= len(graph.node)
        if self._budget < 0:
            raise UntraceableGraph(Reason.of("heard_optimizer_nesting"))
        scope = ChainMap(dict(zip((item.name for item in graph.input), arguments, strict=True)), self._globals)
        tail = find_tail(graph)
        for node in (item for item in graph.node if item.op_type != "Constant"):
            target = get_target(node)
            inputs = tuple(scope.get(name) for name in node.input)
            if target in self._primitives:
                scope[node.output[0]] = self._execute(node, inputs)
            elif node.output[0] == tail:
                return TailCall(scope.get(target), inputs)
            else:
                scope[node.output[0]] = self.call(scope.get(target), inputs)
        return scope[graph.output[0].name]

    def _execute(self, node: Any, inputs: Sequence[Any]) -> Any:
        operator, has_side_effects = self._primitives[get_target(node)]
        result = self._execute_structural(operator.name, inputs)
        if result is not None:
            return result
        operands = [item for item in inputs if item is not MONAD]
        return self._compute(with_result_type(operator, node), operands, has_side_effects=has_side_effects)

    def _execute_structural(self, name: str, inputs: Sequence[Any]) -> Any:
        """Execute a primitive that only passes values on; return None for any other."""
        result: Any = None
        match name, inputs:
            case (("UpdateState" | "Depend"), [first, *_]):
                result = first
            case (("Load" | "TensorMove"), [first, *_]):
                result = ValueMemory(self.read(first))
            case (("MakeTuple" | "make_list"), _):
                result = tuple(inputs)
            case (("TupleGetItem" | "list_getitem"), [tuple(items), Integer(value=index)]):
                result = items[index]
            case "Partial", [Closure(graph, bound), *rest]:
                result = Closure(graph, (*bound, *rest))
            case "Switch", [condition, if_true, if_false]:
                result = self._select(self.read(condition), if_true, if_false)
        return result

    def _compute(self, operator: Operator, inputs: Sequence[Any], *, has_side_effects: bool) -> Any:
        if operator.name in PYTHON_CALLS:
            raise UntraceableGraph(Reason.of("heard_optimizer_python"))
        is_view = operator.name.endswith("View")
        contents = [self.read(item) for item in inputs]
        result = apply_operator(replace(operator, name=operator.name.removesuffix("View")), contents)
        if is_view or operator.name == "TupleGetItem":
            return ValueMemory(result, ((inputs[0], contents[0]),))
        written = get_written_inputs(operator.name, len(inputs)) if has_side_effects else ()
        for position in written:
            output = Operator("TupleGetItem", digest_of(position), shape=contents[position].shape)
            self._write(inputs[position], apply_operator(output, [result]))
        return inputs[0] if len(written) == 1 else ValueMemory(result)

    def _write(self, target: Any, contents: Expression) -> None:
        aliases = target if isinstance(target, tuple) else [alias for alias, _ in target.aliases]
        for alias in aliases:
            self._write(alias, _mix(self.read(alias), contents))
        if isinstance(target, ValueMemory):
            self._memory[target] = contents

    def _call_both(self, branch: Branch, arguments: tuple[Any, ...]) -> Any:
        """Execute each branch on its own copy of the memory until they meet, then merge the copies and the results."""
        before = self._memory
        if_true = before.new_child()
        if_false = before.new_child()
        first = TailCall(branch.if_true, arguments)
        second = TailCall(branch.if_false, arguments)
        while True:
            first_distance = self._get_distance(first)
            second_distance = self._get_distance(second)
            if first_distance == second_distance != inf:  # the branches meet
                break
            if first_distance >= second_distance:
                self._memory = if_true
                first = self._advance(first)
            else:
                self._memory = if_false
                second = self._advance(second)
        self._memory = before
        for buffer in if_true.maps[0].keys() | if_false.maps[0].keys():
            options = if_true.get(buffer, buffer.initial), if_false.get(buffer, buffer.initial)
            before[buffer] = merge_branches(branch.condition, *options)
        return self._select(branch.condition, first, second)

    def _get_distance(self, value: Any) -> float:
        """Return a number that falls as execution proceeds, and is finite and equal only where branches meet."""
        if not isinstance(value, TailCall):
            return -1
        return self._order[value.function.graph.name] if isinstance(value.function, Closure) else inf

    def _select(self, condition: Expression, first: Any, second: Any) -> Any:
        if first is second:
            return first
        if isinstance(first, TailCall):
            arguments = [(*call.function.arguments, *call.arguments) for call in (first, second)]
            return TailCall(Closure(first.function.graph), self._select(condition, *arguments))
        if isinstance(first, Closure | Branch):
            return Branch(condition, first, second)
        if isinstance(first, tuple) and isinstance(second, tuple) and len(first) == len(second):
            return tuple(self._select(condition, *pair) for pair in zip(first, second, strict=True))
        one = self.read(first)
        other = self.read(second)
        return ValueMemory(merge_branches(condition, one, other), ((first, one), (second, other)))


def _mix(contents: Expression, *others: Expression) -> Expression:
    """Return the contents of a buffer after writes to memory that it may share."""
    return apply_operator(Operator("Alias", shape=contents.shape), (contents, *others))
