"""Vocabulary-parallel embedding and cross-entropy loss, built on `ctx.Sum`.

Each partition holds a range of rows of the table. The loss all-reduces `parts + 1` values per token instead of the
logits. Operands are tiled explicitly, because MindSpore's CPU kernels do not vectorize a broadcast. On an
accelerator, the partitions run as Python, and the loss is chunked and follows `precision.compute`.
"""

import math
from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import Any

import mindspore as ms
import numpy as np
from mindspore import Parameter, Tensor, mint, nn, ops
from mindspore.common.initializer import initializer

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.compute.cells.half_storage import read_rows
from workers.compute.device.interface import get_target
from workers.compute.device.runtime import is_cpu_target, is_graph_mode
from workers.compute.operators.ascend import CROSS_ENTROPY
from workers.compute.operators.attention import BlockwiseAttention
from workers.compute.operators.device_logits import DeviceLogits
from workers.compute.operators.fused import OperatorSelector
from workers.compute.operators.grouped import GroupedLinear
from workers.compute.operators.logits import ChunkedLogits
from workers.compute.operators.tiles import check_tile_size
from workers.program import Program

SumFactory = Callable[[Sequence[nn.Cell]], nn.Cell]
NAN = float("nan")
MAX_CPU_LOGITS = 1 << 29
"""From this many logits in a partition on, which take 2 GiB, MindSpore's CPU gradient of `gather_nd` fails."""
DEFAULT_CHUNK_SIZE = 1024
_cast = ops.Cast()
_gather_nd = ops.GatherNd()
_masked_fill = ops.MaskedFill()


class TablePartition(nn.Cell):  # type: ignore[misc]
    """One range of rows of a table."""

    _reads_stored_weights = True

    def __init__(self, tables: Sequence[Parameter], index: int) -> None:
        super().__init__()
        sizes = [table.shape[0] for table in tables]
        self.weight = tables[index]
        self.begin = sum(sizes[:index])
        self.size = sizes[index]
        self.vocab_size = sum(sizes)
        self.has_half_storage = False
        """Set by the block executor, which then runs the cell as Python."""
        self.is_eager_ascend = get_target() == "Ascend" and not is_graph_mode()
        if not is_cpu_target():  # a graph would be compiled for each length, and launch the same kernels
            self.muster_eager = True

    def locate(self, ids: Tensor) -> tuple[Tensor, Tensor]:
        """Return each id's local row and a factor: 1 in this partition, 0 in another, NaN outside the vocabulary."""
        if self.is_eager_ascend:  # the operators below would upload their scalars, and wait for the device each time
            rows = (ids - self.begin).clamp(0, self.size - 1)
            is_valid = ids.clamp(0, self.vocab_size - 1) == ids
            return rows, _cast(rows + self.begin == ids, ms.float32) / _cast(is_valid, ms.float32)
        rows = ops.minimum(ops.maximum(ids - self.begin, 0), self.size - 1)
        is_invalid = ops.logical_or(ids < 0, ids >= self.vocab_size)
        return rows, _masked_fill(_cast(rows + self.begin == ids, ms.float32), is_invalid, NAN)


class EmbeddingPartition(TablePartition):
    """Looks up the ids in its range."""

    def __init__(
        self, tables: Sequence[Parameter], index: int, padding_idx: int | None, cpu_kernels: Any = None
    ) -> None:
        super().__init__(tables, index)
        self.cpu_kernels = cpu_kernels
        if padding_idx is not None and padding_idx < 0:
            padding_idx += self.vocab_size
        self.padding_idx = padding_idx

    def construct(self, ids: Tensor) -> Tensor:
        """Return the embeddings, with zeros for the ids of other partitions."""
        rows, factor = self.locate(_cast(ids, ms.int32).reshape(-1, 1))
        width = self.weight.shape[1]
        found = self.look_up(rows.reshape(-1)) * ops.tile(factor, (1, width))
        if self.padding_idx is not None:
            is_padding = ops.tile(rows + self.begin == self.padding_idx, (1, width))
            found = ops.select(is_padding, ops.stop_gradient(found), found)
        return found.reshape((*ids.shape, width))

    def look_up(self, rows: Tensor) -> Tensor:
        """Return rows of the partition. CANN would compile `gather` and its gradient for each shape."""
        if self.cpu_kernels is not None:
            return self.cpu_kernels.look_up(self.weight, rows)
        if self.has_half_storage:
            return read_rows(self.weight, rows)
        if self.is_eager_ascend:
            return mint.nn.functional.embedding(rows, self.weight)
        return ops.gather(self.weight, rows, 0)


