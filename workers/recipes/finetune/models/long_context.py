"""Forms of the layers that need less activation memory, for sequences with blockwise attention."""

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from mindspore import Tensor, float32, nn, ops

from .decoder import Decoder
from .layers import MLP, HeadNorm, RMSNorm
from .operators import IS_CPU, broadcast, cast, matmul, rms_norm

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
                ctx.eager(layer)


def replace_operators(layer: nn.Cell) -> None:
    """Replace the portable norms and the gates within a layer."""
    for _, cell in list(layer.cells_and_names()):
        if isinstance(cell, RMSNorm | HeadNorm) and cell.normalize is rms_norm:
            cell.normalize = RecomputedNorm()
        elif isinstance(cell, MLP) and IS_CPU:
            cell.glu = ChunkedGate(cell.glu)


def split_rows(elements: int, *matrices: Any) -> Iterator[list[Any]]:
    """Yield views of equal ranges of the rows. A range of the first matrix has about this many elements."""
    rows, width = matrices[0].shape
    step = max(1, elements // width)
    return ([x[begin : begin + step] for x in matrices] for begin in range(0, rows, step))


class RecomputedNorm(nn.Cell):  # type: ignore[misc]
    """`rms_norm`, which saves only its input for the backward pass."""

    def construct(self, x: Tensor, weight: Tensor, eps: float) -> Tensor:
        return rms_norm(x, weight, eps)

    def bprop(self, x: Tensor, weight: Tensor, eps: float, out: Tensor, gradient: Tensor) -> tuple[Tensor | None, ...]:
        chunks = split_rows(CHUNK_ELEMENTS, x, gradient)
        d_x, d_weight = zip(*(differentiate_norm(a, d, weight, eps) for a, d in chunks), strict=True)
        return cast(ops.concat(d_x), x.dtype), ops.stack(d_weight).sum(0), None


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
