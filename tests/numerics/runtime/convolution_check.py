"""Runs convolutions with the hook, which lasts for the rest of a process: `convolution_check CHECK ARGUMENT...`."""

import ctypes
import json
import sys
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import mindspore as ms
import numpy as np
from mindspore import Tensor, nn

from workers.common.messages.reason import kind_of
from workers.compute.device.convolutions import describe_convolutions, select_convolutions
from workers.compute.device.runtime import choose_device, set_mode
from workers.compute.internals import convolutions
from workers.compute.internals.thread_pools import run_kernels_inline
from workers.kernels import build
from workers.memory.system import read_counters

WORK = SimpleNamespace(convolutions="optimized", device="cpu")
CASES = {
    "odd channels": (lambda: nn.Conv2d(17, 33, 3, pad_mode="valid", has_bias=True), (7, 9), [(0, 0), (0, 0)]),
    "same, strided": (lambda: nn.Conv2d(3, 20, 3, 2), (8, 9), [(0, 1), (1, 1)]),
    "uneven padding": (lambda: nn.Conv2d(5, 7, (2, 3), 2, "pad", (0, 1, 2, 1)), (11, 12), [(0, 1), (2, 1)]),
    "pointwise": (lambda: nn.Conv2d(32, 16, 1), (5, 5), [(0, 0), (0, 0)]),
    "grouped": (lambda: nn.Conv2d(24, 36, 3, group=4), (6, 5), [(1, 1), (1, 1)]),
    "depthwise": (lambda: nn.Conv2d(19, 19, 3, group=19), (6, 5), [(1, 1), (1, 1)]),
    "dilated": (lambda: nn.Conv2d(16, 16, 3, dilation=(2, 3)), (9, 8), [(2, 2), (3, 3)]),
    "transposed": (lambda: nn.Conv2dTranspose(18, 5, 4, 2, "pad", 1), (5, 4), [(1, 1), (1, 1)]),
    "1D": (lambda: nn.Conv1d(6, 18, 5, 2, "pad", 2), (21,), [(2, 2)]),
    "3D": (lambda: nn.Conv3d(3, 17, (2, 3, 3), pad_mode="valid"), (4, 5, 6), [(0, 0)] * 3),
    "fp16": (lambda: nn.Conv2d(2, 3, 2, pad_mode="valid").to_float(ms.float16), (3, 4), [(0, 0), (0, 0)]),
}
"""A layer, the spatial size of its input, and the padding that it means."""


class Passes(nn.Cell):
    """Returns a layer's output, and the gradients of its input and its filter."""

    def __init__(self, layer):
        super().__init__()
        self.layer = layer
        self.weights = ms.ParameterTuple([layer.weight])

    def compute_loss(self, x):
        y = self.layer(x)
        return (y * y).sum() / 2, y

    def construct(self, x):
        (_, y), (d_x, d_weights) = ms.value_and_grad(self.compute_loss, 0, self.weights, has_aux=True)(x)
        return y, d_x, d_weights[0]


def compute_passes(layer, padding, x, d_y):
    """Return the output for `x`, and the gradients for `d_y`, of a convolution with the layer's filter, in float64."""
    axes = len(padding)
    weight = layer.weight.asnumpy().astype(float)
    weight = weight.reshape(layer.group, -1, weight.shape[1], *weight.shape[-axes:])
    padded = np.pad(x.reshape(len(x), layer.group, -1, *x.shape[2:]), [(0, 0)] * 3 + padding)
    d_grouped = d_y.reshape(len(x), layer.group, -1, *d_y.shape[2:])
    y, d_padded, d_weight = (np.zeros(each.shape) for each in (d_grouped, padded, weight))
    for tap in np.ndindex(weight.shape[3:]):
        spans = zip(tap, layer.dilation[-axes:], layer.stride[-axes:], d_y.shape[2:], strict=True)
        window = ..., *(slice(at * gap, at * gap + size * stride, stride) for at, gap, stride, size in spans)
        y += np.einsum("ngi...,goi->ngo...", padded[window], weight[..., *tap])
        d_padded[window] += np.einsum("ngo...,goi->ngi...", d_grouped, weight[..., *tap])
        products = np.einsum("ngo...,ngi...->goi...", d_grouped, padded[window])
        d_weight[..., *tap] = products.reshape(*weight.shape[:3], -1).sum(-1)
    inside = (slice(before, before + size) for (before, _), size in zip(padding, x.shape[2:], strict=True))
    return y.reshape(d_y.shape), d_padded[..., *inside].reshape(x.shape), d_weight.reshape(layer.weight.shape)


