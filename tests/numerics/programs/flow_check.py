"""Fails with the expressions and operators in which a FlowTracker loses an operand, or changes the result.

Usage: flow_check expressions|operators
"""

import copy
import sys
from itertools import pairwise
from pathlib import Path

import numpy as np
from mindspore import Parameter, Tensor, mint, ops

from workers.common.local_spec import checked, read_spec, work_of
from workers.compute.blocks.boundaries import find_boundaries
from workers.compute.blocks.dataflow import FlowTracker
from workers.compute.blocks.differentiation import running_eagerly
from workers.compute.checks.operator_cases import cases
from workers.numerics.flat_buffer import aligned_zeros
from workers.numerics.placement import place_parameters
from workers.rank.preparation.blocks import BlockPartitioner

FOREIGN = Path(__file__).parents[2] / "programs/foreign"

FOLLOWED = (
    "x.swapaxes(0, 1); x[1]; x[:, :2]; x[None]; x.reshape(-1); x.split(1)[1]; x.unbind()[0]; (x > 0).T; x.data; "
    "x.broadcast_to((2, 3, 3)); x.int() * 0.5; x.half() + c; c[(x[0] > 0).int()]; ops.cat([c, x[1:]]); Tensor(x[0]); "
    "mint.cat([x, c]); ops.stack([c, -x]); ops.meshgrid(c[0], x[0])[1]; ops.stop_gradient(x); copy.deepcopy(-x); "
    "ops.where(x > 0, c, 0.0); c.masked_fill(c > 0, x.sum()); x.argmax(1); x.contiguous(); ops.sort(x)[1]; [*x][1]; "
    "ops.relu(ops.stop_gradient(x)); ops.relu(ops.cat([x, x])); ops.maximum(c * 2, x); ops.matmul(c * 2, x.T); "
    "ops.addcmul(-c, -c, x); ops.Mul()(-c, x); ops.Concat()((-c, x * 1)); ops.where(c > 0, -c, x); "
    "ops.dense(-c, -c, x[0])"
)
ESCAPING = (
    "Tensor(np.asarray(x)); Tensor(x.tolist()); c * float(x[0, 0]); c if x.sum() > 0 else -c; c[x > 0].sum(); "
    "ops.zeros((ops.abs(x).mean().int() + 1, 2)); (c + 0).copy_(x); ops.assign(w, x); w.set_data(x * 1)"
)


def evaluate(text, flow):
    values = np.random.default_rng(0).standard_normal((3, 3, 3), np.float32)
    x, c, w = Tensor(values[0]), Tensor(values[1]), Parameter(values[2], "w", requires_grad=False)
    if flow._parameters:
        x = Parameter(x, "x", requires_grad=False)
    flow.mark([x], frozenset("x"))
    with running_eagerly(records=True), flow.following(flow._label != "off"):
        return ops.square(
            eval(text, {"copy": copy, "mint": mint, "np": np, "ops": ops, "Tensor": Tensor}, locals()) * 1
        )


def is_followed(text, parameters, *, escapes):
    flow = FlowTracker(parameters, "on")
    result, expected = evaluate(text, flow), evaluate(text, FlowTracker(parameters, "off"))
    is_found = flow.escaped == {"x"} if escapes else flow.find_origins([result]) == {"x"} and not flow.escaped
    return is_found and np.array_equal(result.asnumpy(), expected.asnumpy())


def follows_operator(case):
    flow, inputs = FlowTracker((), "on"), [Tensor(np.ones(shape, np.float32)) for shape in case.shapes]
    for number, item in enumerate(inputs):
        flow.mark([item], frozenset([str(number)]))
    with flow.following():
        result = case.function(*inputs) * 1
    return len(flow.find_origins([result]) | flow.escaped) == len(inputs)


def keeps_writes_through_views():
    target = ops.zeros((2, 2))
    with FlowTracker((), "on").following():
        target[1] += 1
        target.T[0][0] = 2.0
    return target.asnumpy().tolist() == [[2, 0], [1, 1]]


def sends_last_hidden_state(kind):
    """Return whether a transformer sends one output at each cut between its layers."""
    fields = read_spec(FOREIGN) | {"execution": "eager", "params": {"kind": kind}}
    program = BlockPartitioner(work_of(checked(fields, 1), FOREIGN, 0, ""), aligned_zeros).program
    trace = program.traced.trace
    stages = tuple(pairwise([0, *range(3, len(trace.calls) + 1)]))  # the first calls are embeddings
    found = find_boundaries(program.blocks, program.traced, stages, place_parameters(trace, stages))
    return found[1:] == [{(begin - 1, 0)} for begin, _ in stages[1:]]


def list_failures(part):
    if part == "operators":
        yield from (case.name for case in cases() if not follows_operator(case))
        return
    yield from (kind for kind in ("gpt", "vit") if not sends_last_hidden_state(kind))  # selects the device
    for texts, escapes in ((FOLLOWED, False), (ESCAPING, True)):
        for text in texts.split("; "):
            yield from (f"{text} {each}" for each in ((), ("x",)) if not is_followed(text, each, escapes=escapes))
    yield from () if keeps_writes_through_views() else ["a write through a view"]


if __name__ == "__main__":
    sys.exit("; ".join(list_failures(sys.argv[1])) or 0)
