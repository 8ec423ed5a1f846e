"""Runs the operators that Muster replaces on edge inputs, before and after the replacement, and saves the results.

The order is plain MindSpore, Muster's compiled operators, and Muster's uncompiled ones.
"""

import pickle
from itertools import accumulate
from pathlib import Path

import mindspore as ms
import numpy as np
from mindspore import Tensor, nn, ops
from mindspore.ops.operations.math_ops import Bernoulli
from mindspore.ops.operations.nn_ops import PadV3

from workers.compute.rng.replacements import make_replacements
from workers.compute.rng.substitution import FUNCTIONS, replace_eager_operators, replace_random_operators

TABLE = np.arange(1, 16, dtype=np.float32).reshape(5, 3)
IDS = np.array([[-1, 1, 5], [-6, 4, 1], [2**31 - 1, 0, -(2**31)]], np.int32)
IMAGES = np.arange(1, 25, dtype=np.float32).reshape(1, 2, 3, 4)
CHANNELS = np.ones((40, 50, 1, 2), np.float32)


class Operator(nn.Cell):
    """Passes its inputs and then constants to an operator."""

    def __init__(self, operator, *constants):
        super().__init__()
        self.operator = operator
        self.constants = constants

    def construct(self, *inputs):
        return self.operator(*inputs, *self.constants)


class Integers(nn.Cell):
    def __init__(self):
        super().__init__()
        self.draw = ops.UniformInt()

    def construct(self, low, high):
        return self.draw((4000,), low, high)


def create_lookup(**options):
    return nn.EmbeddingLookup(5, 3, Tensor(TABLE), **options)


def pad(mode, is_contiguous, paddings, value=None, dtype=np.float32):
    filler = None if value is None else Tensor(np.array(value, dtype))
    return Operator(PadV3(mode, is_contiguous), paddings, filler), IMAGES.astype(dtype)


def list_exact_cases():
    """Return a cell and its inputs for each case whose result is not random."""
    lookup = ops.EmbeddingLookup
    return {
        "lookup": (create_lookup(), IDS),
        "lookup with max_norm": (create_lookup(max_norm=9.0), IDS),
        "lookup with an offset": (Operator(lookup(), 2), TABLE, np.arange(9, dtype=np.int32)),
        "lookup of 64-bit ids": (Operator(lookup(), 0), TABLE, np.array([2**32 + 1, 1, -(2**32)])),
        "lookup of no ids": (Operator(lookup(), 0), TABLE, IDS[0, :0]),
        "lookup in a vector": (Operator(lookup(), 0), TABLE[:, 0].copy(), IDS),
        "lookup in fp16": (Operator(lookup(), 0), TABLE.astype(np.float16), IDS),
        "lookup of integers": (Operator(lookup(), 0), TABLE.astype(np.int32), IDS),
        "lookup of infinities": (Operator(lookup(), 0), TABLE * np.inf, IDS),
        "dropout of nothing": (Operator(ops.Dropout(1.0)), IMAGES.astype(np.float16)),
        "dropout of an empty tensor": (Operator(ops.Dropout(0.5)), IMAGES[:0]),
        "dropout layer with p=0": (nn.SequentialCell(nn.Dropout(p=0.0)), IMAGES),
        "dropout of no channel": (Operator(ops.Dropout2D(1.0)), IMAGES),
        "dropout of all channels": (Operator(ops.Dropout3D(0.0)), IMAGES[None]),
        "no uniform numbers": (Operator(ops.UniformReal(), (0, 2)),),
        "no normal numbers": (Operator(ops.StandardNormal(), (2, 0)),),
        "one possible integer": (Integers(), np.int32(-3), np.int32(-2)),
        "certain coins": (Operator(Bernoulli()), IDS[0, :2], np.array([0, 1], np.float32)),
        "a scalar coin": (Operator(Bernoulli()), np.float32(5), np.ones(1, np.float32)),
        "padding": pad("constant", True, (1, 2, 3, 0), -np.inf, np.float16),
        "padding that crops": pad("constant", True, (-4, 2, 1, -2), 7, np.int32),
        "padding by side": pad("constant", False, (1, 2, 3, 0), 7),
        "reflection by side": pad("reflect", False, (1, 2, 2, 0)),
    }


