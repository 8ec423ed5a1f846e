"""Refusal of a training step that a script makes outside its `Model.train` call.

A compiled step calls no optimizer in Python, so a few parameters are compared around every compiled call before it.
"""

import threading
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from functools import wraps
from typing import Any
from unittest.mock import patch
from weakref import WeakSet

from mindspore import Parameter, nn
from mindspore.experimental import optim

from workers.common.messages.reason import Reason
from workers.compute.elastic.thread import ScriptThread
from workers.compute.internals.compiler import wrap_compiled_calls

OPTIMIZERS = nn.Optimizer, optim.Optimizer
"""The second is also the base class of `mint.optim`."""


class OwnLoopGuard:
    """Refuses a call of an optimizer. Compiled code makes none in Python, so there the guard watches its effect."""

    def __init__(self, script: ScriptThread) -> None:
        self._script = script
        self._optimizers = WeakSet[nn.Cell]()
        self._patches = ExitStack()
        self._is_guarded: Callable[[nn.Cell], bool] = lambda optimizer: True
        self._patches.enter_context(patch.object(nn.TrainOneStepCell, "__call__", self._refuse))
        self._patch_optimizers()

    def close(self) -> None:
        """Let the optimizers run."""
        self._patches.close()

    def guard_weights(self, weights: Iterable[Parameter]) -> None:
        """After `close`, refuse the steps of the present thread that update any of these parameters."""
        guarded = set(map(id, weights))
        thread = threading.current_thread()  # the rank's thread may have to repeat steps
        self._is_guarded = lambda optimizer: (
            threading.current_thread() is thread and not guarded.isdisjoint(map(id, optimizer.parameters))
        )
        self._patch_optimizers()

    def _patch_optimizers(self) -> None:
        for kind in OPTIMIZERS:
            self._patches.enter_context(patch.object(kind, "__call__", self._wrap_step(kind.__call__)))
            self._patches.enter_context(patch.object(kind, "__init__", self._wrap_constructor(kind.__init__)))
        self._patches.callback(wrap_compiled_calls(self._wrap_call))

    def _wrap_step(self, call: Callable[..., Any]) -> Callable[..., Any]:
        def step(optimizer: nn.Cell, *args: Any, **kwargs: Any) -> Any:
            if self._is_guarded(optimizer):
                self._refuse()
            return call(optimizer, *args, **kwargs)

        return step

    def _wrap_constructor(self, initialize: Callable[..., None]) -> Callable[..., None]:
        @wraps(initialize)
        def register(optimizer: nn.Cell, *args: Any, **kwargs: Any) -> None:
            initialize(optimizer, *args, **kwargs)
            self._optimizers.add(optimizer)

        return register

    def _wrap_call(self, call: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(call)
        def watch(*args: Any, **kwargs: Any) -> Any:
            optimizers = filter(self._is_guarded, self._optimizers)
            before = [(item, _read(item)) for each in optimizers for item in _list_witnesses(each)]
            result = call(*args, **kwargs)
            if any(_read(item) != value for item, value in before):
                self._refuse()
            return result

        return watch

    def _refuse(self, *_: Any, **__: Any) -> None:
        self._script.refuse(Reason.of("elastic_own_loop", where=self._script.name_caller()))


def _read(witness: Parameter) -> bytes:
    """Only a step counter can be uninitialized here, and it starts at 0."""
    return witness.asnumpy().tobytes() if witness.init is None else bytes(witness.nbytes)


def _list_witnesses(optimizer: nn.Cell) -> list[Parameter]:
    """Return a few small parameters that a step changes. Reading an uninitialized one would change later seeds."""
    if type(optimizer).construct.__module__.startswith("mindspore.nn.optim."):
        return [optimizer.global_step]  # the weights also change without a step, as when an average is swapped in
    counters = [item for item in optimizer.get_parameters(expand=False) if item.size == 1][:4]
    weights = sorted(optimizer.parameters, key=lambda item: item.size)[:2]
    return [item for item in (*counters, *weights) if item.init is None]
