"""The calls that `Model.train` makes to a script's callbacks, for steps that the rank has computed.

A boundary is named by the number of completed steps. Its callbacks end one step or epoch, and begin the next.
"""

import inspect
import sys
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from numbers import Real
from pathlib import Path
from types import FrameType, SimpleNamespace
from typing import Any

from mindspore import Tensor, nn, train

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.compute.device.runtime import is_graph_mode
from workers.compute.elastic.cells import flatten_outputs
from workers.compute.elastic.generators import BEGIN, END, CallbackGenerators
from workers.compute.elastic.interception import TrainCall
from workers.compute.elastic.thread import ScriptThread
from workers.compute.elastic.world import World
from workers.compute.internals import training_loop
from workers.compute.rng.dropout import KEY_PREFIX
from workers.compute.script.cells import to_array
from workers.compute.script.objects import describe_references
from workers.compute.script.state import list_names_in_code
from workers.data.script_data import WorkerData
from workers.numerics.metrics import EVALUATION_PREFIX
from workers.snapshot.graph import ObjectGraph, array_digest

OBSERVERS = "LossMonitor", "TimeMonitor", "ModelCheckpoint", "History", *training_loop.LOOP_CALLBACKS
"""MindSpore's callbacks that neither change nor stop the training."""
STEP_METHODS = "step_begin", "step_end", "on_train_step_begin", "on_train_step_end"
BEGIN_METHODS = "begin", "epoch_begin", "on_train_begin", "on_train_epoch_begin"
EPOCH_METHODS = "epoch_end", "on_train_epoch_end"


class SinkWrapper(nn.Cell):  # type: ignore[misc]
    """In sink mode, callbacks find the training cell in `train_network.network`."""

    def __init__(self, network: nn.Cell) -> None:
        super().__init__(auto_prefix=False)
        self.network = network


