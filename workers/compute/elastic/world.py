"""The process group as an elastic script sees it: it is worker 0 of a fixed number, on every rank.

No group exists. Each collective acts as if all workers had the caller's value, which holds for averaged gradients.
"""

import os
from collections.abc import Callable
from typing import Any

import mindspore as ms
from mindspore import Tensor, nn, ops

from workers.common.messages.reason import Reason
from workers.compute.elastic.cells import Scratch, flatten_outputs, sum_elements
from workers.compute.internals.communication import ParallelMode, replace_functions, simulate_group

REFUSED_COLLECTIVES = "AllGather", "ReduceScatter", "AlltoAll", "AlltoAllV", "Send", "Receive", "NeighborExchange"
DATA_PARALLEL_MODES = "stand_alone", "data_parallel"
cast = ops.Cast()


class Collective(nn.Cell):  # type: ignore[misc]
    """Replaces an all-reduce, a broadcast or a gradient reducer: it multiplies by `factor`."""

    def __init__(self, factor: float, where: Reason) -> None:
        super().__init__(auto_prefix=False)
        self.factor = factor
        self.where = where
        self.map = ops.HyperMap()
        self.scratch: Scratch | None = None
        """If set, all inputs are added to its `communicated`."""

    def add_prim_attr(self, name: str, value: object) -> "Collective":
        """Ignore an attribute of the primitive, such as its fusion group."""
        return self

    def construct(self, values: Any) -> Any:
        """Take a tensor or a tuple of tensors."""
        if self.scratch is not None and self.scratch.is_updating:
            ops.assign_add(self.scratch.communicated, ops.addn(flatten_outputs(self.map(_summarize, values))))
        if self.factor == 1:
            return values
        return self.map(ops.partial(_multiply, self.factor), values)


def _summarize(value: Tensor) -> Tensor:
    total = sum_elements(value)
    return ops.stack((total, total / max(value.size, 1)))


def _multiply(factor: float, value: Tensor) -> Tensor:
    return cast(value * factor, value.dtype)


class World:
    """Simulates `workers` workers for the rest of the process. See `ScriptThread` for the two functions."""

    def __init__(
        self, workers: int, name_caller: Callable[[], Reason], refuse: Callable[[Reason], None], worker: int = 0
    ) -> None:
        self.workers = workers
        self.collectives: list[Collective] = []
        """All that the script has created."""
        self.is_training = False
        """Whether the rank is computing steps. Nothing would check a collective that is created then."""
        self._name_caller = name_caller
        self._fail = refuse
        os.environ.update(RANK_SIZE=str(workers), RANK_ID=str(worker), MS_WORKER_NUM=str(workers), DEVICE_ID="0")
        self._mode: ParallelMode = simulate_group(workers, worker, self._check_mode)
        _replace_constructor(nn.DistributedGradReducer, self._create_reducer)
        _replace_constructor(ops.AllReduce, self._create_all_reduce)
        _replace_constructor(ops.Broadcast, lambda *_, **__: self._create(1))
        for name in REFUSED_COLLECTIVES:
            _replace_constructor(getattr(ops, name), lambda *_, name=name, **__: self._refuse(name))
        replace_functions(self._refuse)

    def begin_training(self) -> None:
        """Report the standalone mode from now on, in which the rank compiles its graphs."""
        self.is_training = True
        self._mode.name = "stand_alone"

    def _check_mode(self, mode: str) -> None:
        if self.workers > 1 and mode not in DATA_PARALLEL_MODES:
            self._fail(Reason.of("elastic_parallel_mode", where=self._name_caller(), mode=mode))

    def _create_reducer(
        self, parameters: Any, mean: bool | None = None, degree: int | None = None, *_: Any, **__: Any
    ) -> Collective:
        is_mean = ms.get_auto_parallel_context("gradients_mean") if mean is None else mean
        return self._create(self.workers / (degree or self.workers) if is_mean else self.workers)

    def _create_all_reduce(self, op: str = ops.ReduceOp.SUM, *_: Any, **__: Any) -> Collective:
        if op == ops.ReduceOp.PROD:
            self._refuse("AllReduce(PROD)")
        return self._create(self.workers if op == ops.ReduceOp.SUM else 1)

    def _create(self, factor: float) -> Collective:
        if self.is_training and self.workers > 1:
            self._refuse("AllReduce")
        self.collectives.append(Collective(factor, self._name_caller()))
        return self.collectives[-1]

    def _refuse(self, name: str) -> None:
        self._fail(Reason.of("elastic_collective", where=self._name_caller(), name=name))


def _replace_constructor(kind: type, create: Callable[..., Any]) -> None:
    """This also reaches modules that have imported the class. Python does not initialize another class's object."""
    kind.__new__ = lambda _, *args, **kwargs: create(*args, **kwargs)  # type: ignore[assignment,method-assign]
