"""Interception of a script's `Model.train` and `Model.fit` loops, to checkpoint and resume them.

The loop always starts with the script's own arguments. To resume, it is left after `on_train_begin` and entered again
at the checkpoint's epoch with the same callback parameters, so callbacks cannot tell the difference.

The baseline is taken after `on_train_begin`, and the last snapshot before `on_train_end`. Both callbacks run in every
attempt, so the resources that they open and close need no serialization.
"""

import functools
import inspect
import weakref
from collections.abc import Callable, Collection, Iterable
from typing import Any, Protocol

from mindspore.train import LambdaCallback, Model, ModelCheckpoint

from workers.compute.internals import training_loop
from workers.compute.internals.training_loop import CHECKPOINT_DIRECTORY, CHECKPOINT_PREFIX
from workers.compute.script.cells import digest_batch, loss_of
from workers.compute.script.compilations import Compiler
from workers.compute.script.pipeline import Pipeline, Remainder, read_shard, seek, skip_batches
from workers.compute.script.rng import changed_rngs, read_rngs
from workers.compute.script.state import CallState
from workers.numerics.epochs import Place
from workers.snapshot.calls import Call, Resumption


class Prefixes:
    """The callbacks whose prefix differs from the first attempt's. For `recall`, see `FileTracker.recall_prefix`.

    The constructor of `ModelCheckpoint` changes `net` to `net_1` if it finds files with that prefix. It runs before
    Muster knows whether the script resumes itself from those files, so the prefix is changed back only when training
    starts. Deleting the first attempt's files instead would lose the progress of a script that resumes itself.
    """

    def __init__(self, recall: Callable[[str, str, str], str]) -> None:
        self._recall = recall
        self._changed: list[tuple[weakref.ref[Any], str, str]] = []

    def install(self) -> None:
        """Record the prefix of every new `ModelCheckpoint`."""
        construct = ModelCheckpoint.__init__

        @functools.wraps(construct)
        def recorded(callback: Any, *args: Any, **kwargs: Any) -> None:
            construct(callback, *args, **kwargs)
            arguments = inspect.signature(construct).bind(callback, *args, **kwargs).arguments
            self._record(callback, arguments.get("prefix", ""))

        ModelCheckpoint.__init__ = recorded

    def _record(self, callback: Any, requested: Any) -> None:
        directory = vars(callback).get(CHECKPOINT_DIRECTORY)
        if directory is None or callable(requested):  # MindSpore does not change the names that a function returns
            return
        chosen = getattr(callback, CHECKPOINT_PREFIX)
        first = self._recall(directory, requested, chosen)
        if first != chosen:
            self._changed.append((weakref.ref(callback), chosen, first))

    def restore(self) -> None:
        """Give the callbacks their first prefixes, unless the script has assigned others."""
        while self._changed:
            reference, chosen, first = self._changed.pop()
            callback = reference()
            if getattr(callback, CHECKPOINT_PREFIX, None) == chosen:
                setattr(callback, CHECKPOINT_PREFIX, first)


class Training(Protocol):
    """Receives the progress of training calls, and decides where they start."""

    is_delegated: bool
    """Whether the calls run unchanged, because a framework saves and resumes them."""

    @property
    def wants_state(self) -> bool:
        """Whether the Python state of the next call must be inspected."""

    @property
    def repeats_first_attempt(self) -> bool:
        """Whether the script trains as in its first attempt, instead of resuming itself."""

    def enter(self, call: Call) -> Resumption | None:
        """Start a call; return where it resumes, or None to run it as the script asked."""

    def report_skipped_batches(self, batches: int) -> None:
        """Report that consumed batches are being read again."""

    def begin_step(self) -> None:
        """Report that a step starts."""

    def end_step(self, place: Place, steps: int, loss: Callable[[], float], batch: Callable[[], str]) -> None:
        """Report the call's position and step count after a step. Raises if the job must stop."""

    def leave(self, *, is_complete: bool) -> None:
        """Report that the call has made its last step, or has raised an exception."""


class _Reenter(BaseException):
    """Leaves MindSpore's loop before its first step."""

    def __init__(self, resumption: Resumption) -> None:
        self.resumption = resumption


