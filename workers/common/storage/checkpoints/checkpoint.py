"""Asynchronous sharded checkpoint saving.

Each rank streams one checkpoint shard (a "piece" in the manifest) into a safetensors file, verifies it, and writes
a completion marker. Publishing the manifest commits the checkpoint. See docs/decisions/fault-tolerance.md.

On an accelerator, a rank downloads only its shard. Tensors are assigned by size before any is read. Frozen and trained
tensors are divided separately, so a large embedding does not push the trained state onto other ranks.

To verify a file in a folder, a rank reads it back after it has left the page cache. On an object store, it compares the
ETag with the MD5 of the parts, and reads the file back only if they differ. This needs no setting, and a store that
computes no MD5 cannot pass by accident.
"""

import heapq
import json
import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field
from enum import IntEnum
from functools import partial

from workers.common.errors import CorruptFile, DiskUnwritable, LossNotFinite, StorageError, StorageUnavailable
from workers.common.messages.codes import Code
from workers.common.messages.reason import Json, Reason
from workers.common.storage.checkpoints.copies import LocalCopy, can_spill
from workers.common.storage.checkpoints.lineage import find_published, publish, save_folder
from workers.common.storage.checkpoints.on_demand import OnDemandSnapshot, select_on_demand
from workers.common.storage.checkpoints.shards import Check, FrozenStore, read_sha256, write_file
from workers.common.storage.checkpoints.staging import LazySnapshot
from workers.common.storage.checkpoints.tensors import Array, Readable, is_finite, is_float
from workers.common.storage.checkpoints.verifying import verify_piece
from workers.common.storage.interface import Storage
from workers.common.storage.retrying import DELAYS, RETRY_SECONDS, is_vague, poll_intervals
from workers.common.storage.threads import map_ahead

POLL_SECONDS = 0.02
CONCURRENT_MARKER_READS = 16
MAX_WAIT_SECONDS = 2.0
"""On an object store, training waits for the previous save only if saves take less than this.

In a folder, the fence waits this long before it spills to disk.
"""
FOLDER_WAIT_SECONDS = 5.0
"""How long training waits for the previous save in a folder, unless the folder is known to be slow."""
MAX_POSTPONED_SECONDS = 1800.0
"""Training waits for a longer save in a folder, so that hang detection finds a node whose mount has stalled."""
SLOW_SECONDS = 30.0
"""A longer upload that a rank must wait for is reported as delayed, so that it does not count as a hang."""
SLOW = Reason.of("checkpoints_delayed", why=Reason.of(Code.STORAGE_SLOW))
ABANDONED: Json = {"abandoned": True}
"""The marker of a writer whose write failed after training had modified the state."""
Attach = Callable[[int, int], list[Json]]
"""Stores further files in the checkpoint of a step and a generation, and returns their entries in the manifest."""


class Backlog(IntEnum):
    """The state of a rank's previous save when a periodic one is due."""

    NONE = 0
    SLOW = 1
    STALLED = 2
    """A folder refuses the save, or has not completed it in MAX_POSTPONED_SECONDS."""


def should_postpone(backlogs: Iterable[int]) -> bool:
    """Return whether ranks with these backlogs postpone a periodic save. Otherwise they wait and begin it."""
    return max(backlogs) == Backlog.SLOW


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
    repeats: int | None = None
    """The generation of an earlier attempt, which may still succeed."""
    attach: Attach | None = None

    def select_shard(self, sizes: Mapping[str, int]) -> list[str]:
        """Return the tensors that this writer saves, of those that its rank holds."""
        index, count = self.share or (self.writer, self.writers)
        frozen = {name: size for name, size in sizes.items() if name in self.frozen}
        others = {name: size for name, size in sizes.items() if name not in frozen}
        assigned = *assign(frozen, count)[index], *assign(others, count)[index]
        return [name for name in assigned if name not in self.duplicates]

    def get_key(self, writer: int, suffix: str) -> str:
        """Return the key of a writer's shard or completion marker."""
        return f"{save_folder(self.job, self.step, self.generation)}/piece-{writer}-of-{self.writers}.{suffix}"


def assign(sizes: Mapping[str, int], writers: int) -> list[list[str]]:
    """Assign tensors to writers, largest first, each to the least loaded writer."""
    loads = [(0, writer) for writer in range(writers)]  # a heap
    assigned: list[list[str]] = [[] for _ in range(writers)]
    for name in sorted(sizes, key=lambda name: (-sizes[name], name)):
        load, writer = loads[0]
        heapq.heapreplace(loads, (load + sizes[name], writer))
        assigned[writer].append(name)
    return assigned


