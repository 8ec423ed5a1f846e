"""Asynchronous sharded checkpoint saving.

Each rank streams one checkpoint shard (a "piece" in the manifest) into a safetensors file, followed by a completion
marker. Publishing the manifest commits the checkpoint. See docs/decisions/checkpoints.md.
"""

import json
import threading
import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from functools import partial

from workers.common.errors import LossNotFinite, StorageError, StorageUnavailable
from workers.common.messages.reason import Reason
from workers.common.storage.interface import Storage
from workers.common.storage.lineage import Json, publish, save_folder
from workers.common.storage.retrying import RETRY_SECONDS, is_vague, poll_intervals
from workers.common.storage.shards import FrozenStore, read_sha256, write_file
from workers.common.storage.staging import LazySnapshot
from workers.common.storage.tensors import Array, is_finite, is_float

POLL_SECONDS = 0.02
MAX_WAIT_SECONDS = 2.0
"""On an object store, training waits for the previous save only if saves take less than this."""
SLOW_SECONDS = 30.0
"""A longer upload that a rank must wait for is reported as delayed, so that it does not count as a hang."""
SLOW = Reason.of("checkpoints_delayed", why=Reason.of("storage_slow"))
ABANDONED: Json = {"abandoned": True}
"""The marker of a writer whose write failed after training had modified the state."""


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
    stable: frozenset[str] = frozenset()
    """The tensors that do not change before `Saver.fence` returns. The others are copied when the save begins."""
    frozen: frozenset[str] = frozenset()
    """The weights that are expected to be equal in all checkpoints of the job."""

    def get_key(self, writer: int, suffix: str) -> str:
        """Return the key of a writer's shard or completion marker."""
        return f"{save_folder(self.job, self.step, self.generation)}/piece-{writer}-of-{self.writers}.{suffix}"


def assign(sizes: Mapping[str, int], writers: int) -> list[list[str]]:
    """Assign tensors to writers, largest first, each to the least loaded writer."""
    loads = [0] * writers
    dealt: list[list[str]] = [[] for _ in range(writers)]
    for name in sorted(sizes, key=lambda name: (-sizes[name], name)):
        writer = loads.index(min(loads))
        loads[writer] += sizes[name]
        dealt[writer].append(name)
    return dealt


def write_piece(storage: Storage, save: Save, snapshot: LazySnapshot, frozen: FrozenStore) -> Json:
    """Durably write this writer's files, and return its completion marker."""
    check = partial(_refuse_not_finite, save)
    shared = frozen.store(save.job, snapshot, save.frozen.intersection(snapshot.specs), check)
    names = snapshot.specs.keys() - {name for piece in shared for name in piece["tensors"]}
    key = save.get_key(save.writer, "safetensors")
    # A shard without a marker is left by a failed attempt, which may have included other frozen weights.
    is_stale = storage.size(key) is not None and storage.size(save.get_key(save.writer, "done.json")) is None
    shard = write_file(storage, key, snapshot, names, check, overwrite=is_stale)
    if not storage.is_remote:  # only earlier releases verify the SHA-256, and they cannot open an object store
        shard["sha256"] = read_sha256(storage, key)
    shared = [frozen.verify(piece) for piece in shared]
    if save.origins is not None:
        for piece in (shard, *shared):
            piece["origins"] = {name: save.origins[name] for name in piece["tensors"] if name in save.origins}
    return shard | {"frozen": shared} if shared else shard


def wait_for_pieces(storage: Storage, save: Save, is_lost: Callable[[int], bool]) -> list[Json] | None:
    """Wait for all completion markers and return the files they list, or None if a writer was lost."""
    pieces: list[Json] = []
    intervals = poll_intervals(storage, POLL_SECONDS)
    for writer in range(save.writers):
        name = save.get_key(writer, "done.json")
        was_lost = False
        while (data := storage.read(name)) is None:
            if was_lost:
                return None
            was_lost = is_lost(writer)  # read once more: it may have finished just before exiting
            if not was_lost:
                time.sleep(next(intervals))
        marker = json.loads(data)
        pieces += [marker, *marker.pop("frozen", ())]
    return pieces


def publish_manifest(storage: Storage, save: Save, pieces: list[Json]) -> int | None:
    """Publish the manifest and return its number; None when a later step is published already."""
    body = {"kind": "checkpoint", "job": save.job, "step": save.step, "generation": save.generation}
    return publish(storage, save.job, body | {"head": save.head, "pieces": pieces})


def describe_failed_save(step: int, error: Exception) -> Reason:
    """Return the job's status while a failed write is retried."""
    if isinstance(error, StorageUnavailable):
        return Reason.of("checkpoints_delayed", why=error)
    return Reason.of("heard_unsaved", step=step, why=error)