def list_random_cases():
    return {
        "dropout": (Operator(ops.Dropout(0.7)), CHANNELS),
        "dropout layer": (nn.SequentialCell(nn.Dropout(p=0.2)), CHANNELS.astype(np.float16)),
        "dropout layer with keep_prob": (nn.SequentialCell(nn.Dropout(0.8)), CHANNELS),
        "channel dropout": (Operator(ops.Dropout2D(0.7)), CHANNELS),
        "uniform numbers": (Operator(ops.UniformReal(), (40, 100)),),
        "normal numbers": (Operator(ops.StandardNormal(), (40, 100)),),
        "negative integers": (Integers(), np.int32(-3), np.int32(2)),
        "all integers": (Integers(), np.int32(-(2**31)), np.int32(2**31 - 1)),
        "coins": (Operator(Bernoulli()), CHANNELS, np.array([0.2], np.float32)),
    }


class Cases(nn.Cell):
    """Runs all cases in one graph."""

    def __init__(self, cases):
        super().__init__()
        self.runs = nn.CellList([cell for cell, *_ in cases.values()])
        self.ends = tuple(accumulate((len(case) - 1 for case in cases.values()), initial=0))

    def construct(self, *inputs):
        ends = self.ends
        return [self.runs[index](*inputs[ends[index] : ends[index + 1]]) for index in range(len(self.runs))]


class LookupGradients(nn.Cell):
    """MindSpore has no dense gradient of these operators, and no CPU kernel of the second."""

    def __init__(self):
        super().__init__()
        self.look_up = ops.EmbeddingLookup()
        self.gather = ops.SparseGatherV2()

    def rows(self, table, ids):
        return self.look_up(table, ids, 0)

    def columns(self, table, ids):
        return self.gather(table, ids, -1)

    def construct(self, table, ids):
        return self.columns(table.T, ids), ms.grad(self.rows)(table, ids), ms.grad(self.columns)(table.T, ids)


def read(value):
    return [item.asnumpy().copy() for item in (value if isinstance(value, tuple) else (value,))]


def run_cases(network, cases):
    inputs = [Tensor(np.array(array)) for _, *arrays in cases.values() for array in arrays]
    return dict(zip(cases, map(read, network(*inputs)), strict=True))


def main():
    exact = list_exact_cases()
    cases = exact | list_random_cases() | {"gradients": (LookupGradients(), TABLE, IDS)}
    network = Cases(cases).set_train()
    found = {"exact": [*exact], "plain": {}}
    for name, (cell, *arrays) in list(cases.items())[:-1]:
        found["plain"][name] = read(cell(*(Tensor(np.array(array)) for array in arrays)))
    held = {type(item) for _, cell in network.cells_and_names() for item in vars(cell).values()}
    generators = replace_random_operators([network])
    found["untested"] = [kind.__name__ for kind in make_replacements(*generators[-FUNCTIONS:]).keys() - held]
    network.set_train()
    ms.set_context(mode=ms.GRAPH_MODE)
    found["compiled"] = run_cases(network, cases)
    ms.set_context(mode=ms.PYNATIVE_MODE)
    replace_eager_operators(generators[-FUNCTIONS:])
    found["uncompiled"] = run_cases(network, cases)
    crop = ms.value_and_grad(lambda x: ops.pad(x, (-1, 2)))
    found["cropped"] = [read(crop(Tensor(TABLE))) for _ in range(3)]
    Path("found.pickle").write_bytes(pickle.dumps(found))


if __name__ == "__main__":
    main()