def write_piece(storage: Storage, save: Save, snapshot: OnDemandSnapshot, frozen: FrozenStore) -> Json:
    """Durably write and verify this writer's files, and return its completion marker."""
    check = partial(_refuse_not_finite, save)
    shared = _store_from_device(save, snapshot, frozen, check)
    shared += frozen.store(save.job, snapshot, save.frozen.intersection(snapshot.specs), check)
    names = snapshot.specs.keys() - {name for piece in shared for name in piece["tensors"]}
    key = save.get_key(save.writer, "safetensors")
    # A shard without a marker is left by a failed attempt, which may have included other frozen weights.
    exists = storage.size(key) is not None
    has_marker = exists and storage.size(save.get_key(save.writer, "done.json")) is not None
    shard = write_file(storage, key, snapshot, names, check, overwrite=exists and not has_marker)
    if not (shard["verified"] or has_marker):  # a stored shard with a marker stays, and so does the marker
        _read_back(storage, shard)
    if not storage.is_remote:  # only earlier releases verify the SHA-256, and they cannot open an object store
        shard["sha256"] = read_sha256(storage, key)
    shared = [frozen.verify(piece) for piece in shared]
    if save.origins is not None:
        for piece in (shard, *shared):
            piece["origins"] = {name: save.origins[name] for name in piece["tensors"] if name in save.origins}
    return (shard | {"frozen": shared}) if shared else shard


def _read_back(storage: Storage, shard: Json) -> None:
    """Verify a shard in the storage, and note that in its entry. Retention then need not read the checkpoint."""
    try:
        verify_piece(storage, shard)
    except CorruptFile as error:
        raise StorageError(Reason.of("refused_read", key=shard["key"], why=error)) from error
    shard["verified"] = True


def _store_from_device(save: Save, snapshot: OnDemandSnapshot, frozen: FrozenStore, check: Check) -> list[Json]:
    """Return the files of the weights in device memory. Those that get no file stay in the snapshot, for the shard."""
    stored = frozen.find_stored(save.job, snapshot.described)
    pieces = [*stored.values()]
    for batch in snapshot.fetch(snapshot.described.keys() - stored):
        written = frozen.store(save.job, snapshot, save.frozen.intersection(batch), check)
        snapshot.release(name for piece in written for name in piece["tensors"])
        pieces += written
    return pieces


def wait_for_pieces(storage: Storage, save: Save, is_lost: Callable[[int], bool]) -> list[Json] | None:
    """Wait for all completion markers and return the files they list, or None if a writer was lost."""
    pieces: list[Json] = []
    intervals = poll_intervals(storage, POLL_SECONDS)
    names = [save.get_key(writer, "done.json") for writer in range(save.writers)]
    # A thousand requests to an object store would take half a minute, one after the other.
    first_reads = (
        map_ahead(storage.read, names, CONCURRENT_MARKER_READS) if storage.is_remote else map(storage.read, names)
    )
    for writer, first_read in enumerate(first_reads):
        was_lost = False
        while (data := first_read or storage.read(names[writer])) is None:
            if was_lost:
                return None
            was_lost = is_lost(writer)  # read once more: it may have finished just before exiting
            if not was_lost:
                time.sleep(next(intervals))
        marker = json.loads(data)
        pieces += [marker, *marker.pop("frozen", ()), *marker.pop("attached", ())]
    return pieces


def publish_manifest(storage: Storage, save: Save, pieces: list[Json], after: int = 0) -> int | None:
    """Publish the manifest and return its number; None when a later step is published already."""
    if save.repeats is not None and (number := find_published(storage, save.job, save.step, save.repeats)):
        return number
    body = {"kind": "checkpoint", "job": save.job, "step": save.step, "generation": save.generation}
    return publish(storage, save.job, body | {"head": save.head, "pieces": pieces}, after)


def describe_failed_save(step: int, error: Exception) -> Reason:
    """Return the job's status while a failed write is retried."""
    if isinstance(error, StorageUnavailable) and not isinstance(error, DiskUnwritable):
        return Reason.of("checkpoints_delayed", why=error)
    return Reason.of("heard_unsaved", step=step, why=error)


@dataclass(slots=True)
class _Task:
    """A save that the writer thread has yet to complete."""

    save: Save
    snapshot: OnDemandSnapshot
    lost: set[int] = field(default_factory=set)
    is_queued: bool = False
    marker: Json | None = None


