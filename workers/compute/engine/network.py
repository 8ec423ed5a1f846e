"""A wrapper of a program's network and loss cells that controls their train/eval mode and their dropout RNGs."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

from mindspore import Parameter, nn

from workers.compute.cells.loss_reader import LossReader
from workers.compute.cells.modes import capture_modes
from workers.compute.cells.parameters import get_root_cells
from workers.compute.optimizers.lazy_rows import find_sparse_tables
from workers.compute.rng.dropout import HashDropout
from workers.compute.rng.substitution import FUNCTIONS, replace_random_operators
from workers.program import Program


class Network:
    """A program's network and loss cell, with stateful random operators replaced."""

    def __init__(self, program: Program) -> None:
        self.program = program
        self.roots = get_root_cells(program)
        self._modes = [capture_modes(root) for root in self.roots]
        self.loss_readers = {is_training: LossReader(program, is_training) for is_training in (True, False)}
        """How the loss's return value is read in training, and in an evaluation."""
        self.sparse_tables = find_sparse_tables(self.roots)
        self.generators = replace_random_operators(self.roots)
        self.shared_generators = self.generators[-FUNCTIONS:]
        """The generators shared by all calls of functional operators such as ops.dropout."""

    @property
    def ignores_scalars(self) -> bool:
        """Whether the loss returns a further value that has one element in some batches, and is not its weight."""
        return any(reader.has_scalars and not reader.reads_weight for reader in self.loss_readers.values())

    @property
    def has_misread_weight(self) -> bool:
        """Whether a pass before the loss's form was settled took such a value for the weight."""
        return any(reader.has_read_weight and not reader.reads_weight for reader in self.loss_readers.values())

    @property
    def reports_scalars(self) -> bool:
        """Whether the loss has returned metrics at startup."""
        reader = self.loss_readers[True]
        return bool(reader.scalar_keys) and not reader.reads_weight

    def restrict(self, program: Program) -> None:
        """Keep only the cells of `program`, which are some of the present ones."""
        self.program = program
        self.roots = get_root_cells(program)
        self._modes = [replace(modes, network=root) for modes, root in zip(self._modes, self.roots, strict=False)]
        kept = {id(cell) for root in self.roots for _, cell in root.cells_and_names()}
        self.generators = tuple(cell for cell in self.generators if id(cell) in kept or cell in self.shared_generators)

    def list_parameters(self) -> list[Parameter]:
        """Return the parameters of the network, and those of its loss that extra_state does not name."""
        keys = {id(cell.key) for cell in self.generators}
        extra = {id(item) for item in self.program.extra_state}
        found = {
            id(item): item
            for root in self.roots
            for item in root.get_parameters()
            if id(item) not in keys and (root is self.program.network or id(item) not in extra)
        }
        return list(found.values())

    def describe_modes(self) -> list[str]:
        """Return warnings about cells that stay in evaluation mode."""
        return [note for modes in self._modes if (note := modes.note())]

    def set_train(self) -> None:
        """Put the cells into training mode."""
        for modes in self._modes:
            modes.train()

    @contextmanager
    def evaluating(self) -> Iterator[None]:
        """Put the cells into evaluation mode within the context."""
        for modes in self._modes:
            modes.evaluate()
        try:
            yield
        finally:
            self.set_train()

    @contextmanager
    def isolating_samples(self, *, is_training: bool) -> Iterator[None]:
        """Turn off dropout and batch statistics within the context, so that a sample's loss depends on it alone."""
        for root in self.roots:
            for _, cell in root.cells_and_names():
                is_dropout_or_batch_norm = isinstance(cell, HashDropout | nn.Dropout) or hasattr(cell, "moving_mean")
                if not is_training or is_dropout_or_batch_norm:
                    cell.add_flags(training=False)
        try:
            yield
        finally:
            self.set_train()
