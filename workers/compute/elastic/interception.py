"""Interception of a script's `Model.train` or `Model.fit` call, and refusal of any other training."""

import ast
import inspect
import linecache
import os
import signal
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from mindspore.train import Model

from workers.common.messages.reason import RUNS_SCRIPT, Reason
from workers.compute.elastic.gradient_hooks import intercept_hooks
from workers.compute.elastic.later_calls import find_next_call, is_in_loop
from workers.compute.elastic.own_loops import OwnLoopGuard
from workers.compute.elastic.thread import ScriptThread
from workers.compute.internals import training_loop


@dataclass(frozen=True, slots=True)
class TrainCall:
    """A call whose arguments MindSpore has validated, before any callback has run."""

    model: Model
    arguments: dict[str, Any]
    """Of MindSpore's loop: `epoch`, `train_dataset`, `list_callback`, `cb_params`, `initial_epoch`, `valid_infos`."""
    sink_size: int | None
    """The steps of one epoch in sink mode. None without it, as always on CPUs."""
    where: Reason


def intercept_training(script: ScriptThread, workers: int) -> None:
    """Make the script pause with its `TrainCall`, and make the call return when the script continues."""
    RUNS_SCRIPT.set()
    calls: list[TrainCall] = []
    guard = OwnLoopGuard(script)

    def intercept(loop: Callable[..., None], *, is_sink: bool) -> Callable[..., None]:
        def pause(*args: Any, **kwargs: Any) -> None:
            where = script.name_caller()
            if calls:
                script.refuse(Reason.of("elastic_second_call", where=where, first=calls[0].where))
            _refuse_later_calls(script)
            bound = inspect.signature(loop).bind(*args, **kwargs)
            bound.apply_defaults()
            arguments = dict(bound.arguments)
            sink_size = arguments.pop("sink_size", None)
            calls.append(TrainCall(arguments.pop("self"), arguments, sink_size, where))
            guard.close()
            script.pause(calls[0])
            if workers > 1:  # further steps would see only the data of worker 0
                guard.guard_weights(training_loop.get_train_network(calls[0].model).get_parameters())

        return pause

    training_loop.wrap_loops(intercept)
    intercept_hooks()
    Model.build = lambda *_, **__: None  # it would compile the script's own training step
    # Only the main thread may install a handler, and the rank's own handles preemption. A forked child may set its own.
    os.register_at_fork(after_in_child=partial(setattr, signal, "signal", signal.signal))
    signal.signal = lambda number, handler: signal.getsignal(number)  # type: ignore[assignment]


def _refuse_later_calls(script: ScriptThread) -> None:
    """Refuse a second call now if the source shows it, instead of after the first has trained."""
    frames = script.list_frames(None)
    for frame in frames:
        if is_in_loop(_parse(frame.filename), frame.lineno or 0):
            script.refuse(Reason.of("elastic_call_in_loop", where=script.name_line(frame.filename, frame.lineno)))
    for frame in frames[-1:]:
        if line := find_next_call(_parse(frame.filename), frame.lineno or 0):
            where = script.name_line(frame.filename, line)
            script.refuse(Reason.of("elastic_second_call", where=where, first=script.name_caller()))


def _parse(file: str) -> ast.Module:
    return ast.parse("".join(linecache.getlines(file)))
