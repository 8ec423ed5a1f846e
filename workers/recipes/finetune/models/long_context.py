"""Forms of the layers that need less activation memory, for sequences with blockwise attention."""

from typing import TYPE_CHECKING

from mindspore import Tensor, float32, nn, ops

from .decoder import Decoder
from .experts import ExpertPartition
from .host_forms import (
    HostMoveRows,
    HostRotary,
    HostSwiGLU,
    allocate,
    differentiate_norm_into,
    has_host_memory,
    ignoring_overflow,
    split_rows,
)
from .layers import MLP, HeadNorm, RMSNorm, RotaryHeads
from .operators import IS_CPU, SwiGLU, broadcast, cast, matmul, rms_norm

if TYPE_CHECKING:
    from muster import Context

CHUNK_ELEMENTS = 1 << 19 if IS_CPU else 1 << 26
"""A chunk fits a CPU's cache. On an accelerator, each chunk would launch its own kernels."""


def reduce_activations(ctx: "Context", network: nn.Cell) -> None:
    """Give blockwise decoders these forms, and keep them uncompiled: a graph holds the operands of its last run."""
    for _, decoder in list(network.cells_and_names()):
        if isinstance(decoder, Decoder) and decoder.is_blockwise:
            for layer in decoder.list_blocks():
                replace_operators(layer)
                if has_host_memory() and ctx.compute_dtype == float32:
                    use_host_forms(layer)
                ctx.eager(layer)


def replace_operators(layer: nn.Cell) -> None:
    """Replace the portable norms and the gates within a layer."""
    for _, cell in list(layer.cells_and_names()):
        if isinstance(cell, RMSNorm | HeadNorm) and cell.normalize is rms_norm:
            cell.normalize = RecomputedNorm()
        elif isinstance(cell, MLP) and IS_CPU:
            cell.glu = ChunkedGate(cell.glu)


def use_host_forms(layer: nn.Cell) -> None:
    """Replace operators within a layer by those of host_forms.py."""
    for _, cell in list(layer.cells_and_names()):
        if isinstance(cell, RMSNorm | HeadNorm) and isinstance(cell.normalize, RecomputedNorm):
            cell.normalize = HostNorm()
        elif isinstance(cell, RotaryHeads):
            cell.rotations = tuple(HostRotary((each.cos, each.sin, each.rotate_half)) for each in cell.rotations)
        elif isinstance(cell, ExpertPartition):
            cell.move = HostMoveRows()
            cell.glu = HostSwiGLU() if isinstance(cell.glu, SwiGLU) else cell.glu


class RecomputedNorm(nn.Cell):  # type: ignore[misc]
    """`rms_norm`, which saves only its input for the backward pass."""

    def construct(self, x: Tensor, weight: Tensor, eps: float) -> Tensor:
        return rms_norm(x, weight, eps)

    def bprop(self, x: Tensor, weight: Tensor, eps: float, out: Tensor, gradient: Tensor) -> tuple[Tensor | None, ...]:
        chunks = split_rows(CHUNK_ELEMENTS, x, gradient)
        d_x, d_weight = zip(*(differentiate_norm(a, d, weight, eps) for a, d in chunks), strict=True)
        return cast(ops.concat(d_x), x.dtype), ops.stack(d_weight).sum(0), None


class HostNorm(RecomputedNorm):
    """Writes the gradients of all chunks into one tensor. See host_forms.py."""

    def bprop(self, x: Tensor, weight: Tensor, eps: float, out: Tensor, gradient: Tensor) -> tuple[Tensor | None, ...]:
        d_x, memory = allocate(x.shape)
        chunks = split_rows(CHUNK_ELEMENTS, memory, x.asnumpy(), gradient.asnumpy())
        with ignoring_overflow():
            d_weight = [differentiate_norm_into(into, a, d, weight.asnumpy(), eps) for into, a, d in chunks]
        return d_x, ops.stack(d_weight).sum(0), None


def differentiate_norm(x: Tensor, gradient: Tensor, weight: Tensor, eps: float) -> tuple[Tensor, Tensor]:
    """Return the gradients of the input and the weight of `rms_norm`, in float32."""
    (rows, width) = x.shape
    x = cast(x, float32)
    gradient = cast(gradient, float32)
    scale = broadcast(ops.rsqrt((x * x).sum(1, keepdims=True) / width + eps), (1, width))
    unit = x * scale
    d_unit = gradient * broadcast(weight.reshape(1, -1), (rows, 1))
    along = broadcast((unit * d_unit).sum(1, keepdims=True) / width, (1, width))
    return (d_unit - unit * along) * scale, matmul(ops.ones((1, rows), float32), gradient * unit)[0]


class ChunkedGate(nn.Cell):  # type: ignore[misc]
    """A gated linear unit whose gradient has temporaries for only a few tokens at a time."""

    def __init__(self, glu: nn.Cell) -> None:
        super().__init__()
        self.glu = glu

    def construct(self, gate: Tensor, up: Tensor) -> Tensor:
        return self.glu.construct(gate, up)

    def bprop(self, gate: Tensor, up: Tensor, out: Tensor, gradient: Tensor) -> tuple[Tensor, Tensor]:
        # A layer's memory peaks here. Joining the chunks would hold a gradient twice, so they are written in place.
        # The incoming gradient is the down projection's result, which nothing else reads, so it becomes that of `up`.
        totals: list[Tensor] = []
        begin = 0
        for g, u, d in split_rows(CHUNK_ELEMENTS, gate, up, gradient):
            chunks = self.glu.bprop(g, u, None, d)
            totals = totals or [ops.zeros(gate.shape, chunks[0].dtype), cast(gradient, chunks[1].dtype)]
            for total, chunk in zip(totals, chunks, strict=True):
                total[begin : begin + g.shape[0]] = chunk
            begin += g.shape[0]
        return totals[0], totals[1]
