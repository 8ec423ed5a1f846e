"""The content of an own loop's checkpoints."""

import pickle
import zlib
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import msgspec
import numpy as np

from workers.common.storage.checkpoints.checkpoint import Save
from workers.compute.script.fast_forward.recording import Recording
from workers.compute.script.rng import find_rounding
from workers.numerics.state import Array
from workers.script.agreement import find_replicated
from workers.script.attempt import Attempt, ResumeStatus
from workers.script.fast_forward.files import FileState
from workers.script.saving import ScriptSaver, select_piece
from workers.script.snapshots import checkpoint_tensors
from workers.script.witness import Comparison, Samples, Witness, compare_witnesses, take_witness

KEY = "resume/fast-forward"
"""The name of a rank's state among its tensors."""


@dataclass(frozen=True, slots=True)
class LoopState:
    """What one rank needs to fast-forward, apart from its log and its large tensors."""

    script: Mapping[str, Any]
    """The state of the recording's capture."""
    log: Mapping[str, int]
    files: FileState
    witness: Witness

    def encode(self) -> Array:
        """Return the state in the form in which it is stored."""
        parts = self.script, dict(self.log), msgspec.msgpack.encode(self.witness), msgspec.to_builtins(self.files)
        return np.frombuffer(zlib.compress(pickle.dumps(parts, protocol=5), 1), np.uint8)


def decode_state(data: Array) -> LoopState:
    """Parse the result of `LoopState.encode`."""
    script, log, witness, files = pickle.loads(zlib.decompress(data.tobytes()))  # noqa: S301 - the job's own data
    return LoopState(script, log, msgspec.convert(files, FileState), msgspec.msgpack.decode(witness, type=Witness))


def read_start(attempt: Attempt) -> tuple[LoopState, dict[str, Array]]:
    """Return this rank's part of the attempt's starting checkpoint."""
    tensors = checkpoint_tensors(attempt)
    return decode_state(tensors[KEY]), tensors


def check_resume(recording: Recording, saved: LoopState, step: int, before: Samples) -> Comparison:
    """Compare a resumed script with its checkpoint's witness. `before`: the samples of the restored state."""
    found = take_witness(step, before, recording.read_trained())
    return compare_witnesses(saved.witness, found, randomness=recording.randomness, rounding=find_rounding())


class LoopSaver(ScriptSaver):
    """Writes the checkpoints of an own loop. Every rank must make the same calls."""

    def save(
        self,
        step: int,
        arrays: Mapping[str, Array],
        networks: list[dict[str, str]],
        trained: frozenset[str],
        state: LoopState | None,
    ) -> None:
        """Start writing arrays that will not change. Without `state`, the checkpoint has only the final weights."""
        attempt = self._attempt
        ranks = len(attempt.plan.members)
        weights = {key: arrays[key] for network in networks for key in network.values()}
        shared = find_replicated(weights, self._gather) if ranks > 1 and weights else frozenset(weights)
        others = {key: value for key, value in arrays.items() if key not in weights}
        if ranks > 1 and state is not None:  # rank 0 may hold further tensors, such as its best weights
            shared |= find_replicated(others | {"": np.zeros(1)}, self._gather) - {""}
        own = select_piece(arrays if state is None else {**arrays, KEY: state.encode()}, shared, attempt.rank, ranks)
        head = {
            "fast_forward": state is not None,
            "trainings": [],
            "ranks": ranks,
            "is_apart": bool(trained - shared),
            "samples": 0,
            "records": msgspec.to_builtins(attempt.take_unsaved()),
            "networks": networks,
            "main_network": 0,
            "resume": msgspec.to_builtins(ResumeStatus(attempt.work.job, reruns=state is None)),
        }
        # A generation publishes a step only once, but the script may change the weights after its last step.
        generation = attempt.plan.generation + (self.last is not None and self.last.step >= step)
        save = Save(attempt.work.job, step, generation, attempt.rank, ranks, head, share=(0, 1), stable=frozenset(own))
        self.begin(save, own)
