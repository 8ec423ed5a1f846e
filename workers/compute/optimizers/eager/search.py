"""Search for a sharded optimizer in blocks and eager mode: one that updates only a rank's parameters.

As in optimizers/search.py, each candidate must match the unsharded optimizer. Here candidates allocate no state, and
are compiled only for analysis.
"""

import gc
import logging
import random
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any

import mindspore as ms
import numpy as np
from mindspore import Parameter, nn

from workers.common.messages.reason import Reason
from workers.compute.device.faults import raise_if_fault
from workers.compute.internals.linking import LIBC
from workers.compute.optimizers.deferred import deferring_state, record_initial_value
from workers.compute.optimizers.eager.stock import is_restriction, is_stock
from workers.compute.optimizers.memory import watch_access
from workers.compute.optimizers.mindir import UntraceableGraph
from workers.compute.optimizers.search import Candidate, NoOptimizer, OptimizerSearch
from workers.compute.optimizers.unsharded import UnshardedNetwork
from workers.program import Program

log = logging.getLogger(__name__)
CALLS_PER_PARAMETER = 10


class DeferredSearch(OptimizerSearch):
    """An OptimizerSearch whose optimizers have no memory for their state."""

    is_runnable = False

    def __init__(self, program: Program, network: UnshardedNetwork) -> None:
        self.external = {id(item): item for item in (*network.parameters.values(), *program.extra_state)}
        """The parameters that are not optimizer state, by id."""
        self.reads_values = False
        """Whether the factory reads weights or state, so that its result depends on where and when it runs."""
        self._generators = random.getstate(), np.random.get_state()
        self._defers = True
        super().__init__(program, network)
        self.is_stock = is_stock(self.whole, self.list_known(self.whole))

    def list_state(self, optimizer: nn.Cell) -> list[Parameter]:
        """Return the optimizer's own parameters."""
        return [item for item in optimizer.get_parameters() if id(item) not in self.external]

    def list_known(self, *optimizers: nn.Cell) -> Collection[int]:
        """Return the ids of the parameters of the program and of these optimizers."""
        return {*self.external, *(id(item) for each in optimizers for item in each.get_parameters())}

    def restrict(self, updated: Sequence[Parameter], frozen: Sequence[Parameter]) -> Candidate | str:
        """See OptimizerSearch.restrict."""
        if self._is_unsharded(updated, frozen):
            return Candidate(self.build_unsharded(), None)
        if self.reads_values:
            return Reason.of("optimizer_reads_values")
        if self.is_stock:
            if not updated:
                return Candidate(NoOptimizer(), None)
            for optimizer in self.build_candidates(updated):
                if is_restriction(optimizer, self.whole, self.list_known(optimizer, self.whole)):
                    return Candidate(optimizer, None)
        result = super().restrict(updated, frozen)
        gc.collect()
        LIBC.malloc_trim(0)  # the compiler's freed memory would otherwise stay resident
        return result

    def build_unsharded(self) -> nn.Optimizer:
        """Return the unsharded optimizer for the present weights."""
        return self._call_factory() if self.reads_values else self.whole

    def find_obstacle(self) -> str:
        """See OptimizerSearch.find_obstacle."""
        if not (self.is_stock or self.reads_values):
            return super().find_obstacle()
        result = self.restrict(self.trained[-1:], ())
        return result if isinstance(result, str) else ""

    @contextmanager
    def rewinding_generators(self) -> Iterator[None]:
        """Give every call of the factory or an initializer the same random numbers, whenever it happens."""
        current = random.getstate(), np.random.get_state()
        _set_generators(*self._generators)
        try:
            yield
        finally:
            _set_generators(*current)

    def _build_whole(self) -> nn.Optimizer:
        try:
            with watch_access(self._network.parameters.values()) as was_accessed:
                whole = self._call_factory()
                self.reads_values = was_accessed()
                return whole
        except (RuntimeError, ArithmeticError) as error:  # operators reject deferred state; other errors recur below
            raise_if_fault(error)
            log.info("the optimizer does not build without the values of its weights and state", exc_info=True)
        self.reads_values = True
        self._defers = False
        return self._call_factory()

    def _make(self, parameters: Sequence[Parameter]) -> nn.Optimizer:
        weights = self._network.parameters.values()
        deferring = deferring_state(weights) if self._defers else nullcontext()
        with self.rewinding_generators(), deferring:
            optimizer = super()._make(parameters)
        for item in self.list_state(optimizer):
            record_initial_value(item)
        return optimizer

    def _compile_whole(self) -> bytes:
        # The compiler unrolls a loop over the parameters by recursion.
        ms.set_recursion_limit(ms.get_context("max_call_depth") + CALLS_PER_PARAMETER * len(self.trained))
        try:
            return super()._compile_whole()
        except Exception as error:  # eager code may fail to compile in any way
            raise_if_fault(error)
            log.info("the optimizer does not compile", exc_info=True)
            raise UntraceableGraph(Reason.of("heard_optimizer_python")) from error


def _set_generators(python_state: Any, numpy_state: Any) -> None:
    random.setstate(python_state)
    np.random.set_state(numpy_state)
