"""Stateless replacements for MindSpore's random, sparse-gradient and padding primitives.

Each factory takes the primitive's constructor arguments and returns a compilable function with its call signature.

Replaced operators are compared with MindSpore's on edge inputs, because the conformance check sees only the first
steps' inputs. Two differences remain. A random integer has 24 random bits, so a range of more than 16,777,216 values
has gaps; a second draw would change all hashes. And a probability above 1 or an empty range raises no error, because a
graph cannot check a tensor's value.
"""

from collections.abc import Callable
from typing import Any

import mindspore as ms
from mindspore import ops
from mindspore.ops.operations.math_ops import Bernoulli
from mindspore.ops.operations.nn_ops import PadV3

from workers.compute.rng.dropout import HashDropoutOf, HashNormal, HashUniform

Maker = Callable[..., Callable[..., Any]]
cast = ops.Cast()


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
            output, mask = dropout(x, 1.0 - keep_prob, 2)
            return output, ops.broadcast_to(mask.to(ms.bool_), x.shape)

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
            first = cast(low, ms.int64)  # the width of the range may not fit 32 bits
            width = (cast(high, ms.int64) - first).to(ms.float32)
            return (first + ops.floor(uniform(shape) * width).to(ms.int64)).to(ms.int32)

        return call

    def coins(seed: int = 0, offset: int = 0) -> Callable[..., Any]:
        def call(x: Any, p: Any) -> Any:
            return (uniform(x.shape) < p).to(x.dtype).reshape(x.shape)

        return call

    return {ops.StandardNormal: normals, ops.UniformReal: uniforms, ops.UniformInt: integers, Bernoulli: coins}


def _lookup() -> Callable[..., Any]:
    """Return an embedding lookup with a dense gradient, since sparse gradients cannot be accumulated."""

    def call(table: Any, ids: Any, offset: Any) -> Any:
        return _gather_in_range(table, ids - offset, 0)

    return call


def _gather() -> Callable[..., Any]:
    def call(table: Any, ids: Any, axis: Any) -> Any:
        return _gather_in_range(table, ids, int(axis) % table.ndim)

    return call


def _gather_in_range(table: Any, ids: Any, axis: int) -> Any:
    """Return zeros for the ids that are out of range, which add nothing to the gradient."""
    is_valid = ops.logical_and(ids >= 0, ids < table.shape[axis])
    rows = ops.gather(table, ops.select(is_valid, ids, ops.zeros_like(ids)), axis)
    is_kept = is_valid.reshape((1,) * axis + ids.shape + (1,) * (table.ndim - axis - 1))
    return ops.select(ops.broadcast_to(is_kept, rows.shape), rows, ops.zeros_like(rows))


PADS = {mode: (PadV3(mode, False), PadV3(mode, True)) for mode in ("constant", "reflect", "edge", "circular")}


def _pad(mode: str = "constant", paddings_contiguous: bool = True) -> Callable[..., Any]:
    """Return a padding by concatenation: the gradient of MindSpore's own is wrong from its second use on."""
    given = PADS[mode][int(paddings_contiguous)]

    def join(x: Any, paddings: Any, value: Any = None) -> Any:
        if value is None:
            value = 0
        axes = len(paddings) // 2
        for number in range(axes):
            before = paddings[2 * number if paddings_contiguous else number]
            after = paddings[2 * number + 1 if paddings_contiguous else axes + number]
            axis = x.ndim - 1 - number
            if before == -x.shape[axis]:  # an empty tensor cannot be sliced out
                x = _longer(_longer(x, axis, after, value, False), axis, before, value, True)
            else:
                x = _longer(_longer(x, axis, before, value, True), axis, after, value, False)
        return x

    return join if mode == "constant" else given


def pad_uncompiled(primitive: PadV3, x: Any, paddings: Any, *value: Any) -> Any:
    """Call PadV3 in PyNative mode, where its output is wrong only if it crops, and a backward pass has run."""
    crops = primitive.mode == "constant" and isinstance(paddings, tuple | list) and any(size < 0 for size in paddings)
    if crops:
        return _pad("constant", primitive.paddings_contiguous)(x, paddings, *value)
    return ops.Primitive.__call__(primitive, x, paddings, *value)


def _longer(x: Any, axis: int, count: int, value: Any, is_before: bool) -> Any:
    """Return `x` with `count` rows more (or fewer, if negative) at one end of an axis."""
    if count == 0:
        return x
    if count < 0:
        return ops.narrow(x, axis, -count if is_before else 0, x.shape[axis] + count)
    more = ops.zeros((*x.shape[:axis], count, *x.shape[axis + 1 :]), x.dtype) + value
    return ops.cat((more, x) if is_before else (x, more), axis)
