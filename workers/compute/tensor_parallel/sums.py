"""`ctx.Sum`: a tensor-parallel sum of cells that share one input.

Outputs and input gradients are both summed in a fixed tree order, so results are bitwise identical for any assignment
of partitions to ranks.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from mindspore import Parameter, Tensor, nn, ops

from workers.collectives.tensor_parallel import TensorParallelGroup
from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.compute.device.arrays import LINK
from workers.compute.internals.cells import get_children
from workers.numerics.reduction import Subtree, cover, split
from workers.program import Program

Leaves = Sequence[nn.Cell] | Mapping[int, nn.Cell]
"""Partitions by index."""


class FanOut(nn.Cell):  # type: ignore[misc]
    """Duplicates its input and sums the two gradients explicitly, since autodiff would choose its own order."""

    def construct(self, x: Tensor) -> tuple[Tensor, Tensor]:
        """Return the input twice."""
        return x, x

    def bprop(self, x: Tensor, out: Any, gradients: tuple[Tensor, Tensor]) -> tuple[Tensor]:
        """Return the sum of both gradients."""
        return (gradients[0] + gradients[1],)


class Pair(nn.Cell):  # type: ignore[misc]
    """A summation tree node that adds the outputs of two cells for the same input."""

    def __init__(self, left: nn.Cell, right: nn.Cell) -> None:
        super().__init__(auto_prefix=False)
        self.twice = FanOut()
        self.left = left
        self.right = right

    def construct(self, x: Tensor) -> Tensor:
        """Return the sum."""
        one, other = self.twice(x)
        return self.left(one) + self.right(other)


class CopyToPartitions(nn.Cell):  # type: ignore[misc]
    """Entry to a tensor-parallel region: identity in the forward pass, all-reduce in the backward pass."""

    def __init__(self, tp_group: TensorParallelGroup, count: int, subtrees: int) -> None:
        super().__init__()
        self.subtrees = subtrees
        self.add = _make_all_reduce(tp_group, count)

    def construct(self, x: Tensor) -> tuple[Tensor, ...]:
        """Return the input once for each subtree."""
        return (x,) * self.subtrees

    def bprop(self, x: Tensor, out: Any, gradients: tuple[Tensor, ...]) -> tuple[Tensor]:
        """All-reduce the input gradients."""
        return (self.add(_stack_sums(gradients)),)


class ReduceFromPartitions(nn.Cell):  # type: ignore[misc]
    """Exit from a tensor-parallel region: all-reduce in the forward pass, identity in the backward pass."""

    def __init__(self, tp_group: TensorParallelGroup, count: int) -> None:
        super().__init__()
        self.add = _make_all_reduce(tp_group, count)

    def construct(self, sums: tuple[Tensor, ...]) -> Tensor:
        """All-reduce the partial sums."""
        return self.add(_stack_sums(sums))

    def bprop(self, sums: tuple[Tensor, ...], out: Any, gradient: Tensor) -> tuple[tuple[Tensor, ...]]:
        """Return the gradient of the sum for each subtree."""
        return ((gradient,) * len(sums),)


def _stack_sums(sums: tuple[Tensor, ...]) -> Tensor:
    """Stack the partial sums, because MindSpore passes only one tensor to the Python operator."""
    return sums[0] if len(sums) == 1 else ops.stack(sums)


def _make_all_reduce(tp_group: TensorParallelGroup, count: int) -> Any:
    """Return a custom operator that all-reduces the output of `_stack_sums`."""
    number = next(tp_group.sums)
    is_one = len(cover(count, *tp_group.parts(count))) == 1

    def add(given: Any) -> Any:
        total = tp_group.add(number, count, *([given] if is_one else given))
        if LINK.is_copying:  # MindSpore runs this operator on the host, and inserts the copies
            LINK.downloaded += given.nbytes
            LINK.uploaded += total.nbytes
        return total

    return ops.Custom(add, lambda shape: shape if is_one else shape[1:], lambda kind: kind, func_type="pyfunc")


class Sum(nn.Cell):  # type: ignore[misc]
    """See Context.Sum. It holds all partitions during `build`, so user code sees the whole network."""

    def __init__(self, parts: Sequence[nn.Cell], tp_group: TensorParallelGroup) -> None:
        super().__init__()
        if not parts or not all(isinstance(part, nn.Cell) for part in parts):
            raise ProgramError(Reason.of("refused_sum"))
        if len(parts) < tp_group.ranks:
            raise ProgramError(Reason.of("refused_few_parts", parts=len(parts), tensor=tp_group.ranks))
        refuse_shared([part.get_parameters() for part in parts])
        self.local_span = tp_group.parts(len(parts))
        for number in range(len(parts)):
            if any(isinstance(cell, Sum) for _, cell in parts[number].cells_and_names()):
                raise ProgramError(Reason.of("refused_sum_in_sum"))
            self.insert_child_to_cell(str(number), parts[number])
        nodes = cover(len(parts), *tp_group.parts(len(parts)))
        # A plain list keeps parameter names independent of the assignment of partitions.
        self.subtrees = [tree(Pair, parts, node) for node in nodes]
        self.is_whole = tp_group.ranks == 1
        if not self.is_whole:
            self.spread = CopyToPartitions(tp_group, len(parts), len(nodes))
            self.gather = ReduceFromPartitions(tp_group, len(parts))

    @property
    def parts(self) -> dict[int, nn.Cell]:
        """This rank's partitions by index."""
        return {int(name): cell for name, cell in get_children(self).items() if name.isdigit()}

    def construct(self, x: Tensor) -> Tensor:
        """Return the sum of all partitions' outputs."""
        if self.is_whole:
            return self.subtrees[0](x)
        inputs = self.spread(x)
        sums = ()  # unannotated, because MindSpore cannot compile annotations
        for index, subtree in enumerate(self.subtrees):
            sums += (subtree(inputs[index]),)  # type: ignore[assignment]
        return self.gather(sums)