class Saver:
    """Writes checkpoints in a background thread, one at a time and in order.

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
        self._lock = threading.Lock()
        self._tasks: deque[_Task] = deque()
        """The running save, and those that are queued behind it."""
        self._began_at = 0.0
        self._last_seconds = 0.0
        self._has_postponed = False
        self._is_slow = False
        """Whether a save has been postponed since the last fast one."""
        self._thread: threading.Thread | None = None
        self._error: Exception | None = None
        self._lost: set[int] = set()
        self._snapshot: LazySnapshot | None = None
        self._frozen = FrozenStore(storage)
        self._last_numbers: dict[str, int] = {}
        self.needs_new_save = False
        """Whether the latest save failed and cannot be retried, because training has modified the state."""
        self.waits = False
        """Whether the current save is only waiting for other writers."""

    def reserve_numbers(self, job: str, last: int) -> None:
        """Publish only above lineage number `last`, even if the storage lacks those entries. They may return."""
        with self._lock:
            self._last_numbers[job] = max(last, self._last_numbers.get(job, 0))

    def begin(self, save: Save, state: Mapping[str, Readable], poll: Callable[[], None] = lambda: None) -> None:
        """Wait for the previous saves, and write this writer's tensors from live memory in the background."""
        self.wait(poll)
        sizes = {name: array.nbytes for name, array in state.items()}
        shard = {name: state[name] for name in save.select_shard(sizes)}
        on_demand = select_on_demand({name: tensor for name, tensor in shard.items() if name in save.frozen})
        arrays = {name: tensor for name, tensor in shard.items() if name not in on_demand}
        # After a failed save, training waits until this save is durable. Otherwise every save might be abandoned.
        self._snapshot = LazySnapshot(arrays, save.stable, must_stay_whole=self.needs_new_save)
        self._lost = set()
        self._submit(_Task(save, OnDemandSnapshot(self._snapshot, on_demand), self._lost))

    def enqueue(self, save: Save, copy: LocalCopy) -> None:
        """Write this writer's tensors from a copy, after the previous saves. Only `cancel_queued` abandons it."""
        sizes = {name: spec.nbytes for name, spec in copy.specs.items()}
        shard = save.select_shard(sizes | {name: tensor.nbytes for name, tensor in copy.on_demand.items()})
        on_demand = {name: copy.on_demand[name] for name in shard if name in copy.on_demand}
        copied = copy.select(name for name in shard if name not in on_demand)
        self._submit(_Task(save, OnDemandSnapshot(copied, on_demand), is_queued=True))

    def cancel_queued(self) -> None:
        """Abandon the saves from `enqueue`. The running one is still published if all of its shards are complete."""
        with self._lock:
            while len(self._tasks) > 1:
                self._tasks.pop()
            for task in self._tasks:
                if task.is_queued:
                    task.lost.update(range(task.save.writers))

    def _submit(self, task: _Task) -> None:
        with self._lock:
            self.raise_error()
            self._tasks.append(task)
            self.needs_new_save = False
            self._has_postponed = False
            is_first = len(self._tasks) == 1
            if is_first:
                self._began_at = time.monotonic()
                self._thread = threading.Thread(target=self._run, name="saver", daemon=True)
                self._thread.start()
        if is_first and task.snapshot.described:  # otherwise the writer would wait for the next step's fence
            task.snapshot.has_asked.wait(MAX_WAIT_SECONDS)
            self.serve_downloads()

    def serve_downloads(self) -> None:
        """Download the weights that the writer thread waits for. Every fence and wait does this."""
        with self._lock:
            task = self._tasks[0] if self._tasks else None
        if task is not None:
            task.snapshot.serve()

    def fence(self, poll: Callable[[], None] = lambda: None) -> None:
        """Wait until the state may be modified. `poll` is polled and may raise."""
        self.serve_downloads()
        snapshot = self._snapshot
        deadline = time.monotonic() + MAX_WAIT_SECONDS
        may_spill = True if self._storage.is_remote else None  # in a folder, this is decided at the deadline
        while snapshot is not None and not snapshot.try_detach():
            self.serve_downloads()
            poll()
            if may_spill is None and time.monotonic() >= deadline:
                may_spill = can_spill(sum(spec.nbytes for spec in snapshot.specs.values()))
            has_spilled = may_spill and snapshot.spill_tensor()
            if not has_spilled:
                if may_spill is not None:
                    self._report_wait()
                time.sleep(POLL_SECONDS)
        self._snapshot = None

    def check_backlog(self, poll: Callable[[], None] = lambda: None) -> Backlog:
        """Wait briefly for the current saves. If one is still running, report that the next one is delayed."""
        deadline = self._find_wait_deadline()
        while self._thread is not None and self._tasks and time.monotonic() < deadline:
            self.serve_downloads()
            self._thread.join(POLL_SECONDS)
            poll()
        with self._lock:
            self.raise_error()  # after this writer's failure, the other writers would wait forever
            if not self._tasks:
                return Backlog.NONE
            has_failed = not is_vague(self._warning) or DELAYS.has_storage_error
            is_overdue = time.monotonic() - self._began_at >= MAX_POSTPONED_SECONDS
            if not self._storage.is_remote and (has_failed or is_overdue):
                return Backlog.STALLED
            self._has_postponed = True
            self._is_slow = True
            self._set_warning(SLOW)
            return Backlog.SLOW

    def _find_wait_deadline(self) -> float:
        if self._storage.is_remote:
            are_saves_fast = self._last_seconds < MAX_WAIT_SECONDS
            return self._began_at + MAX_WAIT_SECONDS if are_saves_fast else self._began_at
        # This counts from now, since the writer thread makes no progress while MindSpore compiles.
        return time.monotonic() + (0 if self._is_slow else FOLDER_WAIT_SECONDS)

    @property
    def needs_fence(self) -> bool:
        """Whether a save has begun since the last fence."""
        return self._snapshot is not None

    @property
    def needs_download(self) -> bool:
        """Whether the writer thread waits for `serve_downloads`."""
        with self._lock:
            return bool(self._tasks) and self._tasks[0].snapshot.is_waiting

    def wait(self, poll: Callable[[], None] = lambda: None) -> None:
        """Wait for the current saves and re-raise their error, such as LossNotFinite for non-finite weights.

        `poll` is polled and may raise, so that the publisher does not wait forever for a lost writer.
        """
        while self._thread is not None:
            self.serve_downloads()
            self._thread.join(POLL_SECONDS)
            if self._thread.is_alive():
                self._report_wait()
                poll()
            else:
                self._thread = None
        self.raise_error()

    def raise_error(self) -> None:
        """Raise the error of a save that has ended, once."""
        if (error := self._error) is not None:
            self._error = None
            raise error

    def _report_wait(self) -> None:
        """Update the status while training waits. A warning suspends hang detection, which a folder needs now."""
        with self._lock:
            if not self._storage.is_remote and self._warning == SLOW:
                self._set_warning("")
            is_uploading = self._storage.is_remote and bool(self._tasks) and not self.waits
            is_late = len(self._tasks) > 1 or time.monotonic() - self._began_at >= SLOW_SECONDS
            if is_uploading and is_late:
                self._set_warning(SLOW)

    def lose(self, writers: Collection[int]) -> None:
        """Mark writers as lost. The save from `begin` is abandoned unless their shards are complete."""
        self._lost |= set(writers)

    def _run(self) -> None:
        """Run saves until none is left; `wait` raises their errors to the trainer."""
        has_more = True
        while has_more:
            task = self._tasks[0]
            try:
                self._write(task)
            except Exception as error:  # noqa: BLE001 - the trainer must learn of every failed save
                self._error = error
            finally:
                task.snapshot.close()
                has_more = self._end_task()

    def _end_task(self) -> bool:
        """Remove the running save from the queue, and return whether another one follows."""
        with self._lock:
            self._tasks.popleft()
            if self._error is not None:  # a later checkpoint may need the failed one
                self._tasks.clear()
            self._last_seconds = time.monotonic() - self._began_at
            self._is_slow &= self._last_seconds >= FOLDER_WAIT_SECONDS
            self._began_at = time.monotonic()
            if not (self._tasks or self._has_postponed):  # otherwise the checkpoints have not caught up yet
                self._set_warning("")
            return bool(self._tasks)

    def _set_warning(self, why: str) -> None:
        """Report a warning unless a specific one is active, or clear it with "". The caller holds the lock."""
        if why == self._warning:
            return
        if not why or is_vague(self._warning):
            self._warning = why
            self._warn(why)

    def _write(self, task: _Task) -> None:
        while (why := self._attempt(task)) is not None:
            # Retry indefinitely: the state is in memory, and a full disk or an outage may be temporary.
            with self._lock:
                self._set_warning(describe_failed_save(task.save.step, why))
            if task.lost:
                break  # the save was abandoned
            time.sleep(RETRY_SECONDS)

    def _attempt(self, task: _Task) -> Exception | None:
        """Write this writer's shard and, on writer 0, publish the manifest. Return the storage error, if any."""
        save = task.save
        try:
            if task.marker is None:
                task.marker = write_piece(self._storage, save, task.snapshot, self._frozen)
                task.snapshot.close()
            self._persist()
            marker = task.marker
            if save.attach is not None and marker is not ABANDONED:
                marker = marker | {"attached": save.attach(save.step, save.generation)}
            self._storage.put(save.get_key(save.writer, "done.json"), json.dumps(marker, sort_keys=True).encode())
            if save.writer == 0:
                self._publish(save, task.lost)
        except (OSError, StorageError, MemoryError) as error:
            if task.marker is None and not task.snapshot.rewind():
                task.marker = ABANDONED
                self.needs_new_save = True
            return error
        return None

    def _publish(self, save: Save, lost: set[int]) -> None:
        if (pieces := self._wait_for_pieces(save, lost)) is None:
            return
        if ABANDONED in pieces:
            self.needs_new_save = True  # the writer may have left, and could not request the save itself
        elif (number := publish_manifest(self._storage, save, pieces, self._last_numbers.get(save.job, 0))) is not None:
            self.reserve_numbers(save.job, number)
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
