"""Checkpointing on a rank: scheduling, manifest metadata, and recovery from writers lost during a save.

Each rank writes one shard, and rank 0 publishes the manifest once all are complete. A save can span generations.
Pinned checkpoints wait in save_queue.py, and checkpointer.py decides when to save.

A replicated tensor is written only by the first position in the layout that holds it.

A periodic save is postponed while any rank still writes the previous one, because a queued save would be outdated on
arrival. The ranks all-gather the state of their writers, so they decide alike. In a folder that has not proved slow,
they first wait briefly, so that a short delay does not move a checkpoint of `every_steps`.

A save whose writer has died is abandoned when the next is due. Ranks agree on the completed checkpoints at rendezvous,
so none waits for a shard that no peer will write.

Each manifest stores the best step and the early stopping counter, so retention and exports need no controller state.
"""

import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import accumulate
from typing import TypeVar

import msgspec

from workers.common.errors import StorageError
from workers.common.messages.reason import Json, Reason
from workers.common.storage.checkpoints.checkpoint import Backlog, Save, Saver, describe_failed_save
from workers.common.storage.checkpoints.copies import Copier, LocalCopy
from workers.common.storage.checkpoints.lineage import find_published
from workers.common.storage.checkpoints.tensors import Readable
from workers.common.storage.disks import CAUSES
from workers.common.storage.interface import Storage
from workers.common.storage.retrying import RETRY_SECONDS
from workers.common.wire.activity import Activity, ActivityPage
from workers.common.wire.headers import Header, PendingSave
from workers.common.wire.protocol import Cadence, Plan, Work
from workers.common.wire.reports import Record
from workers.data.stream import StreamSampling
from workers.numerics.mesh import find_groups
from workers.numerics.sampling import Sampling
from workers.numerics.state import State
from workers.rank.checkpoints.resuming import digest_settings
from workers.rank.checkpoints.save_queue import QueuedSave, SaveQueue, can_complete, list_unpublished
from workers.rank.host_channel import HostChannel
from workers.weights.index import Origins

Result = TypeVar("Result")
Poll = Callable[[], None]
"""Polled during a wait. Raises to abort it, for example when a peer is lost."""
MAX_CARRIED_RECORDS = 20_000
"""Maximum records embedded in a checkpoint. Older ones have already reached the store."""
MAX_CARRIED_CHARACTERS = 4_000_000
"""Maximum total length of the names of those records."""
MAX_BLOCKED_SHARE = 0.1
"""The share of the time for which the checkpoints of `every_seconds` may block training."""
MAX_STRETCH = 10
"""The factor by which that may lengthen their interval. An outage must not postpone the next checkpoint for hours."""


@dataclass(frozen=True, slots=True)
class StartedSave:
    """The most recently started save from live memory: its step and its writers' hosts, publisher first."""

    step: int
    hosts: tuple[int, ...]


class EncodedOrigins(Mapping[str, Json]):
    """Origins as a manifest stores them. They are converted on use, because a writer saves few of its tensors."""

    def __init__(self, origins: Origins) -> None:
        self._origins = origins

    def __getitem__(self, name: str) -> Json:
        encoded: Json = msgspec.to_builtins(self._origins[name])
        return encoded

    def __iter__(self) -> Iterator[str]:
        return iter(self._origins)

    def __len__(self) -> int:
        return len(self._origins)


class SaveRequest:
    """Tracks whether a requested checkpoint is still outstanding."""

    def __init__(self) -> None:
        self._requested_step = -1
        self._required_step = -1

    def is_outstanding(self, wanted: int, step: int, saved: int) -> bool:
        """Return whether to save at `step`, given the requested minimum step and the latest saved or pending one.

        Ranks that redo steps after a restart may be far behind `wanted`; they save their current step once. A lag of
        one step between ranks is normal and does not count as that.
        """
        if wanted != self._requested_step:
            self._requested_step = wanted
            self._required_step = wanted if step + 1 >= wanted else step
        return saved < self._required_step


