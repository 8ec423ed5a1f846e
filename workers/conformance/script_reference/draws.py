"""Reproduction of a job's random numbers in a script's own cell, in graph mode and in PyNative mode.

Each random operator gets a counter-based generator that reads the job's keys from a table. A cell that runs its network
twice, for the loss and for the gradient, gets the same numbers twice.
"""

import math
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Sequence
from inspect import signature
from typing import Any

import numpy as np
from mindspore import Parameter, Tensor, nn, ops
from mindspore.ops.operations.nn_ops import PadV3

from workers.compute.cells.names import fix_names
from workers.compute.internals.cells import get_primitives
from workers.compute.internals.compiler import substitute_in_graphs
from workers.compute.rng.dropout import HashDropoutOf, Hashing, HashNormal, HashUniform
from workers.compute.rng.replacements import Maker, make_replacements, pad_uncompiled
from workers.conformance.generators import advance_key, digest_global_generators, seed_global_generators
from workers.conformance.recordings import DROPOUT, NORMAL, UNIFORM, GeneratorSegment, WorkerBatch

SPARSE_LOOKUPS = ops.EmbeddingLookup, ops.SparseGatherV2
"""The job replaces these too, but they draw nothing."""


class Tabled(nn.Cell):  # type: ignore[misc]
    """A mixin for a generator, which then uses the first `period` keys of `table` in a cycle."""

    hash_words = Hashing.words  # the compiler resolves `super()` wrongly in a mixin

    def allocate(self, size: int) -> "Tabled":
        """Create the parameters."""
        for name, length in (("table", size), ("period", 1), ("calls", 1)):
            values = Tensor(np.ones(length, np.int32))
            setattr(self, name, Parameter(values, f"tabled_{name}_{self.layer}", requires_grad=False))
        fix_names(self.get_parameters())
        return self

    def load(self, keys: Sequence[int]) -> None:
        """Begin a pass."""
        table = np.zeros(self.table.size, np.uint32)
        table[: len(keys)] = keys
        self.table.asnumpy()[...] = table.view(np.int32)
        self.period.asnumpy()[...] = len(keys) or 1
        self.calls.asnumpy()[...] = 0

    def words(self, shape: tuple[int, ...]) -> Tensor:
        """Return the random words of this call, from the next key in the job's table."""
        ops.assign(self.key, ops.gather(self.table, self.calls % self.period, 0))
        ops.assign(self.calls, self.calls + 1)
        return self.hash_words(shape)


class TabledDropout(Tabled, HashDropoutOf):
    """Serves `nn.Dropout` and the dropout operators."""


class TabledUniform(Tabled, HashUniform):
    """Serves the operators for uniform numbers."""


class TabledNormal(Tabled, HashNormal):
    """Serves the operator for normal numbers."""

    draw_uniform = HashUniform.construct

    def construct(self, shape: tuple[int, ...]) -> Tensor:
        """See HashNormal.construct, whose `super()` the compiler cannot resolve in a subclass."""
        length = ops.sqrt(-2.0 * ops.log(1.0 - self.draw_uniform(shape)))
        return length * ops.cos(2.0 * math.pi * self.draw_uniform(shape))


class Operator(nn.Cell):  # type: ignore[misc]
    """Replaces a primitive that a cell holds."""

    def __init__(self, function: Callable[..., Any]) -> None:
        super().__init__()
        self.function = function

    def construct(self, *inputs: Any) -> Any:
        """Compute what the primitive would."""
        return self.function(*inputs)


