"""What does `ctx.Sum` compute, on one rank and on several?

Every part gets the same input, and what the parts return is added along the canonical tree: the same bits, whichever
rank holds which parts. Gradients of the input are added alike. It must not know how ranks exchange.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from mindspore import Parameter, Tensor, nn, ops

from workers.collectives.row import Row
from workers.errors import ProgramError
from workers.numerics.reduction import Subtree, cover, split
from workers.program import Program

Leaves = Sequence[nn.Cell] | Mapping[int, nn.Cell]
"""The parts of a tree, by their numbers."""


class Twice(nn.Cell):  # type: ignore[misc]
    """Gives its input twice, and adds the two gradients: MindSpore would choose an order of its own."""

    def construct(self, x: Tensor) -> tuple[Tensor, Tensor]:
        """Return the input twice."""
        return x, x

    def bprop(self, x: Tensor, out: Any, gradients: tuple[Tensor, Tensor]) -> tuple[Tensor]:
        """Return the sum of both gradients."""
        return (gradients[0] + gradients[1],)


class Pair(nn.Cell):  # type: ignore[misc]
    """A node of the tree: adds what two cells give for the same input."""

    def __init__(self, left: nn.Cell, right: nn.Cell) -> None:
        super().__init__(auto_prefix=False)
        self.twice, self.left, self.right = Twice(), left, right

    def construct(self, x: Tensor) -> Tensor:
        """Return the sum."""
        one, other = self.twice(x)
        return self.left(one) + self.right(other)


class Spread(nn.Cell):  # type: ignore[misc]
    """Gives the input to each subtree of this rank; its gradient is the sum over the parts of all ranks."""

    def __init__(self, row: Row, count: int, subtrees: int) -> None:
        super().__init__()
        self.subtrees = subtrees
        self.add = _adder(row, count)

    def construct(self, x: Tensor) -> tuple[Tensor, ...]:
        """Return the input once for each subtree."""
        return (x,) * self.subtrees

    def bprop(self, x: Tensor, out: Any, gradients: tuple[Tensor, ...]) -> tuple[Tensor]:
        """Return the sum of all parts' gradients."""
        return (self.add(_together(gradients)),)


class Gather(nn.Cell):  # type: ignore[misc]
    """Adds what the subtrees of all ranks gave."""

    def __init__(self, row: Row, count: int) -> None:
        super().__init__()
        self.add = _adder(row, count)

    def construct(self, sums: tuple[Tensor, ...]) -> Tensor:
        """Return the sum of all parts."""
        return self.add(_together(sums))

    def bprop(self, sums: tuple[Tensor, ...], out: Any, gradient: Tensor) -> tuple[tuple[Tensor, ...]]:
        """Return the gradient of the sum for each subtree."""
        return ((gradient,) * len(sums),)


def _together(sums: tuple[Tensor, ...]) -> Tensor:
    """Return the sums of this rank's subtrees as one tensor: MindSpore gives functions of Python no more."""
    return sums[0] if len(sums) == 1 else ops.stack(sums)


def _adder(row: Row, count: int) -> Any:
    """Return the operator that adds what `_together` gives to what the other ranks have."""
    number, is_one = next(row.sums), len(cover(count, *row.parts(count))) == 1

    def add(given: Any) -> Any:
        return row.add(number, count, *([given] if is_one else given))

    return ops.Custom(add, lambda shape: shape if is_one else shape[1:], lambda kind: kind, func_type="pyfunc")


class Sum(nn.Cell):  # type: ignore[misc]
    """See Context.Sum. It holds all partitions during `build`, so user code sees the whole network."""

    def __init__(self, parts: Sequence[nn.Cell], row: Row) -> None:
        super().__init__()
        if not parts or not all(isinstance(part, nn.Cell) for part in parts):
            raise ProgramError("ctx.Sum takes a list of cells, of which each gets the same input")
        if len(parts) < row.ranks:
            raise ProgramError(f"a ctx.Sum has {len(parts)} parts, and layout.tensor is {row.ranks}: make as many "
                               "parts as ranks, or more, or lower layout.tensor")  # fmt: skip
        refuse_shared([part.get_parameters() for part in parts])
        self.local_span = row.parts(len(parts))
        for number in range(len(parts)):
            if any(isinstance(cell, Sum) for _, cell in parts[number].cells_and_names()):
                raise ProgramError("a ctx.Sum has a part with a ctx.Sum in it; make one sum of both")
            self.insert_child_to_cell(str(number), parts[number])
        nodes = cover(len(parts), *row.parts(len(parts)))
        # A list, so that the names of the parts' parameters do not depend on who holds which parts.
        self.subtrees = [tree(Pair, parts, node) for node in nodes]
        self.is_whole = row.ranks == 1
        if not self.is_whole:
            self.spread, self.gather = Spread(row, len(parts), len(nodes)), Gather(row, len(parts))

    @property
    def parts(self) -> dict[int, nn.Cell]:
        """This rank's parts by their numbers."""
        return {int(name): cell for name, cell in self.name_cells().items() if name.isdigit()}

    def construct(self, x: Tensor) -> Tensor:
        """Return the sum of what all parts give."""
        if self.is_whole:
            return self.subtrees[0](x)
        inputs = self.spread(x)
        sums = ()  # without its type: MindSpore compiles no annotations
        for index, subtree in enumerate(self.subtrees):
            sums += (subtree(inputs[index]),)  # type: ignore[assignment]
        return self.gather(sums)


def drop_remote_partitions(program: Program) -> Program:
    """Remove from each `ctx.Sum` the partitions that other ranks compute, and their declared buffers."""
    roots = [root for root in (program.network, program.loss) if isinstance(root, nn.Cell)]
    dropped = set[str]()
    for each in [cell for root in roots for _, cell in root.cells_and_names() if isinstance(cell, Sum)]:
        for number in each.parts.keys() - range(*each.local_span):
            dropped.update(item.name for item in each._cells.pop(str(number)).get_parameters())
    return replace(program, buffers={name: kind for name, kind in program.buffers.items() if name not in dropped})


def refuse_shared(groups: Sequence[Iterable[Parameter]]) -> None:
    """ProgramError for a weight in several of these groups, which may be on different ranks."""
    owners = dict[int, int]()
    for number, group in enumerate(groups):
        for item in group:
            if owners.setdefault(id(item), number) != number:
                raise ProgramError(f"the weight {item.name} is in two cells that may be on different ranks; give each "
                                   "its own, or put both into one cell")  # fmt: skip


def refuse_tied(network: nn.Cell) -> None:
    """ProgramError for a weight that a part of a sum shares with cells outside of all sums."""
    parts = [part for _, cell in network.cells_and_names() if isinstance(cell, Sum) for part in cell.parts.values()]
    if parts:
        refuse_shared([_outside_of_sums(network), *(part.get_parameters() for part in parts)])


def _outside_of_sums(cell: nn.Cell) -> Iterator[Parameter]:
    if not isinstance(cell, Sum):
        yield from cell.get_parameters(expand=False)
        for child in cell.name_cells().values():
            yield from _outside_of_sums(child)


def tree(node_of: Callable[[nn.Cell, nn.Cell], nn.Cell], leaves: Leaves, node: Subtree) -> nn.Cell:
    """Return the cell of a node of the canonical tree, made of those below it."""
    begin, end = node
    if end - begin == 1:
        return leaves[begin]
    middle = split(begin, end)
    return node_of(tree(node_of, leaves, (begin, middle)), tree(node_of, leaves, (middle, end)))
