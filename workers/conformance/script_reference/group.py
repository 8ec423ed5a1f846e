"""The workers of a script in one process, with collectives that combine their real values by fixed-point iteration.

The training cell runs once per worker, which is a round. A collective collects its inputs, and returns their result of
the previous round. Once a round has produced the results that it was given, every worker has seen the true ones.

A process per worker would multiply the memory, the script's start and the compilation by the number of workers. The
price is that the script runs only as worker 0, and that the attributes of its cells must be restored between workers.
"""

import os
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import mindspore as ms
import numpy as np
from mindspore import Parameter, Tensor, nn, ops

from workers.compute.internals.communication import simulate_group
from workers.numerics.state import Array

cast = ops.Cast()
Place = tuple[int, int, int, int]
"""A collective, the position and the size of one of its inputs, and how often a worker has passed these before."""
FIRST = "first"
"""The operation of a broadcast."""
OPERATIONS: dict[str, Callable[[Array, Array], Array]] = {
    ops.ReduceOp.SUM: np.add,
    ops.ReduceOp.MAX: np.maximum,
    ops.ReduceOp.MIN: np.minimum,
    FIRST: lambda first, _: first,
}


class Exchange(nn.Cell):  # type: ignore[misc]
    """A collective. It passes its inputs to Python, also from a graph."""

    def __init__(self, operator: Any, number: int, factor: float) -> None:
        super().__init__(auto_prefix=False)
        self.operator = operator
        self.number = number
        self.factor = factor

    def add_prim_attr(self, name: str, value: object) -> "Exchange":
        """Ignore an attribute of the primitive, such as its fusion group."""
        return self

    def exchange(self, position: int, value: Tensor) -> Tensor:
        """Return the result for one tensor. The operator supports neither scalars nor booleans."""
        result = self.operator(Tensor([self.number, position], ms.int32), cast(value, ms.float32).reshape(-1))
        return cast((result * self.factor).reshape(value.shape), value.dtype)

    def construct(self, values: Any) -> Any:
        """Take a tensor or a tuple of tensors."""
        if isinstance(values, Tensor):
            return self.exchange(0, values)
        return tuple([self.exchange(position, values[position]) for position in range(len(values))])


class Group:
    """Makes the script worker 0 of `workers`, for the rest of the process."""

    def __init__(self, workers: int) -> None:
        self.workers = workers
        self._operations: dict[int, str] = {}
        self._reducers: list[Exchange] = []
        self._calls: Counter[tuple[int, int, int]] | None = None
        self._given: dict[Place, Array] = {}
        self._collected: dict[Place, Array] = {}
        self._operator = ops.Custom(self._create_function(), lambda _, shape: shape, lambda _, kind: kind, "pyfunc")
        os.environ.update(RANK_SIZE=str(workers), RANK_ID="0", MS_WORKER_NUM=str(workers), DEVICE_ID="0")
        simulate_group(workers, 0, lambda mode: None)
        constructors = {
            nn.DistributedGradReducer: self._create_reducer,
            ops.AllReduce: lambda op=ops.ReduceOp.SUM, *_, **__: self._create(op),
            ops.Broadcast: lambda *_, **__: self._create(FIRST),
        }
        for kind, create in constructors.items():
            kind.__new__ = lambda _, *args, create=create, **kwargs: create(*args, **kwargs)

    def average_unless_reduced(self, cell: nn.Cell, weights: Sequence[Parameter]) -> None:
        """Average the gradients of a training cell that has no gradient reducer, as the job declares."""
        if self.workers > 1 and not any(each in self._reducers for _, each in cell.cells_and_names()):
            for weight in weights:
                if weight.requires_grad:
                    weight.register_hook(_create_hook(self._create(ops.ReduceOp.SUM, 1 / self.workers)))

    def begin_step(self) -> None:
        """Forget the results of the last step."""
        self._given = {}
        self._collected = {}

    @contextmanager
    def running_worker(self) -> Iterator[None]:
        """Collect the inputs within the context. Worker 0 must be the first of a round."""
        self._calls = Counter()
        try:
            yield
        finally:
            self._calls = None

    def end_round(self) -> bool:
        """Return whether the round's collectives have returned their true results."""
        given = self._given
        self._given = self._collected
        self._collected = {}
        has_same_places = given.keys() == self._given.keys()
        return has_same_places and all(np.array_equal(given[x], self._given[x], equal_nan=True) for x in given)

    def _create_reducer(
        self, parameters: Any, mean: bool | None = None, degree: int | None = None, *_: Any, **__: Any
    ) -> Exchange:
        is_mean = ms.get_auto_parallel_context("gradients_mean") if mean is None else mean
        self._reducers.append(self._create(ops.ReduceOp.SUM, 1 / (degree or self.workers) if is_mean else 1.0))
        return self._reducers[-1]

    def _create(self, operation: str, factor: float = 1.0) -> Exchange:
        number = len(self._operations)
        self._operations[number] = operation
        return Exchange(self._operator, number, factor)

    def _create_function(self) -> Callable[[Array, Array], Array]:
        """The operator takes no bound method."""

        def exchange(address: Array, value: Array) -> Array:
            with np.errstate(all="ignore"):  # loss scaling overflows
                return self._exchange(int(address[0]), int(address[1]), np.array(value))

        return exchange

    def _exchange(self, number: int, position: int, value: Array) -> Array:
        """Outside the training cell and in a first round, all workers are taken to have the caller's value."""
        operation = self._operations[number]
        guess: Array = value * np.float32(self.workers if operation == ops.ReduceOp.SUM else 1)
        if self._calls is None or self.workers == 1:
            return guess
        site = number, position, value.size
        place = (*site, self._calls[site])
        self._calls[site] += 1
        earlier = self._collected.get(place)
        self._collected[place] = value if earlier is None else OPERATIONS[operation](earlier, value)
        return self._given.get(place, guess).copy()


def _create_hook(exchange: Exchange) -> Callable[[Tensor], Tensor]:
    def average(gradient: Tensor) -> Tensor:
        return exchange(gradient)

    return average


def emulate_overflow_status() -> None:
    """Replace an accelerator's test for overflows by its definition, for the rest of the process."""
    nn.TrainOneStepWithLossScaleCell.get_overflow_status = _find_overflow


def _find_overflow(self: Any, status: Any, gradients: Any) -> Tensor:
    flags = ops.addn([cast(ops.logical_not(ops.isfinite(item).all()), ms.float32) for item in gradients])
    if self.is_distributed:
        flags = self.allreduce(flags)
    return flags > 0