class JobDraws:
    """Substitutes the random operators for the rest of the process. `numbers` are the job's ids of dropout layers."""

    def __init__(self, cell: nn.Cell, numbers: Sequence[int], batches: Iterable[WorkerBatch]) -> None:
        cells = [each for _, each in cell.cells_and_names()]
        size = max((len(keys) for batch in batches for keys in _list_keys(batch).values()), default=1)
        kinds = {DROPOUT: TabledDropout, UNIFORM: TabledUniform, NORMAL: TabledNormal}
        self._generators = {number: kind(f"shared{-number}").allocate(size) for number, kind in kinds.items()}
        makers = make_replacements(*self._generators.values())
        _replace_primitives(cells, {kind: maker for kind, maker in makers.items() if kind not in SPARSE_LOOKUPS})
        dropouts = [each for each in cells if isinstance(each, nn.Dropout)]
        for number, dropout in zip(numbers, dropouts, strict=False):
            if type(dropout).construct is nn.Dropout.construct:  # the job keeps other code, and replaces its operator
                self._generators[number] = TabledDropout(number).allocate(size)
                dropout.tabled_dropout = self._generators[number]
                dropout.__class__ = type(type(dropout).__name__, (type(dropout),), {"construct": _drop})
        self._keys: dict[int, list[int]] = {}
        self._segments: deque[GeneratorSegment] = deque()
        self.is_exact = True
        """False once a pass has drawn numbers that the job has not recorded, or in another order."""
        if any(len(batch.segments) > 1 for batch in batches):
            self._synchronize_at_calls()

    def begin(self, batch: WorkerBatch) -> None:
        """Queue the random numbers of a worker's pass."""
        self._keys = _list_keys(batch)
        for number, generator in self._generators.items():
            generator.load(self._keys.get(number, []))
        self._segments = deque(batch.segments)
        seed_global_generators(batch.segments[0].seed if batch.segments else 0)

    def end(self) -> None:
        """Compare the pass's draws with the job's. A layer that draws nothing is a difference, and no excuse."""
        for number, generator in self._generators.items():
            calls = int(generator.calls.asnumpy()[0])
            recorded = len(self._keys.get(number, []))
            self.is_exact &= calls % recorded == 0 if recorded else calls == 0
        if self._segments:
            self.is_exact &= digest_global_generators() == self._segments[-1].end

    def _synchronize_at_calls(self) -> None:
        """The job reseeds NumPy and `random` around calls of cells. Follow it whenever a stretch has made its draws."""
        call = nn.Cell.__call__

        def synchronize() -> None:
            if len(self._segments) > 1 and digest_global_generators() == self._segments[0].end:
                self._segments.popleft()
                seed_global_generators(self._segments[0].seed)

        def synchronized(cell: nn.Cell, /, *args: Any, **kwargs: Any) -> Any:
            synchronize()
            output = call(cell, *args, **kwargs)
            synchronize()
            return output

        nn.Cell.__call__ = synchronized


def _list_keys(batch: WorkerBatch) -> dict[int, list[int]]:
    """Return the key of each draw, by generator."""
    keys = defaultdict[int, list[int]](list)
    for draws in sorted(batch.draws, key=lambda item: item.position):
        key = draws.key
        for _ in range(draws.count):
            keys[draws.generator].append(key)
            key = advance_key(key)
    return keys


def _drop(self: Any, x: Tensor) -> Tensor:
    if not self.training:
        return x
    return self.tabled_dropout(x, 1.0 - self.keep_prob if self.p is None else self.p, 0)[0]


def _replace_primitives(cells: Sequence[nn.Cell], makers: dict[Any, Maker]) -> None:
    """Replace them in cells, in compiled functions and in uncompiled ones."""

    def replace(primitive: Any) -> Callable[..., Any]:
        maker = makers[type(primitive)]
        names = (name for name in signature(maker).parameters if hasattr(primitive, name))
        return maker(**{name: getattr(primitive, name) for name in names})

    for cell in cells:
        for name, primitive in list(get_primitives(cell).items()):
            if type(primitive) in makers and type(cell).construct is not nn.Dropout.construct:
                del get_primitives(cell)[name]
                setattr(cell, name, Operator(replace(primitive)))
    substitute_in_graphs(makers)
    for kind in makers.keys() - {PadV3}:
        kind.__call__ = lambda primitive, *inputs: replace(primitive)(*inputs)
    PadV3.__call__ = pad_uncompiled