class SaveScheduler:
    """One rank's checkpoint schedule and save in progress."""

    def __init__(self, cadence: Cadence, saver: Saver, page: ActivityPage) -> None:
        self._cadence = cadence
        self._saver = saver
        self._page = page
        # Records since the last save. Checkpoints embed them, so they survive the loss of a host's outbox.
        self._unsaved: deque[Record] = deque(maxlen=MAX_CARRIED_RECORDS)
        self._records_in_save: tuple[Record, ...] = ()
        self._begun: StartedSave | None = None
        self.queue = SaveQueue(saver)
        self._last_queued: tuple[int, tuple[Record, ...]] = (-1, ())
        """The step and the records of the latest queued save."""
        self._began_at = time.monotonic()
        self.blocked_seconds = 0.0
        """How long the latest save has blocked training."""
        self._is_owed = False
        """Whether a postponed or abandoned save must be requested again."""
        self._save_request = SaveRequest()
        self.published = -1
        """The latest checkpointed step known to this rank. Sent in its headers."""
        self._agreed = -1
        """The latest checkpointed step known to all members.

        Decisions use this value so that they agree. Otherwise a rank could wait for a shard that is never written.
        """

    def add_record(self, record: Record) -> None:
        """Put a record into the next save."""
        self._unsaved.append(record)

    def note_published(self, step: int) -> None:
        """Note that the checkpoint of a step is published. Called by the saver's thread."""
        self.published = max(self.published, step)

    def take_published(self, published: int) -> None:
        """Record the latest checkpointed step from the all-gathered headers."""
        self.note_published(published)
        self._agreed = max(self._agreed, published)
        self.queue.release(published)
        if self._begun is not None and self._begun.step <= published:
            self._records_in_save = ()

    def note_restored(self, step: int) -> None:
        """Record the step of the restored checkpoint. A fallback to an earlier checkpoint lowers it."""
        self.published = step
        self._agreed = step

    def enter(self, plan: Plan, start: int) -> None:
        """Enter a generation that starts after step `start`. Abandon and reschedule a save that cannot complete.

        All members have started the saves of earlier steps, but not necessarily that of step `start`.
        """
        queued_step, queued_records = self._last_queued
        if queued_step >= start:  # the new generation saves this step again
            self._records_in_save = queued_records
        begun = self._begun
        if begun is None:
            return
        live_hosts = {member.host for member in plan.members} | set(plan.leaving)
        if begun.step >= start or not live_hosts.issuperset(begun.hosts):
            self.abandon()

    def abandon(self) -> None:
        """Abandon the save from live memory unless its shards are complete, and request another."""
        if self._begun is None:
            return
        # Mark all writers as lost, since a later failure among them would go unnoticed.
        self._saver.lose(range(len(self._begun.hosts)))
        if self._begun.step > self._agreed:  # otherwise it is done, or repeats a published step
            self._begun = None
            self._is_owed = True

    def is_due(self) -> bool:
        """Return whether the interval has elapsed or a save is owed. The rank with micro-batch 0 acts on it."""
        interval = stretch_interval(self._cadence.every_seconds, self.blocked_seconds)
        return self._is_owed or (interval > 0 and time.monotonic() - self._began_at >= interval)

    def is_outstanding(self, wanted: int, step: int) -> bool:
        """Return whether a requested checkpoint is neither published nor in progress at `step`."""
        begun = self._begun.step if self._begun is not None else -1
        return self._save_request.is_outstanding(wanted, step, max(self._agreed, begun, *self.queue.steps))

    def is_due_after(self, step: int) -> bool:
        """Return whether all ranks save after this step, by the number of steps."""
        every = self._cadence.every_steps
        return step > 0 and every > 0 and step % every == 0

    def has_save(self, step: int) -> bool:
        """Return whether the save of this step is begun or published. All members give the same answer."""
        is_begun = self._begun is not None and self._begun.step == step
        return is_begun or step == self._agreed or step in self.queue.steps

    def records(self) -> tuple[Record, ...]:
        """Return the records for the next save, including those of the current one, which may never be published."""
        records = (*self._records_in_save, *self._unsaved)[-MAX_CARRIED_RECORDS:]
        sizes_from_newest = accumulate(len(record.name) for record in reversed(records))
        dropped = sum(size > MAX_CARRIED_CHARACTERS for size in sizes_from_newest)
        return records[dropped:]

    def check_backlog(self, step: int, plan: Plan, poll: Poll = lambda: None) -> Backlog:
        """Return the state of this rank's previous save after a brief wait. `poll`: see `wait`."""
        self.drop_departed_writers(plan)
        return self._saver.check_backlog(self._enter_save(step, poll))

    def postpone(self) -> None:
        """Skip a due save, and request it again after every step."""
        self._is_owed = True

    def drop_departed_writers(self, plan: Plan) -> None:
        """Stop waiting for writers that left gracefully: their death would go unnoticed."""
        if self._begun is not None:
            hosts = {member.host for member in plan.members}
            self._saver.lose([writer for writer, host in enumerate(self._begun.hosts) if host not in hosts])

    def begin(self, save: Save, state: Mapping[str, Readable], plan: Plan, poll: Poll = lambda: None) -> None:
        """Begin a save of the state, which carries the records kept so far. `poll`: see `wait`."""
        self.drop_departed_writers(plan)
        self._saver.begin(save, state, self._enter_save(save.step, poll))
        self._records_in_save = self.records()
        self._unsaved.clear()
        self._begun = StartedSave(save.step, tuple(member.host for member in plan.members))
        self._restart_interval()

    def enqueue(self, queued: QueuedSave) -> None:
        """Queue a save from a copy. It cannot be abandoned, so the next save need not repeat its records."""
        self.queue.add(queued)
        self._last_queued = queued.save.step, self.records()
        self._records_in_save = ()
        self._unsaved.clear()
        self._restart_interval()

    def _restart_interval(self) -> None:
        self._began_at = time.monotonic()
        self.blocked_seconds = 0.0
        self._is_owed = False

    def wait(self, step: int, poll: Poll = lambda: None) -> None:
        """Wait until this rank's parts of the current saves are done. `poll` is polled and may raise."""
        self._saver.wait(self._enter_save(step, poll))

    def _enter_save(self, step: int, poll: Poll) -> Poll:
        """Publish the SAVE activity. Return a poll function that switches to GATHER while waiting for others."""
        published = Activity.SAVE
        self._page.enter(published, step)

        def announce() -> None:
            nonlocal published
            activity = Activity.GATHER if self._saver.waits else Activity.SAVE
            if activity is not published:  # entering it again would count as progress, and restart its timeout
                published = activity
                self._page.enter(activity, step)
            poll()

        return announce