class Loop:
    """One run of the training loop. It takes the place of MindSpore's callback manager."""

    def __init__(
        self, training: Training, compiler: Compiler, prefixes: Prefixes, arguments: dict[str, Any], is_sink: bool
    ) -> None:
        self._training = training
        self._compiler = compiler
        self._prefixes = prefixes
        self._arguments = arguments
        self._is_sink = is_sink
        self._model = arguments["self"]
        self._data = arguments["train_dataset"]
        self._manager = arguments["list_callback"]
        self._params = arguments["cb_params"]
        self._epochs = arguments["epoch"]
        size = self._params.batch_num if is_sink else self._data.get_dataset_size()
        first_step = 0 if is_sink else self._data.get_init_step() % size
        self._place = Place(arguments["initial_epoch"], first_step, size)
        self._steps = 0
        self._last_step_number = 0
        self._context: Any = None
        self._batches: Iterable[Any] = ()
        self._is_inside_epoch = False
        self._has_left = False
        self._pipeline: Pipeline | Exception | None = None
        self._rngs = read_rngs()
        self._pipeline_rngs: set[str] = set()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._manager, name)

    def run(self, process: Callable[..., None]) -> None:
        """Run MindSpore's loop, from a checkpoint if there is one to resume."""
        if not self._is_sink:
            self._inspect_pipeline()
            training_loop.intercept_iterator(self._model, self._share_iterator)
        try:
            resumption = self._run_from_start(process)
            if resumption is not None:
                self._resume(process, resumption)
        finally:
            self._compiler.log = None
            training_loop.restore_iterator(self._model)
            self._batches = ()  # stops the pipeline's workers, as the end of MindSpore's loop would
            if self._context is not None and not self._has_left:
                self._training.leave(is_complete=False)

    def _inspect_pipeline(self) -> None:
        try:
            self._pipeline = Pipeline(self._data) if self._training.wants_state else None
        except Exception as error:  # noqa: BLE001 - raised again by _inspect_state, where it becomes a reason to rerun
            self._pipeline = error

    def _run_from_start(self, process: Callable[..., None]) -> Resumption | None:
        try:
            process(**self._arguments | {"list_callback": self})
        except _Reenter as signal:
            return signal.resumption
        return None

    def _share_iterator(self, start: Callable[[], Iterable[Any]]) -> Iterable[Any]:
        """Return the same iterator for both entries of the loop."""
        if self._context is None:
            self._batches = start()
        return self._batches

    def _resume(self, process: Callable[..., None], resumption: Resumption) -> None:
        place = resumption.place
        self._place = place
        self._steps = resumption.steps
        is_epoch_over = self._fast_forward(resumption)
        step_number = self._params.cur_step_num + resumption.steps
        # A generator that the pipeline draws from is ahead by the prefetched batches, and skipping has restored it.
        is_prefetching = resumption.rereads and not place.is_over
        skipped_rngs = self._pipeline_rngs | changed_rngs(self._rngs) if is_prefetching else ()
        resumption.restore(skipped_rngs)
        if not resumption.is_exact:
            self._params.cur_step_num = step_number
        if place.is_over:
            self._leave()
            if resumption.has_state:
                self._manager.on_train_end(self._context)
            return
        self._batches = Remainder(self._batches, is_epoch_over or self._context.get_stop_requested())
        self._is_inside_epoch = resumption.has_state
        training_loop.intercept_iterator(self._model, self._share_iterator)
        process(**self._arguments | {"list_callback": self, "initial_epoch": place.epoch})

    def _fast_forward(self, resumption: Resumption) -> bool:
        """Move the iterator to the checkpoint; return whether it is already past the end of that epoch."""
        place = resumption.place
        is_epoch_over = place.step >= place.batches
        if resumption.rereads:
            skip_batches(self._batches, resumption.steps, self._epochs, self._training.report_skipped_batches)
            if place.is_over and is_epoch_over:
                next(iter(self._batches), None)  # lets a generator run its code after the last sample
            return False
        self._batches = ()
        if not place.is_over and place.steps < self._epochs * place.batches:
            self._batches = seek(self._data, resumption.steps, self._epochs)
        return is_epoch_over

    def _inspect_state(self, checkpointed: Collection[int]) -> CallState:
        if isinstance(self._pipeline, Exception):
            raise self._pipeline
        assert self._pipeline is not None, "the state is inspected only if it is wanted"
        callbacks = training_loop.list_callbacks(self._manager)
        roots = {f"{type(item).__name__}[{index}]": item for index, item in enumerate(callbacks)}
        roots |= {"model": self._model, "run_context": self._context, "validation": self._arguments["valid_infos"]}
        return CallState(roots, self._pipeline, self._compiler, checkpointed)

    def _restore_prefixes(self) -> None:
        if self._training.repeats_first_attempt:
            self._prefixes.restore()

    def _leave(self) -> None:
        self._has_left = True
        self._compiler.log = None
        self._training.leave(is_complete=True)

    def on_train_begin(self, context: Any) -> None:
        """Begin the script's callbacks once per call. Raises _Reenter if the call resumes from a checkpoint."""
        if self._context is not None:
            context.__dict__ = vars(self._context)  # callbacks may hold the first context, and request a stop there
            return
        self._pipeline_rngs = changed_rngs(self._rngs)
        self._manager.on_train_begin(context)
        self._context = context
        self._rngs = read_rngs()
        self._last_step_number = self._params.cur_step_num
        self._compiler.operators.reset()
        cells = training_loop.list_trained_cells(self._model)
        call = Call(cells, self._epochs, self._place, self._inspect_state, self._is_sink, read_shard(self._data))
        resumption = self._training.enter(call)
        self._restore_prefixes()
        if resumption is not None:
            raise _Reenter(resumption)

    def on_train_epoch_begin(self, context: Any) -> None:
        """Notify the script's callbacks, unless training resumes within this epoch."""
        if not self._is_inside_epoch:
            self._manager.on_train_epoch_begin(self._context)

    def on_train_step_begin(self, context: Any) -> None:
        """See Callback."""
        self._manager.on_train_step_begin(self._context)
        self._restore_prefixes()  # a callback may have created a ModelCheckpoint
        self._training.begin_step()

    def on_train_step_end(self, context: Any) -> None:
        """Notify the script's callbacks, and then advance the data position and report the step."""
        # In sink mode, one callback stands for all batches of a sink.
        count = self._params.cur_step_num - self._last_step_number if self._is_sink else 1
        self._manager.on_train_step_end(self._context)
        self._last_step_number = self._params.cur_step_num
        self._steps += count
        self._place = Place(self._place.epoch, self._place.step + count, self._place.batches)
        params = self._params
        self._training.end_step(
            self._place,
            self._steps,
            lambda: loss_of(params.net_outputs),
            lambda: digest_batch(params.train_dataset_element),
        )

    def on_train_epoch_end(self, context: Any) -> None:
        """Notify the script's callbacks, and move the data position to the start of the next epoch."""
        self._manager.on_train_epoch_end(self._context)
        self._place = Place(self._place.epoch + 1, 0, self._place.batches)
        self._is_inside_epoch = False

    def on_train_end(self, context: Any) -> None:
        """See Callback."""
        self._leave()  # before the callbacks, which run again when a restarted script skips this call
        self._manager.on_train_end(self._context)