class LogitsPartition(TablePartition):
    """Computes and reduces the logits in its range."""

    def __init__(self, tables: Sequence[Parameter], index: int) -> None:
        super().__init__(tables, index)
        self.project = ops.MatMul(transpose_b=True)
        self.row_max = ops.ArgMaxWithValue(1, keep_dims=True)
        self.column = Tensor(np.eye(1, len(tables), index, np.float32))

    def construct(
        self, hidden: Tensor, labels: Tensor, counted: Tensor = None, chunked: ChunkedLogits | None = None
    ) -> Tensor:
        """Return the logsumexp in this partition's column, the target logit in the last one, and zeros elsewhere.

        `chunked` is an argument, because as a child it would keep the calls without it from being compiled.
        """
        rows, factor = self.locate(labels)
        if chunked is None:
            logsumexp, target = self.reduce_logits(hidden, rows)
        else:
            logsumexp, target = chunked.reduce(hidden, self.weight, rows, counted)
        return ops.concat((logsumexp * self.column, target * factor), 1)

    def reduce_logits(self, hidden: Tensor, rows: Tensor) -> tuple[Tensor, Tensor]:
        """Return each token's logsumexp and its logit at `rows`, from all logits at once."""
        logits = _cast(self.project(hidden, self.weight), ms.float32)
        shift = ops.stop_gradient(self.row_max(logits)[1])
        total = ops.exp(logits - ops.tile(shift, (1, self.size))).sum(1, keepdims=True)
        # The gradient of gather_elements would keep the logits in memory.
        target = _gather_nd(logits, ops.concat((_number_rows(rows.shape[0]), rows), 1)).reshape(-1, 1)
        return ops.log(total) + shift, target


@ops.constexpr  # type: ignore[untyped-decorator]
def _number_rows(count: int) -> Tensor:
    return Tensor(np.arange(count, dtype=np.int32)[:, None])


class VocabEmbedding(nn.Cell):  # type: ignore[misc]
    """An embedding whose table is partitioned by rows. It sums the lookups of all partitions."""

    def __init__(
        self,
        make_sum: SumFactory,
        tables: Sequence[Parameter],
        padding_idx: int | None = None,
        operators: OperatorSelector | None = None,
    ) -> None:
        super().__init__()
        cpu_kernels = operators.cpu_kernels if operators else None
        self.partitions = make_sum(
            [EmbeddingPartition(tables, index, padding_idx, cpu_kernels) for index in range(len(tables))]
        )

    def construct(self, ids: Tensor) -> Tensor:
        """Return the embeddings."""
        return self.partitions(ids)


