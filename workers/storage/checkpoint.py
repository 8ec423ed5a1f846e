"""Asynchronous sharded checkpoint saving and loading.

Training blocks only while the state is copied in memory. Each rank writes one checkpoint shard (a "piece" in the
manifest) as a safetensors file, followed by a completion marker. Publishing the manifest commits the checkpoint.
"""

import hashlib
import json
import threading
import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from workers.errors import LossNotFinite, RestoreError, StorageError
from workers.messages.reason import Reason
from workers.storage.folder import Storage
from workers.storage.lineage import Broken, Checkpoint, Seal, counting, publish, read_lineage, save_folder
from workers.storage.tensors import is_float, pack, unpack
from workers.storage.verifying import read_pieces

Array = NDArray[Any]
Json = dict[str, Any]
RETRY_SECONDS = 2.0
"""Delay before retrying a failed write."""
POLL_SECONDS = 0.02


@dataclass(frozen=True, slots=True)
class Save:
    """One rank's save request. Writer indices are unaffected by later generations."""

    job: str
    step: int
    generation: int
    writer: int
    """This rank's number among the writers; writer 0 publishes."""
    writers: int
    head: Json
    """Manifest metadata: sampler position, ledger, numeric class."""
    weights: frozenset[str] = frozenset()
    """The tensors that must be finite: a job must not restart from weights that are NaN."""
    share: tuple[int, int] | None = None
    """(index, count) among the ranks that hold the same tensors. Defaults to all writers."""
    duplicates: frozenset[str] = frozenset()
    """Replicated tensors that ranks at another position in the layout write."""
    origins: Mapping[str, Json] | None = None
    """The user's parameter behind each weight tensor (workers/weights/index.py)."""

    @property
    def folder(self) -> str:
        """The key prefix of this checkpoint's shards."""
        return save_folder(self.job, self.step, self.generation)


@dataclass(frozen=True, slots=True)
class Loaded:
    """A verified checkpoint, or the initial state."""

    number: int
    """The lineage number. 0 is the initial state, which has no tensors."""
    step: int
    head: Json
    tensors: dict[str, Array]
    skipped: tuple[str, ...]
    """The reasons why newer checkpoints were skipped."""


def assign(sizes: Mapping[str, int], writers: int) -> list[list[str]]:
    """Assign tensors to writers, largest first, each to the least loaded writer."""
    loads = [0] * writers
    dealt: list[list[str]] = [[] for _ in range(writers)]
    for name in sorted(sizes, key=lambda name: (-sizes[name], name)):
        writer = loads.index(min(loads))
        loads[writer] += sizes[name]
        dealt[writer].append(name)
    return dealt


def write_piece(storage: Storage, save: Save, tensors: Mapping[str, Array]) -> None:
    """Durably write this writer's checkpoint shard, then its completion marker."""
    data = pack(tensors)
    name = f"{save.folder}/piece-{save.writer}-of-{save.writers}"
    storage.put(f"{name}.safetensors", data)
    index = {key: {"dtype": value.dtype.name, "shape": list(value.shape)} for key, value in tensors.items()}
    done = {"key": f"{name}.safetensors", "size": len(data), "sha256": _sha(data), "tensors": index}
    if save.origins is not None:
        done["origins"] = {key: origin for key, origin in save.origins.items() if key in tensors}
    storage.put(f"{name}.done.json", json.dumps(done, sort_keys=True).encode())


def wait_for_pieces(storage: Storage, save: Save, is_lost: Callable[[int], bool]) -> list[Json] | None:
    """Wait for all completion markers and return them, or None if a writer was lost before finishing."""
    pieces: list[Json] = []
    for writer in range(save.writers):
        name = f"{save.folder}/piece-{writer}-of-{save.writers}.done.json"
        was_lost = False
        while (data := storage.read(name)) is None:
            if was_lost:
                return None
            was_lost = is_lost(writer)  # read once more: it may have finished just before exiting
            if not was_lost:
                time.sleep(POLL_SECONDS)
        pieces.append(json.loads(data))
    return pieces


def publish_manifest(storage: Storage, save: Save, pieces: list[Json]) -> int | None:
    """Publish the manifest and return its number; None when a later step is published already."""
    body = {"kind": "checkpoint", "job": save.job, "step": save.step, "generation": save.generation}
    return publish(storage, save.job, body | {"head": save.head, "pieces": pieces})


