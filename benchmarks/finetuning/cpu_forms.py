"""The CPU time of the recipe's operators and of their plain forms, for a forward and a backward pass."""

import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import product

import mindspore as ms
import numpy as np
from mindspore import Tensor, ops

from benchmarks.repeats import alternate
from workers.compute.device.runtime import choose_device, set_mode
from workers.compute.internals.thread_pools import run_kernels_inline
from workers.recipes.finetune.models.operators import GeGLU, Rotary, Softmax, SwapAxes, SwiGLU, add_mask, rms_norm
from workers.recipes.finetune.models.rope_tables import create_rotary_tables

Operator = Callable[..., Tensor]
Shapes = Sequence[tuple[int, ...]]
TOKENS = 256
WIDTH = 1024
HEADS = 16
HEAD_SIZE = 128
ROUNDS = 15


def list_forms() -> Iterator[tuple[str, Operator, Operator, Shapes]]:
    """Yield each operator's name, its two forms, and the shapes of its arguments."""
    tables = create_rotary_tables({"rope_type": "default", "rope_theta": 1e4}, HEAD_SIZE, TOKENS, HEAD_SIZE)
    (cos, sin, _) = tables
    mask = Tensor(np.tri(TOKENS, dtype=np.float32)[None])

    def normalize(x: Tensor, weight: Tensor) -> Tensor:
        return x * ops.rsqrt((x * x).mean(1, True) + 1e-6) * weight

    def normalize_on_cpu(x: Tensor, weight: Tensor) -> Tensor:
        return rms_norm(x, weight, 1e-6)

    def add_on_cpu(scores: Tensor) -> Tensor:
        return add_mask(scores, mask)

    def add(scores: Tensor) -> Tensor:
        return scores + mask

    def transpose(x: Tensor) -> Tensor:
        return x.transpose(0, 2, 1, 3)

    def rotate(x: Tensor) -> Tensor:
        first, second = ops.split(x, HEAD_SIZE // 2, 2)
        return x * cos + ops.concat((-second, first), 2) * sin

    def apply_silu(gate: Tensor, up: Tensor) -> Tensor:
        return ops.silu(gate) * up

    def apply_gelu(gate: Tensor, up: Tensor) -> Tensor:
        return ops.gelu(gate, "tanh") * up

    yield "RMSNorm", normalize_on_cpu, normalize, [(TOKENS, WIDTH), (WIDTH,)]
    yield "mask", add_on_cpu, add, [(HEADS, TOKENS, TOKENS)]
    yield "softmax", Softmax(), ops.softmax, [(HEADS, TOKENS, TOKENS)]
    yield "transpose", SwapAxes(), transpose, [(1, TOKENS, HEADS, HEAD_SIZE)]
    yield "RoPE", Rotary(tables), rotate, [(HEADS, TOKENS, HEAD_SIZE)]
    yield "SwiGLU", SwiGLU(), apply_silu, [(TOKENS, 3 * WIDTH)] * 2
    yield "GeGLU", GeGLU(), apply_gelu, [(TOKENS, 3 * WIDTH)] * 2


class Eager(ms.nn.Cell):  # type: ignore[misc]
    """Runs an operator as Python."""

    def __init__(self, operator: Operator) -> None:
        super().__init__()
        self.operator = operator

    def construct(self, *inputs: Tensor) -> Tensor:
        """Return the output. The next operator would have to copy a view."""
        return self.operator(*inputs).contiguous()


class Compiled(Eager):
    """Runs an operator as a graph."""

    @ms.jit  # type: ignore[untyped-decorator]
    def construct(self, *inputs: Tensor) -> Tensor:
        """Return the output."""
        return self.operator(*inputs)


def time_call(passes: Operator, inputs: Sequence[Tensor]) -> float:
    """Return the CPU seconds of one call."""
    began = time.process_time()
    passes(*inputs)[0].asnumpy()
    return time.process_time() - began


def measure_speedups() -> dict[str, float]:
    """Return each plain form's shortest time, divided by that of the recipe's form."""
    choose_device(1)
    run_kernels_inline()
    set_mode("blocks")
    rng = np.random.default_rng(0)
    speedups = {}
    for (name, own, plain, shapes), (mode, wrap) in product(list_forms(), [("compiled", Compiled), ("eager", Eager)]):
        inputs = [Tensor(rng.standard_normal(shape, np.float32)) for shape in shapes]
        inputs.append(Tensor(rng.standard_normal(own(*inputs).shape, np.float32)))  # the gradient of the output
        differentiate = partial(ops.GradOperation, get_all=True, sens_param=True)
        forms = {"own": differentiate()(wrap(own)), "plain": differentiate()(wrap(plain))}
        found, expected = (each(*inputs)[0].asnumpy() for each in forms.values())
        np.testing.assert_allclose(found, expected, rtol=1e-3, atol=1e-3, err_msg=name)
        seconds = alternate({key: partial(time_call, each, inputs) for key, each in forms.items()}, ROUNDS)
        speedups[f"{name}, {mode}"] = min(seconds["plain"]) / min(seconds["own"])
    return speedups