def drop_remote_partitions(program: Program) -> Program:
    """Remove from each `ctx.Sum` the partitions that other ranks compute, and their declared buffers."""
    roots = [root for root in (program.network, program.loss) if isinstance(root, nn.Cell)]
    dropped: set[str] = set()
    for each in [cell for root in roots for _, cell in root.cells_and_names() if isinstance(cell, Sum)]:
        for number in each.parts.keys() - range(*each.local_span):
            dropped.update(item.name for item in get_children(each).pop(str(number)).get_parameters())
    return replace(program, buffers={name: kind for name, kind in program.buffers.items() if name not in dropped})


def refuse_shared(groups: Sequence[Iterable[Parameter]]) -> None:
    """Raise ProgramError if a parameter is tied across groups that may be on different ranks."""
    owners: dict[int, int] = {}
    for number, group in enumerate(groups):
        for item in group:
            if owners.setdefault(id(item), number) != number:
                raise ProgramError(Reason.of("refused_tied", weight=item.name))


def refuse_tied(network: nn.Cell) -> None:
    """Raise ProgramError if a parameter is tied between a partition and the rest of the network."""
    parts = [part for _, cell in network.cells_and_names() if isinstance(cell, Sum) for part in cell.parts.values()]
    if parts:
        refuse_shared([_outside_of_sums(network), *(part.get_parameters() for part in parts)])


def _outside_of_sums(cell: nn.Cell) -> Iterator[Parameter]:
    if not isinstance(cell, Sum):
        yield from cell.get_parameters(expand=False)
        for child in cell.name_cells().values():
            yield from _outside_of_sums(child)


def tree(node_of: Callable[[nn.Cell, nn.Cell], nn.Cell], leaves: Leaves, node: Subtree) -> nn.Cell:
    """Recursively build the cell for a node of the summation tree."""
    begin, end = node
    if end - begin == 1:
        return leaves[begin]
    middle = split(begin, end)
    return node_of(tree(node_of, leaves, (begin, middle)), tree(node_of, leaves, (middle, end)))
