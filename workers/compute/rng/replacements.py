"""Stateless replacements for MindSpore's random, sparse-gradient and padding primitives.

Each factory takes the primitive's constructor arguments and returns a compilable function with its call signature.
"""

from collections.abc import Callable
from typing import Any

import mindspore as ms
from mindspore import ops
from mindspore.ops.operations.math_ops import Bernoulli
from mindspore.ops.operations.nn_ops import PadV3

from workers.compute.rng.dropout import HashDropoutOf, HashNormal, HashUniform

Maker = Callable[..., Callable[..., Any]]


def make_replacements(dropout: HashDropoutOf, uniform: HashUniform, normal: HashNormal) -> dict[Any, Maker]:
    """Return the replacement factories by primitive class, using the given generators."""
    return (
        _make_dropout_replacements(dropout)
        | _make_sampling_replacements(uniform, normal)
        | {ops.EmbeddingLookup: _lookup, ops.SparseGatherV2: _gather, PadV3: _pad}
    )


def _make_dropout_replacements(dropout: HashDropoutOf) -> dict[Any, Maker]:
    """Return the replacements for dropout primitives."""

    def by_element(keep_prob: float = 0.5, Seed0: int = 0, Seed1: int = 0) -> Callable[..., Any]:
        def call(x: Any) -> Any:
            return dropout(x, 1.0 - keep_prob, 0)

        return call

    def by_channel(keep_prob: float = 0.5) -> Callable[..., Any]:
        def call(x: Any) -> Any:
            return dropout(x, 1.0 - keep_prob, 2)

        return call

    return {ops.Dropout: by_element, ops.Dropout2D: by_channel, ops.Dropout3D: by_channel}


def _make_sampling_replacements(uniform: HashUniform, normal: HashNormal) -> dict[Any, Maker]:
    """Return the replacements for sampling primitives."""

    def normals(seed: int = 0, seed2: int = 0) -> Callable[..., Any]:
        def call(shape: Any) -> Any:
            return normal(shape)

        return call

    def uniforms(seed: int = 0, seed2: int = 0) -> Callable[..., Any]:
        def call(shape: Any) -> Any:
            return uniform(shape)

        return call

    def integers(seed: int = 0, seed2: int = 0) -> Callable[..., Any]:
        def call(shape: Any, low: Any, high: Any) -> Any:
            return low + ops.floor(uniform(shape) * (high - low)).to(ms.int32)

        return call

    def coins(seed: int = 0, offset: int = 0) -> Callable[..., Any]:
        def call(x: Any, p: Any) -> Any:
            return (uniform(x.shape) < p).to(x.dtype)

        return call

    return {ops.StandardNormal: normals, ops.UniformReal: uniforms, ops.UniformInt: integers, Bernoulli: coins}


def _lookup() -> Callable[..., Any]:
    """Return an embedding lookup with a dense gradient, since sparse gradients cannot be accumulated."""

    def call(table: Any, ids: Any, offset: Any) -> Any:
        return ops.gather(table, ids - offset, 0)

    return call


def _gather() -> Callable[..., Any]:
    def call(table: Any, ids: Any, axis: Any) -> Any:
        return ops.gather(table, ids, axis)

    return call


PADS = {mode: PadV3(mode, True) for mode in ("constant", "reflect", "edge", "circular")}


def _pad(mode: str = "constant", paddings_contiguous: bool = True) -> Callable[..., Any]:
    """Return a padding by concatenation: the gradient of MindSpore's own is wrong from its second use on."""
    given = PADS[mode]

    def join(x: Any, paddings: Any, value: Any = None) -> Any:
        if value is None:
            value = 0
        for number in range(len(paddings) // 2):
            axis = x.ndim - 1 - number
            x = _longer(x, axis, paddings[2 * number], value, True)
            x = _longer(x, axis, paddings[2 * number + 1], value, False)
        return x

    return join if mode == "constant" else given


def _longer(x: Any, axis: int, count: int, value: Any, is_before: bool) -> Any:
    """Return `x` with `count` rows more (or fewer, if negative) at one end of an axis."""
    if count == 0:
        return x
    if count < 0:
        return ops.narrow(x, axis, -count if is_before else 0, x.shape[axis] + count)
    more = ops.zeros((*x.shape[:axis], count, *x.shape[axis + 1 :]), x.dtype) + value
    return ops.cat((more, x) if is_before else (x, more), axis)