class CallbackLoop:
    """Takes the place of MindSpore's loop. `begin` and `cross` must run in the script's thread."""

    def __init__(  # noqa: PLR0913
        self,
        call: TrainCall,
        script: ScriptThread,
        world: World,
        network: nn.Cell,
        data: WorkerData,
        read_batch: Callable[[int], Any],
        seed: int,
    ) -> None:
        self.call = call
        self._world = world
        self._script = script
        self.network = network
        self._epoch_steps = call.sink_size or data.batch_count
        self.pass_steps = data.dataset.count_pass_steps()
        self.read_batch = read_batch
        self._prefetched: dict[int, Any] = {}
        self._manager = call.arguments["list_callback"]
        self._params = call.arguments["cb_params"]
        self._is_sink = call.sink_size is not None
        self._stride = self._epoch_steps if self._is_sink and is_graph_mode() else 1
        """The steps between two calls of a step callback."""
        self.context = train.RunContext(self._params)
        self.memory = SimpleNamespace(generators=None, modes=(), step_offset=0, is_graph_mode=is_graph_mode())
        """What the callbacks have left in the global generators, the modes and `cur_step_num`. It is stored too."""
        self._step_number = self._params.cur_step_num
        self.context.muster_memory = self.memory
        self.generators = CallbackGenerators(seed, data.dataset.seed, self.memory)
        self.items = training_loop.list_callbacks(self._manager)
        self.custom = [item for item in self.items if not _is_observer(item)]
        self._has_custom_steps = any(_overrides(item, STEP_METHODS) for item in self.custom)
        self._has_custom_epochs = any(_overrides(item, EPOCH_METHODS) for item in self.custom)
        names = list_names_in_code(ObjectGraph({"callbacks": self.custom}, describe_references))
        has_summary = any(isinstance(item, train.SummaryCollector) for item in self.custom)
        self._reads_batches = has_summary or "train_dataset_element" in names
        self._reads_outputs = "net_outputs" in names
        self.may_stop = "request_stop" in names
        """Whether the user's own code may stop the training."""
        # After a stop that is requested when an epoch begins, MindSpore still runs one step.
        self._has_custom_steps |= self.may_stop and any(_overrides(item, BEGIN_METHODS) for item in self.custom)
        self._awaits_stop = data.dataset.is_endless and not self._is_sink and self.may_stop and self._has_custom_steps
        """Whether only a callback would end the first epoch in plain MindSpore."""
        self.metrics: dict[str, float] = {}
        """Of the evaluations since `take_results`."""
        self.has_read_weights = False
        """Whether a callback has used the network since then. It could not be repeated with later weights."""
        self._watched = {
            id(item) for _, cell in network.cells_and_names() for item in (cell, *cell.get_parameters(False))
        }
        training_loop.observe_evaluations(self._note_metrics)
        training_loop.intercept_saves(_omit_dropout_keys)

    def refuse_blind_stop(self, unknown: Sequence[int]) -> None:
        """Raise ProgramError if the callbacks may stop the training because of outputs that they do not get."""
        monitors_loss = any(isinstance(item, train.EarlyStopping) and item.monitor == "loss" for item in self.items)
        if (unknown and self.may_stop and self._reads_outputs) or (monitors_loss and 0 in unknown):
            raise ProgramError(Reason.of("elastic_unknown_stop", where=self.call.where, names=_name_outputs(unknown)))

    def list_notes(self, outputs: Any, unknown: Sequence[int]) -> Iterator[Reason]:
        """Yield the warnings about the callbacks, given the fields of the training cell's `Split`."""
        if unknown and (self._reads_outputs or 0 in unknown):  # MindSpore's own callbacks read the first output
            yield Reason.of("elastic_unknown_outputs", where=self.call.where, names=_name_outputs(unknown))
        if self._reads_outputs and any(leaf.size > 1 for leaf in flatten_outputs(outputs)):
            yield Reason.of("elastic_mean_outputs", where=self.call.where)

    def name_custom(self) -> str:
        """Name the callbacks that may change the training, with their lines."""
        return ", ".join(dict.fromkeys(map(self._name, self.custom)))

    def is_epoch_end(self, step: int) -> bool:
        """Return whether a boundary lies between two epochs."""
        return step % self._epoch_steps == 0

    def runs_user_code(self, step: int) -> bool:
        """Return whether a boundary may evaluate, stop or change the training."""
        if self.is_epoch_end(step):
            return bool(self.custom) or self.call.arguments["valid_infos"][0] is not None
        return self._has_custom_steps and self._stride == 1

    def prefetch(self, step: int) -> None:
        """Read the batch that a boundary gives its callbacks, so that they are not blamed for what reading changes."""
        if self._reads_batches and step not in self._prefetched:
            self._prefetched = {step: self.read_batch(step)}

    def begin(self) -> None:
        """Begin the training."""
        self._params.dataset_sink_mode = self._is_sink
        if self._is_sink:
            self._params.sink_size = self.call.sink_size
        with self._refusing_exit(), self.generators.lending(BEGIN):
            self._manager.on_train_begin(self.context)
        self._follow_step_number()

    def cross(self, step: int, build_outputs: Callable[[], Any] | None, *, is_last: bool) -> bool:
        """Run the callbacks of a boundary, and return whether they stop the training. The first has no outputs."""
        may_draw = build_outputs is None or self.runs_user_code(step)
        with self._refusing_exit(), self.generators.lending(step) if may_draw else nullcontext():
            self._step_number = self._params.cur_step_num  # a snapshot may have been restored
            sys.setprofile(self._watch_call)
            try:
                return self._cross(step, build_outputs, is_last=is_last)
            finally:
                sys.setprofile(None)
                self._follow_step_number()

    def _cross(self, step: int, build_outputs: Callable[[], Any] | None, *, is_last: bool) -> bool:
        is_due = step % self._stride == 0
        if build_outputs is not None and is_due and self._end_step(step, build_outputs()):
            return True
        if is_last:
            return False
        if build_outputs is None or self.is_epoch_end(step):
            self._begin_epoch(step // self._epoch_steps)
        if build_outputs is None or is_due:
            self._begin_step(step)
        return False

    @contextmanager
    def pausing_training(self) -> Iterator[None]:
        """Let the script's code create collectives within the context, and complete its operators on exit."""
        self._world.is_training = False
        yield
        training_loop.wait_for_operators()
        self._world.is_training = True

    def end(self) -> None:
        """End the training. The code after it continues with the same generators."""
        self.generators.seed(END)
        with self._refusing_exit():
            self._manager.on_train_end(self.context)

    @contextmanager
    def _refusing_exit(self) -> Iterator[None]:
        try:
            yield
        except SystemExit as error:
            if error.code not in (None, 0):
                raise
            frames = traceback.extract_tb(error.__traceback__)
            own = [each for each in frames if Path(each.filename).is_relative_to(self._script.folder)]
            where = self._script.name_line(own[-1].filename, own[-1].lineno) if own else self.call.where
            raise ProgramError(Reason.of("elastic_callback_exit", where=where)) from None

    def take_results(self) -> tuple[dict[str, float], bool]:
        """Return and reset `metrics` and `has_read_weights`."""
        results = self.metrics, self.has_read_weights
        self.metrics = {}
        self.has_read_weights = False
        return results

    def _begin_epoch(self, index: int) -> None:
        self._params.cur_epoch_num = self.call.arguments["initial_epoch"] + index + 1
        training_loop.set_position(self.call.model, self._params.cur_epoch_num, 0)
        self._manager.on_train_epoch_begin(self.context)
        if self._is_sink:  # as MindSpore's loop does
            training_loop.get_train_network(self.call.model).set_train()

    def _begin_step(self, index: int) -> None:
        params = self._params
        self._follow_step_number()
        self._step_number = (index // self._stride + 1) * self._stride + self.memory.step_offset
        params.cur_step_num = self._step_number
        step_in_epoch = (params.cur_step_num - 1) % self._epoch_steps + 1
        training_loop.set_position(self.call.model, params.cur_epoch_num, step_in_epoch)
        with self._lending_batch(index) if self._reads_batches else nullcontext():
            self._manager.on_train_step_begin(self.context)
        training_loop.resume_training_mode(self.call.model)

    def _follow_step_number(self) -> None:
        """MindSpore only increments `cur_step_num`, so a callback may set it, as to continue an earlier run's count."""
        self.memory.step_offset += self._params.cur_step_num - self._step_number
        self._step_number = self._params.cur_step_num

    @contextmanager
    def _lending_batch(self, index: int) -> Iterator[None]:
        """Raise ProgramError if the callbacks edit the batch, on which MindSpore's loop would then train."""
        watch = sys.getprofile()
        sys.setprofile(None)  # the loader's own checks visit the network
        with self.generators.ignoring_seeds():
            batch = self._prefetched.pop(index, None) or self.read_batch(index)
        sys.setprofile(watch)
        self._params.train_dataset_element = batch
        is_checked = self._has_custom_steps and not self._is_sink
        before = _digest_batch(batch) if is_checked else None
        yield
        if is_checked and _digest_batch(batch) != before:
            raise ProgramError(Reason.of("elastic_callback_batch", names=self.name_custom(), step=index + 1))

    def wrap_network(self) -> None:
        """Give the callbacks the training cell as MindSpore does from the first step on."""
        if self._is_sink:
            self._params.train_network = SinkWrapper(training_loop.get_train_network(self.call.model))

    def _end_step(self, step: int, outputs: Any) -> bool:
        """End a step, and its epoch if that is over. Return whether the training stops."""
        self._params.net_outputs = outputs
        if not self._is_sink:
            training_loop.count_overflow(self.call.model, outputs)
        self._manager.on_train_step_end(self.context)
        stops_now = self.context.get_stop_requested() and not self._is_sink
        if not (stops_now or self.is_epoch_end(step)):
            return False
        if self._awaits_stop and not stops_now:
            raise ProgramError(Reason.of("elastic_endless_repeat", where=self.call.where, step=step))
        training_loop.validate_epoch(self.call.model, self.call.arguments)
        self.has_read_weights |= self._has_custom_epochs  # a compiled function could read them unnoticed
        self._manager.on_train_epoch_end(self.context)
        self._params.pop("metrics", None)
        self._params.pop("eval_results", None)
        return bool(self.context.get_stop_requested())

    def _watch_call(self, frame: FrameType, event: str, function: Any) -> None:
        """A profile function, which looks for a cell or a parameter of the network among each call's arguments."""
        if event not in ("call", "c_call"):
            return
        arguments = frame.f_locals.values() if event == "call" else (getattr(function, "__self__", None),)
        if not self._watched.isdisjoint(map(id, arguments)):
            self.has_read_weights = True
            sys.setprofile(None)

    def _note_metrics(self, metrics: dict[str, Any]) -> None:
        for name, value in metrics.items():
            if isinstance(value, Real) or (isinstance(value, Tensor) and value.size == 1):
                self.metrics[EVALUATION_PREFIX + str(name).removeprefix(EVALUATION_PREFIX)] = float(value)

    def _name(self, callback: Any) -> str:
        kind = type(callback)
        codes = [member.__code__ for member in vars(kind).values() if inspect.isfunction(member)]
        if not codes or _is_stock(callback):
            return kind.__name__
        return f"{kind.__name__} ({self._script.name_line(codes[0].co_filename, codes[0].co_firstlineno)})"


def refuse_callbacks(call: TrainCall) -> None:
    """Raise ProgramError for MindSpore's own ways to change the training from outside the cell."""
    for item in training_loop.list_callbacks(call.arguments["list_callback"]):
        if isinstance(item, train.ReduceLROnPlateau):
            raise ProgramError(Reason.of("elastic_plateau", where=call.where))
        if isinstance(item, train.LearningRateScheduler):
            raise ProgramError(Reason.of("elastic_rate_callback", where=call.where, name=type(item).__name__))
        if isinstance(item, train.EarlyStopping) and item.restore_best_weights:
            raise ProgramError(Reason.of("elastic_best_weights", where=call.where))
    if call.arguments["train_dataset"].get_init_step():
        raise ProgramError(Reason.of("elastic_initial_step", where=call.where))


def _digest_batch(batch: Sequence[Any]) -> list[bytes | None]:
    return [array_digest(to_array(column)) if isinstance(column, Tensor) else None for column in batch]


def _name_outputs(positions: Sequence[int]) -> str:
    return ", ".join(str(position + 1) for position in positions)


def _omit_dropout_keys(entries: list[dict[str, Any]]) -> list[dict[str, Any]]:
    return [entry for entry in entries if not entry["name"].startswith(KEY_PREFIX)]


def _is_stock(callback: Any) -> bool:
    return type(callback).__module__.startswith("mindspore.")


def _is_observer(callback: Any) -> bool:
    return _is_stock(callback) and type(callback).__name__ in OBSERVERS


def _overrides(callback: Any, methods: tuple[str, ...]) -> bool:
    functions = ((getattr(getattr(callback, name), "__func__", None), name) for name in methods)
    return any(function is not getattr(train.Callback, name) for function, name in functions)
