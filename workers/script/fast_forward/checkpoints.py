"""The checkpoints of an own loop. Each rank writes the tensors that differ between ranks, and a share of the rest."""

import pickle
import time
import zlib
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import msgspec
import numpy as np

from workers.common.storage.checkpoints.checkpoint import Save, Saver, assign, should_postpone
from workers.common.storage.checkpoints.lineage import Checkpoint, read_summaries
from workers.common.storage.retrying import poll_intervals
from workers.compute.script.fast_forward.recording import Recording
from workers.compute.script.rng import find_rounding
from workers.numerics.state import Array
from workers.script.agreement import Gather, find_replicated
from workers.script.attempt import Attempt, ResumeStatus
from workers.script.fast_forward.files import FileState
from workers.script.snapshots import checkpoint_tensors
from workers.script.witness import Comparison, Samples, Witness, compare_witnesses, take_witness

KEY = "resume/fast-forward"
"""The name of a rank's state among its tensors."""
POLL_SECONDS = 0.05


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


class LoopSaver:
    """Writes checkpoints in the background. Every rank must make the same calls."""

    def __init__(self, attempt: Attempt, gather: Gather) -> None:
        self._attempt = attempt
        self._gather = gather
        warn = attempt.channel.report_storage_error
        self._saver = Saver(attempt.storage, self._report_published, warn, attempt.upload_files)
        self._saver.reserve_numbers(attempt.work.job, max(attempt.start.number, attempt.plan.last_number))
        self.last: Save | None = None

    def should_postpone(self) -> bool:
        """Agree on whether a rank is still writing the previous checkpoint, which would block the next one."""
        return should_postpone(map(int, self._gather(np.array([self._saver.check_backlog()], np.float32)).flat))

    def begin(
        self,
        step: int,
        arrays: Mapping[str, Array],
        networks: list[dict[str, str]],
        trained: frozenset[str],
        state: LoopState | None,
    ) -> None:
        """Start writing arrays that will not change. Without `state`, the checkpoint has only the final weights."""
        attempt = self._attempt
        ranks = len(self._gather(np.zeros(1, np.float32)))
        weights = {key: arrays[key] for network in networks for key in network.values()}
        shared = find_replicated(weights, self._gather) if ranks > 1 and weights else frozenset(weights)
        others = {key: value for key, value in arrays.items() if key not in weights}
        if ranks > 1 and state is not None:  # rank 0 may hold further tensors, such as its best weights
            shared |= find_replicated(others | {"": np.zeros(1)}, self._gather) - {""}
        own = {key: arrays[key] for key in assign({key: arrays[key].nbytes for key in shared}, ranks)[attempt.rank]}
        prefix = f"rank-{attempt.rank}/" if attempt.rank else ""
        own |= {prefix + key: value for key, value in arrays.items() if key not in shared}
        if state is not None:
            own[prefix + KEY] = state.encode()
        head = {
            "fast_forward": state is not None,
            "trainings": [],
            "ranks": len(attempt.plan.members),
            "is_apart": bool(trained - shared),
            "samples": 0,
            "records": msgspec.to_builtins(attempt.take_unsaved()),
            "networks": networks,
            "main_network": 0,
            "resume": msgspec.to_builtins(ResumeStatus(attempt.work.job, reruns=state is None)),
        }
        # A generation publishes a step only once, but the script may change the weights after its last step.
        generation = attempt.plan.generation + (self.last is not None and self.last.step >= step)
        self.last = Save(
            attempt.work.job, step, generation, attempt.rank, ranks, head, share=(0, 1), stable=frozenset(own)
        )
        self._saver.begin(self.last, own)

    def wait(self) -> int:
        """Wait until rank 0 has published the latest checkpoint, and return its number, or 0 if there is none."""
        self._saver.wait()
        intervals = poll_intervals(self._attempt.storage, POLL_SECONDS)
        while (save := self.last) is not None:
            for entry in read_summaries(self._attempt.storage, save.job):
                if isinstance(entry, Checkpoint) and (entry.generation, entry.step) == (save.generation, save.step):
                    return entry.number
            time.sleep(next(intervals))
        return 0

    def _report_published(self, save: Save, number: int) -> None:
        self._attempt.channel.update_report(saved_step=save.step)
        self._attempt.channel.report_checkpoint(save.generation, save.step, number)
