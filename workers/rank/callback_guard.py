"""The checks around each call of an elastic script's callbacks, which must leave the training unchanged."""

from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import NoReturn

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason, abridge
from workers.compute.elastic.adoption import AdoptedScript
from workers.compute.elastic.modes import TrainingModes
from workers.compute.elastic.objects import keep_memory
from workers.compute.elastic.training_objects import is_protected_write
from workers.compute.engine.model import Model
from workers.numerics.state import State
from workers.rank.checkpoints.resuming import digest_tensors
from workers.rank.generation import Generation


class CallbackGuard:
    """Exists on the rank that runs the callbacks."""

    def __init__(self, script: AdoptedScript, model: Model) -> None:
        self._kept = keep_memory(model.parameters)
        self._loop = script.callbacks
        self._training = script.training
        self._training.begin(self._loop)
        self._modes = TrainingModes(self._loop, self._training)

    @contextmanager
    def lending(self, generation: Generation) -> Iterator[None]:
        """Let the script use the parameters. A callback may swap in averaged weights, which no checkpoint may read."""
        model = generation.rank_state.engine.model
        generation.fence()
        self._loop.generators.seed_keys = model.reseed
        model.transfer.flush()
        keys = {id(cell.key) for cell in model.network.generators}
        self._kept |= keys  # a random operator assigns its key
        with self._loop.pausing_training(), self._modes.lending():
            yield
        self._kept -= keys

    @contextmanager
    def guarding(self, generation: Generation, *, is_entering: bool) -> Iterator[None]:
        """Raise ProgramError if the script's code within the context changes what a later step reads."""
        rank_state = generation.rank_state
        model = rank_state.engine.model
        step = rank_state.state.step
        before = digest_each(rank_state.state)
        is_between_epochs = is_entering or self._loop.is_epoch_end(step)
        watching: AbstractContextManager[list[str]] = nullcontext([])
        if not rank_state.is_done:  # what the last callbacks change cannot affect a step
            self._loop.prefetch(step)
            watching = self._training.watching(is_between_epochs=is_between_epochs)
        with watching as objects, self.lending(generation):
            try:
                yield
            except ProgramError as error:
                if self._training.protects_arrays and is_protected_write(error):
                    raise ProgramError(Reason.of("elastic_callback_array", why=Reason.from_error(error))) from None
                raise
        changed = [name for name, digest in digest_each(rank_state.state).items() if digest != before[name]]
        if not (changed or rank_state.is_done) and (is_between_epochs or self._loop.has_read_weights):
            changed = model.transfer.detached()
        changed = changed or objects
        if changed:
            self._refuse("elastic_callback_changes", abridge(changed), step)

    def check_modes(self, generation: Generation, *, is_first: bool, is_last: bool) -> None:
        """Raise ProgramError if plain MindSpore would train in a mode that the callbacks have left."""
        step = generation.rank_state.state.step
        loader = generation.rank_state.engine.loader
        if name := self._modes.find_effective(step, loader.shapes, is_first=is_first, is_last=is_last):
            self._refuse("elastic_callback_mode", name, step)

    def _refuse(self, code: str, what: str, step: int) -> NoReturn:
        names = self._loop.name_custom() or self._loop.call.where
        raise ProgramError(Reason.of(code, names=names, what=what, step=step))


def digest_each(state: State) -> Mapping[str, object]:
    """Return a digest of each tensor of the training state."""
    arrays = state.on_device
    return digest_tensors(state, state.names) if arrays is None else arrays.digest_all(state.names)
