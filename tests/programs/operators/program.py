"""One network that applies every case of the operator table to parameters of its own."""

import inspect

import numpy as np
from mindspore import Parameter, ParameterTuple, Tensor, nn, ops

from workers.compute.checks.operator_cases import cases


class Term(nn.Cell):
    def __init__(self, number, case, rng):
        super().__init__()
        values = (Tensor(rng.standard_normal(shape, np.float32)) for shape in case.shapes)
        self.inputs = ParameterTuple(Parameter(item, f"input_{number}_{index}") for index, item in enumerate(values))
        closure = inspect.getclosurevars(case.function).nonlocals if inspect.isfunction(case.function) else {}
        self.function = closure.get("cell", case.function)

    def construct(self, scale):
        return ops.sin(0.1 * self.function(*[item * scale for item in self.inputs]) + 1).mean()


class Network(nn.Cell):
    def __init__(self):
        super().__init__()
        rng = np.random.default_rng(0)
        self.terms = nn.CellList([Term(number, case, rng) for number, case in enumerate(cases())])

    def construct(self, x):
        scale, total = x.mean(), 0
        for term in self.terms:
            total = total + term(scale)
        return total


def build(ctx):
    scales = np.random.default_rng(1).uniform(0.5, 1.5, (4, 1)).astype(np.float32)
    return ctx.Program(network=Network(), optimizer=lambda parameters: nn.SGD(parameters, 0.1), dataset=scales)