class Saver:
    """Writes checkpoints in a background thread, one at a time.

    `persist` stores whatever else a checkpoint depends on. It is called before a shard is marked as complete.
    """

    def __init__(
        self,
        storage: Storage,
        notify: Callable[[Save, int], None],
        warn: Callable[[str], None] = lambda why: None,
        persist: Callable[[], None] = lambda: None,
    ) -> None:
        self._storage = storage
        self._notify = notify
        self._warn = warn
        self._persist = persist
        self._warning = ""
        self._warning_lock = threading.Lock()
        self._began_at = self._last_seconds = 0.0
        self._is_running = self._has_postponed = False
        self._thread: threading.Thread | None = None
        self._error: Exception | None = None
        self._lost: set[int] = set()
        self._snapshot: LazySnapshot | None = None
        self._marker: Json | None = None
        self._frozen = FrozenStore(storage)
        self.needs_new_save = False
        """Whether the latest save failed and cannot be retried, because training has modified the state."""
        self.waits = False
        """Whether the current save is only waiting for other writers."""

    def begin(self, save: Save, state: Mapping[str, Array], poll: Callable[[], None] = lambda: None) -> None:
        """Wait for the previous save, and write this writer's tensors in the background."""
        self.wait(poll)
        self._lost = set()
        place, among = save.share or (save.writer, save.writers)
        mine = assign({name: array.nbytes for name, array in state.items()}, among)[place]
        # Duplicates are dropped after the assignment, which must match that of ranks running an earlier release.
        arrays = {name: state[name] for name in mine if name not in save.duplicates}
        # After a failed save, training waits until this one is durable. Otherwise it might never get a checkpoint.
        self._snapshot = LazySnapshot(arrays, save.stable, must_stay_whole=self.needs_new_save)
        self._marker, self.needs_new_save = None, False
        self._began_at, self._is_running, self._has_postponed = time.monotonic(), True, False
        self._thread = threading.Thread(target=self._run, args=(save, self._snapshot), name="saver", daemon=True)
        self._thread.start()

    def fence(self, poll: Callable[[], None] = lambda: None) -> None:
        """Wait until the state may be modified. `poll` is polled and may raise."""
        while self._snapshot is not None and not self._snapshot.try_detach():
            poll()
            if not (self._storage.is_remote and self._snapshot.spill_tensor()):
                time.sleep(POLL_SECONDS)
        self._snapshot = None

    def is_busy(self, poll: Callable[[], None] = lambda: None) -> bool:
        """Wait briefly for the current save. If it is still running, report that the next one is delayed."""
        deadline = self._began_at + (MAX_WAIT_SECONDS if self._last_seconds < MAX_WAIT_SECONDS else 0.0)
        while self._thread is not None and self._is_running and time.monotonic() < deadline:
            self._thread.join(POLL_SECONDS)
            poll()
        with self._warning_lock:
            if self._is_running:
                self._has_postponed = True
                self._set_warning(SLOW)
            return self._is_running

    @property
    def needs_fence(self) -> bool:
        """Whether a save has begun since the last fence."""
        return self._snapshot is not None

    def wait(self, poll: Callable[[], None] = lambda: None) -> None:
        """Wait for the current save and re-raise its error, such as LossNotFinite for non-finite weights.

        `poll` is polled and may raise, so that the publisher does not wait forever for a lost writer.
        """
        while self._thread is not None:
            self._thread.join(POLL_SECONDS)
            if self._thread.is_alive():
                self._warn_if_slow()
                poll()
            else:
                self._thread = None
        if self._error is not None:
            error, self._error = self._error, None
            raise error

    def _warn_if_slow(self) -> None:
        with self._warning_lock:
            is_uploading = self._storage.is_remote and self._is_running and not self.waits
            if is_uploading and time.monotonic() - self._began_at >= SLOW_SECONDS:
                self._set_warning(SLOW)

    def lose(self, writers: Collection[int]) -> None:
        """Mark writers as lost. The current save is abandoned unless their shards are complete."""
        self._lost |= set(writers)

    def _run(self, save: Save, snapshot: LazySnapshot) -> None:
        """Run a save in its thread; `wait` raises its errors to the trainer."""
        try:
            self._write(save, snapshot)
        except Exception as error:  # noqa: BLE001 - a save that ended unseen would be waited for, or believed in
            self._error = error
        finally:
            snapshot.close()
            with self._warning_lock:
                self._is_running, self._last_seconds = False, time.monotonic() - self._began_at
                if not self._has_postponed:  # otherwise the checkpoints have not caught up yet
                    self._set_warning("")

    def _set_warning(self, why: str) -> None:
        """Report the first error, or with "" its end. Requires the warning lock."""
        if why != self._warning and (not why or is_vague(self._warning)):
            self._warning = why
            self._warn(why)

    def _write(self, save: Save, snapshot: LazySnapshot) -> None:
        lost = self._lost
        while (why := self._attempt(save, snapshot, lost)) is not None:
            # Retry indefinitely: the state is in memory, and a full disk or an outage may be temporary.
            with self._warning_lock:
                self._set_warning(describe_failed_save(save.step, why))
            if lost:
                break  # the save was abandoned
            time.sleep(RETRY_SECONDS)

    def _attempt(self, save: Save, snapshot: LazySnapshot, lost: set[int]) -> Exception | None:
        """Write this writer's shard and, on writer 0, publish the manifest. Return the storage error, if any."""
        try:
            if self._marker is None:
                self._marker = write_piece(self._storage, save, snapshot, self._frozen)
                snapshot.close()
            self._persist()
            self._storage.put(save.get_key(save.writer, "done.json"), json.dumps(self._marker, sort_keys=True).encode())
            if save.writer == 0:
                self._publish(save, lost)
        except (OSError, StorageError, MemoryError) as error:
            if self._marker is None and not snapshot.rewind():
                self._marker, self.needs_new_save = ABANDONED, True
            return error
        return None

    def _publish(self, save: Save, lost: set[int]) -> None:
        if (pieces := self._wait_for_pieces(save, lost)) is None:
            return
        if ABANDONED in pieces:
            self.needs_new_save = True  # the writer may have left, and could not request the save itself
        elif (number := publish_manifest(self._storage, save, pieces)) is not None:
            self._notify(save, number)

    def _wait_for_pieces(self, save: Save, lost: set[int]) -> list[Json] | None:
        self.waits = True
        try:
            return wait_for_pieces(self._storage, save, lambda writer: writer in lost)
        finally:
            self.waits = False


def _refuse_not_finite(save: Save, name: str, values: Array) -> None:
    if name in save.weights and is_float(values) and not is_finite(values):
        parameter = save.origins[name]["name"] if save.origins else name
        raise LossNotFinite(Reason.of("refused_parameter", name=parameter, step=save.step))