class Saver:
    """Writes checkpoints in a background thread, one at a time."""

    def __init__(
        self, storage: Storage, notify: Callable[[Save, int], None], warn: Callable[[str], None] = lambda why: None
    ) -> None:
        self._storage = storage
        self._notify = notify
        self._warn = warn
        self._thread: threading.Thread | None = None
        self._error: Exception | None = None
        self._lost: set[int] = set()
        self.waits = False
        """Whether the current save is only waiting for other writers."""

    def begin(self, save: Save, state: Mapping[str, Array], poll: Callable[[], None] = lambda: None) -> None:
        """Wait for the previous save, copy this writer's tensors, and write them in the background."""
        self.wait(poll)
        self._lost = set()
        place, among = save.share or (save.writer, save.writers)
        mine = assign({name: array.nbytes for name, array in state.items()}, among)[place]
        # Duplicates are dropped after the assignment, which must match that of ranks running an earlier release.
        copies = {name: np.array(state[name], copy=True, order="C") for name in mine if name not in save.duplicates}
        self._thread = threading.Thread(target=self._run, args=(save, copies), name="saver", daemon=True)
        self._thread.start()

    def wait(self, poll: Callable[[], None] = lambda: None) -> None:
        """Wait for the current save and re-raise its error, such as LossNotFinite for non-finite weights.

        `poll` is polled and may raise, so that the publisher does not wait forever for a lost writer.
        """
        while self._thread is not None:
            self._thread.join(POLL_SECONDS)
            if self._thread.is_alive():
                poll()
            else:
                self._thread = None
        if self._error is not None:
            error, self._error = self._error, None
            raise error

    def lose(self, writers: Collection[int]) -> None:
        """Mark writers as lost. The current save is abandoned unless their shards are complete."""
        self._lost |= set(writers)

    def _run(self, save: Save, copies: Mapping[str, Array]) -> None:
        """Run a save in its thread; `wait` raises its errors to the trainer."""
        try:
            _refuse_not_finite(save, copies)
            self._write(save, copies)
        except Exception as error:  # noqa: BLE001 - a save that ended unseen would be waited for, or believed in
            self._error = error

    def _write(self, save: Save, copies: Mapping[str, Array]) -> None:
        lost, is_refused = self._lost, False
        while (why := self._attempt(save, copies, lost)) is not None:
            # Retry indefinitely: the state is in memory, and a full disk or an outage may be temporary.
            if not is_refused:
                self._warn(Reason.of("heard_unsaved", step=save.step, why=why))
            is_refused = True
            if lost:
                break  # the save was abandoned
            time.sleep(RETRY_SECONDS)
        if is_refused:
            self._warn("")

    def _attempt(self, save: Save, copies: Mapping[str, Array], lost: set[int]) -> Exception | None:
        """Write this writer's shard and, on writer 0, publish the manifest. Return the storage error, if any."""
        try:
            write_piece(self._storage, save, copies)
            if save.writer == 0:
                pieces = self._wait_for_pieces(save, lost)
                number = None if pieces is None else publish_manifest(self._storage, save, pieces)
                if number is not None:
                    self._notify(save, number)
        except (OSError, StorageError, MemoryError) as error:
            return error
        return None

    def _wait_for_pieces(self, save: Save, lost: set[int]) -> list[Json] | None:
        self.waits = True
        try:
            return wait_for_pieces(self._storage, save, lambda writer: writer in lost)
        finally:
            self.waits = False


def _refuse_not_finite(save: Save, tensors: Mapping[str, Array]) -> None:
    for name in sorted(save.weights & set(tensors)):
        if is_float(tensors[name]) and not np.isfinite(tensors[name]).all():
            parameter = save.origins[name]["name"] if save.origins else name
            raise LossNotFinite(Reason.of("refused_parameter", name=parameter, step=save.step))


def load_newest(storage: Storage, job: str, below: int) -> Loaded:
    """Load the latest valid checkpoint numbered below `below`, or the initial state if there is none.

    Raises RestoreError if checkpoints exist but all fail verification.
    """
    skipped: list[str] = []
    if below <= 1:
        return Loaded(0, 0, {}, {}, ())
    for entry in reversed(counting(read_lineage(storage, job, below))):
        match entry:
            case Checkpoint():
                tensors = _verified(storage, entry, skipped)
                if tensors is not None:
                    return Loaded(entry.number, entry.step, entry.manifest["head"], tensors, tuple(skipped))
            case Broken():
                skipped.append(entry.why)
            case Seal():
                pass
    if skipped:
        raise RestoreError(Reason.of("refused_checkpoints", why=skipped))
    return Loaded(0, 0, {}, {}, ())


def _verified(storage: Storage, entry: Checkpoint, skipped: list[str]) -> dict[str, Array] | None:
    tensors: dict[str, Array] = {}
    for piece in read_pieces(storage, entry):
        if isinstance(piece, Broken):
            skipped.append(piece.why)
            return None
        tensors |= unpack(piece)
    return tensors


def _sha(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()