def is_exact(cell, padding, x):
    """Compare with NumPy. All values are small integers, so any order of additions gives the same sums."""
    layer = cell.layer
    found = [each.asnumpy().astype(float) for each in cell(Tensor(x))]
    if isinstance(layer, nn.Conv2dTranspose):
        d_x, y, d_weight = compute_passes(layer, padding, found[0], x)
    else:
        y, d_x, d_weight = compute_passes(layer, padding, x, found[0])
    if layer.has_bias:
        y += layer.bias.asnumpy()[:, None, None]
    return bool(y.any()) and all(map(np.array_equal, found, (y, d_x, d_weight)))


def compare_cases(execution, threads, *names):
    """Return the cases that differ from NumPy. In graph mode, one graph serves all batch sizes."""
    choose_device(int(threads))
    assert select_convolutions(WORK) == {"convolutions": "optimized"}
    set_mode(execution)
    rng = np.random.default_rng(0)
    wrong = []
    for name in names or CASES:
        create, size, padding = CASES[name]
        cell = Passes(create())
        for item in cell.trainable_params():
            item.set_data(Tensor(rng.integers(-2, 3, item.shape), ms.float32))
        shape = cell.layer.in_channels, *size
        if execution == "graph":
            cell.set_inputs(Tensor(shape=(None, *shape), dtype=ms.float32))
        cell(Tensor(np.full((6, *shape), np.nan, np.float32)))[2].asnumpy()  # the hook reuses this memory
        batches = (rng.integers(-2, 3, (count, *shape)).astype(np.float32) for count in (3, 1, 5))
        if not all(is_exact(cell, padding, x) for x in batches):
            wrong.append(name)
    return wrong


def measure_growth():
    """Return the bytes that a step adds to the RSS. PyNative mode creates new primitives for each new shape."""
    choose_device(1)
    select_convolutions(WORK)
    run_kernels_inline()
    set_mode("eager")
    cell = Passes(nn.Conv2d(16, 16, 3))
    batches = [Tensor(np.ones((count, 16, 4, 4), np.float32)) for count in (1, 2)]
    sizes = []
    for _ in range(2):
        for x in batches * 100:
            cell(x)[2].asnumpy()
        sizes.append(read_counters(Path("/proc/self/status"))["RssAnon"])
    return (sizes[1] - sizes[0]) / 200


def fall_back():
    """Return the class entry and the warnings with a hook that computes nothing, and whether convolutions work."""
    choose_device(1)
    hook = ctypes.CDLL(str(build.locate_library(build.CONVOLUTION_TARGET)))
    hook.execute_primitive = lambda *_: 0
    with patch.object(convolutions, "open_library", return_value=hook):
        entry = select_convolutions(WORK)
    set_mode("eager")
    sys.stdout.write("after the probe\n")
    sys.stdout.flush()
    total = nn.Conv2d(16, 16, 1, weight_init="ones")(Tensor(np.ones((1, 16, 2, 2), np.float32))).sum()
    return entry, [*map(kind_of, describe_convolutions(WORK, [], list))], float(total)


if __name__ == "__main__":
    result = globals()[sys.argv[1]](*sys.argv[2:])
    ctypes.CDLL(None).fflush(None)  # oneDNN's log
    sys.stdout.write(f"{json.dumps(result)}\n")