def watch(training: Training, compiler: Compiler, recall_prefix: Callable[[str, str, str], str]) -> None:
    """Intercept every training call from now on. For `recall_prefix`, see FileTracker."""
    prefixes = Prefixes(recall_prefix)
    if training.wants_state:
        compiler.install()
        prefixes.install()
    running: list[Loop] = []

    def intercept(process: Callable[..., None], *, is_sink: bool) -> Callable[..., None]:
        @functools.wraps(process)
        def intercepted(*args: Any, **kwargs: Any) -> None:
            if running or training.is_delegated:  # a model that a callback trains is part of that callback's work
                process(*args, **kwargs)
                return
            bound = inspect.signature(process).bind(*args, **kwargs)
            bound.apply_defaults()
            running.append(Loop(training, compiler, prefixes, dict(bound.arguments), is_sink))
            try:
                running[0].run(process)
            finally:
                running.clear()

        return intercepted

    training_loop.wrap_loops(intercept)


def observe_train(begin: Callable[[dict[str, Any], tuple[Any, ...]], Callable[[Any], None] | None]) -> None:
    """Pass the arguments and cells of the next `Model.train` call to `begin`, and call its result after each step."""
    train = Model.train

    def observed(model: Model, *args: Any, **kwargs: Any) -> None:
        Model.train = train
        arguments = inspect.signature(train).bind(model, *args, **kwargs).arguments
        if end_step := begin(arguments, training_loop.list_trained_cells(model)):
            arguments["callbacks"] = [*arguments["callbacks"], LambdaCallback(on_train_step_end=end_step)]
        train(**arguments)

    Model.train = observed