class VocabCrossEntropy(nn.Cell):  # type: ignore[misc]
    """The cross-entropy of an output layer that is partitioned by vocabulary. See Context.VocabCrossEntropy."""

    def __init__(  # noqa: PLR0913
        self,
        make_sum: SumFactory,
        tables: Sequence[Parameter],
        ignore_index: int,
        reduction: str = "sum",
        chunk_size: int | None = None,
        operators: OperatorSelector | None = None,
        *,
        z_loss: object = 0.0,
    ) -> None:
        super().__init__()
        if reduction not in ("sum", "none"):
            raise ProgramError(Reason.of("vocabulary_reduction", reduction=repr(reduction)))
        if not (isinstance(z_loss, int | float | np.number) and 0 <= z_loss < math.inf):
            raise ProgramError(Reason.of("vocabulary_z_loss", value=repr(z_loss)))
        self.partitions = make_sum([LogitsPartition(tables, index) for index in range(len(tables))])
        self.cpu_kernels = operators.cpu_kernels if operators else None
        size = DEFAULT_CHUNK_SIZE if chunk_size is None else chunk_size
        self.chunked = self.cpu_kernels or _create_chunked(size, operators)
        self.ignore_index = ignore_index
        self.reduction = reduction
        self.z_loss = float(z_loss)
        self.is_chunked = chunk_size is not None or not is_cpu_target() or self.cpu_kernels is not None
        self.max_rows = max(table.shape[0] for table in tables)

    def construct(self, hidden: Tensor, labels: Tensor) -> Any:
        """Return the summed loss and the number of labels that are not ignored, or the loss of each label."""
        hidden = hidden.reshape(-1, hidden.shape[-1])
        shape = labels.shape
        labels = _cast(labels, ms.int32).reshape(hidden.shape[0], 1)
        counted = _cast(ops.logical_not(labels == self.ignore_index), ms.int32)  # `!=` would upload its scalar
        is_chunked = self.is_chunked or hidden.shape[0] * self.max_rows >= MAX_CPU_LOGITS
        columns = self.partitions(hidden, labels * counted, *((counted, self.chunked) if is_chunked else ()))
        weights = _cast(counted, ms.float32)
        if self.cpu_kernels is None:
            logsumexps = ops.logsumexp(columns[:, :-1], 1, True)
        else:
            logsumexps = self.cpu_kernels.logsumexp(columns[:, :-1])
        losses = logsumexps - columns[:, -1:]
        if self.z_loss:  # adds exactly zero, with the gradient of z_loss × logsumexp²
            fixed = ops.stop_gradient(logsumexps)
            losses = losses + (logsumexps - fixed) * (fixed * (2 * self.z_loss))
        losses = losses * weights
        if self.reduction == "none":
            return losses.reshape(shape)
        if self.cpu_kernels is None:
            return losses.sum(), weights.sum()
        return self.cpu_kernels.sum(losses), self.cpu_kernels.sum(weights)


def _create_chunked(chunk_size: int, operators: OperatorSelector | None) -> nn.Cell:
    if is_cpu_target():
        return ChunkedLogits(chunk_size)
    check_tile_size("chunk_size", chunk_size)
    operators = operators or OperatorSelector("fp32")
    return DeviceLogits(operators.dtype, operators.select(CROSS_ENTROPY))


def refuse_uncompilable_cells(program: Program) -> None:
    """Raise ProgramError for the cells of `ctx` that graph mode lacks. There, `ctx.Sum` takes only one tensor."""
    roots = [root for root in (program.network, program.loss) if isinstance(root, nn.Cell)]
    for cell in (cell for root in roots for _, cell in root.cells_and_names()):
        if isinstance(cell, VocabCrossEntropy):
            raise ProgramError(Reason.of("vocabulary_graph"))
        if isinstance(cell, BlockwiseAttention):
            raise ProgramError(Reason.of("attention_graph"))
        if isinstance(cell, GroupedLinear):
            raise ProgramError(Reason.of("grouped_graph"))


def create_tables(vocab_size: int, width: int, parts: int, init: Any) -> list[Parameter]:
    """Return the partitions of a table. Their row counts differ by at most one."""
    if not 1 <= parts <= vocab_size:
        raise ProgramError(Reason.of("vocabulary_parts", parts=parts, size=vocab_size))
    bounds = [vocab_size * index // parts for index in range(parts + 1)]
    return [Parameter(initializer(init, (end - begin, width))) for begin, end in pairwise(bounds)]