class Checkpointing:
    """Starts a rank's checkpoint saves and reports them to its host."""

    def __init__(
        self, work: Work, sampling: Sampling, channel: HostChannel, storage: Storage, page: ActivityPage
    ) -> None:
        self._job = work.job
        self._sampling = sampling
        self._channel = channel
        self._page = page
        self._storage = storage
        self._copier = Copier()
        self.numeric_class: dict[str, str] = {}
        """The software and hardware properties that determine bitwise results."""
        self.origins: Origins = {}
        self.duplicates: frozenset[str] = frozenset()
        """Replicated tensors that other ranks write in this generation."""
        self._saver = Saver(storage, self._published, channel.report_storage_error)
        self.saving = SaveScheduler(work.checkpoint, self._saver, page)
        self.blocked_seconds = 0.0
        """The total time spent in beginning saves and in `fence`."""
        self.count = 0
        """The number of saves begun."""

    @property
    def needs_new_save(self) -> bool:
        """Whether this rank must request a checkpoint, because the latest one failed."""
        return self._saver.needs_new_save

    def note_restored(self, number: int, step: int) -> None:
        """Record the checkpoint from which the rank continues."""
        self.reserve_numbers(number)
        self.saving.note_restored(step)

    def reserve_numbers(self, last: int) -> None:
        """Keep later checkpoints from using the lineage numbers up to `last`."""
        self._saver.reserve_numbers(self._job, last)

    def fence(self, poll: Poll) -> None:
        """Wait until the current save no longer reads the state. Call this before modifying anything but buffers."""
        if not (self._saver.needs_fence or self._saver.needs_download):
            return
        with self.blocking(), self._page.within(Activity.SAVE):
            self._saver.fence(poll)

    @contextmanager
    def blocking(self) -> Iterator[None]:
        """Count the enclosed code as time for which checkpoints block training."""
        began = time.perf_counter()
        try:
            yield
        finally:
            seconds = time.perf_counter() - began
            self.blocked_seconds += seconds
            self.saving.blocked_seconds += seconds

    def copy_state(self, state: State, frozen: frozenset[str], plan: Plan, rank: int) -> LocalCopy | None:
        """Copy the tensors that this rank can write. Return None if there is no space."""
        with self.blocking(), self._page.within(Activity.SAVE):
            return self._copier.copy(_list_tensors(state, plan, rank), frozen, self.saving.queue.list_copies())

    def begin(self, save: Save, state: State, plan: Plan, poll: Poll) -> None:
        """Begin a save from live memory, after the previous saves have ended."""
        with self.blocking():
            self.saving.begin(save, _list_tensors(state, plan, save.writer), plan, poll)
        self._page.enter(Activity.IDLE, state.step)
        self.count += 1

    def enqueue(self, save: Save, copy: LocalCopy, plan: Plan) -> None:
        """Queue a save from a copy."""
        partition = None if plan.is_smaller(save.writer) else save.writer % plan.layout.ranks
        pending = PendingSave(save.step, plan.generation, plan.layout.ranks, partition)
        self.saving.enqueue(QueuedSave(pending, save, copy))
        self.count += 1

    def resume_queue(self, headers: Sequence[Header], generation: int, rank: int) -> None:
        """Divide the pending saves among a new group. Raise StorageError, which restarts the job, if one is lost."""
        announced = [header.pending for header in headers]
        published = max(header.saved for header in headers)
        saves = list_unpublished(announced, published, start=max(header.applied for header in headers))
        incomplete = [each for each in saves if not can_complete(each, announced)]
        if incomplete:
            published = self._require_published(incomplete[-1])
            self.saving.take_published(published)
        saves = [each for each in saves if each.step > published]
        if saves:  # they must not wait behind a save that lacks a writer
            self.saving.abandon()
        self.saving.queue.reassign(self._job, saves, announced, rank, generation)

    def _require_published(self, pending: PendingSave) -> int:
        """Return the step of a save that its holders completed before they left. Raises StorageError otherwise."""
        with self._page.within(Activity.SAVE):
            if not find_published(self._storage, self._job, pending.step, pending.generation):
                raise StorageError(Reason.of("pending_checkpoint_lost", step=pending.step))
        return pending.step

    def advance(self) -> None:
        """Download what a save waits for, and raise the error of one that has ended."""
        self._saver.serve_downloads()
        self._saver.raise_error()

    def cancel_queue(self) -> None:
        """Leave the pending saves to the next generation. The copies stay, in case this rank joins it."""
        self._saver.cancel_queued()

    def describe_save(
        self, state: State, stable: frozenset[str], frozen: frozenset[str], extras: Json, plan: Plan, rank: int
    ) -> Save:
        """Return this rank's request to save the state. `extras` join the manifest's metadata."""
        head = {
            "samples": self._sampling.samples_before(state.step),
            "ledger": state.ledger.hex(),
            "epoch_ledger": state.epoch_ledger.hex(),
            **extras,
            "sampling": self._sampling.to_json(),
            "settings": digest_settings(state),
            "class": self.numeric_class,
            "records": msgspec.to_builtins(self.saving.records()),
        }
        if isinstance(self._sampling, StreamSampling):
            head["mixture"] = self._sampling.describe_position(state.step)
        state_peers = find_groups(plan, rank).state_peers
        return Save(
            self._job,
            state.step,
            plan.generation,
            rank,
            len(plan.members),
            head,
            frozenset(state.weights),
            (state_peers.index(rank), len(state_peers)),
            self.duplicates,
            EncodedOrigins(self.origins),
            stable,
            frozen,
        )

    def _published(self, save: Save, number: int) -> None:
        """Report a published checkpoint. Called by the saver's thread."""
        self.saving.note_published(save.step)
        self._channel.report_checkpoint(save.generation, save.step, number)


def _list_tensors(state: State, plan: Plan, rank: int) -> dict[str, Readable]:
    """Return the tensors that a rank can write. A degraded replica leaves all to the full ones."""
    others = frozenset(state.names) if plan.is_smaller(rank) else state.others
    return state.describe_all(name for name in state.arrays if name not in others)


def stretch_interval(every_seconds: float, blocked_seconds: float) -> float:
    """Return the seconds until the next periodic checkpoint, given how long the latest one blocked training."""
    return min(max(every_seconds, blocked_seconds / MAX_BLOCKED_SHARE), MAX_STRETCH * every_seconds)


def retry_write(channel: HostChannel, step: int, write: Callable[[], Result]) -> Result:
    """Repeat a write of a script's files while the storage is full or unavailable, as checkpoints do."""
    source = threading.get_ident()
    has_failed = False
    try:
        while True:
            try:
                return write()
            except (OSError, StorageError) as error:
                if isinstance(error, OSError) and error.errno not in CAUSES:
                    raise
                if not has_failed:
                    channel.report_storage_error(describe_failed_save(step, error), source)
                has_failed = True
            time.sleep(RETRY_SECONDS)
    finally:
        if has_failed:
            channel.report_storage_error("", source)
