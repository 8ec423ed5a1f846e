"""When does a rank begin a checkpoint, which records go into it, and what happens to it when writers are lost?

Each rank writes a piece of the checkpoint; rank 0 publishes it when all pieces are there. A save may go on over several
generations. It must not know groups, or how pieces are written.
"""

import time
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from workers.numerics.state import Array
from workers.storage.checkpoint import Save, Saver
from workers.wire.activity import Activity, ActivityPage
from workers.wire.protocol import Cadence, Plan
from workers.wire.reports import Record

Look = Callable[[], None]
"""Called again and again while a rank waits; it raises when the wait must end, as when a peer is lost."""
MAX_CARRIED_RECORDS = 10_000
"""A checkpoint carries only the newest records: the store has the older ones by now."""


@dataclass(frozen=True, slots=True)
class Begun:
    """The save that was begun last: its step, and the hosts that write it, the publisher first."""

    step: int
    hosts: tuple[int, ...]


class WishedSave:
    """Says whether a checkpoint is still to be made that was asked for."""

    def __init__(self) -> None:
        self._wanted, self._least = -1, -1

    def lacks(self, wanted: int, step: int, saved: int) -> bool:
        """Say so before `step` can be saved. `wanted`: this or a later one; `saved`: the newest that is or will be.

        Ranks that repeat earlier steps are far below the one that was seen when a checkpoint was asked for. What they
        have now is worth saving then, once. Others may be a step behind the first one.
        """
        if wanted != self._wanted:
            self._wanted, self._least = wanted, wanted if step + 1 >= wanted else step
        return saved < self._least


class Saving:
    """One rank's part in the checkpoints of its job."""

    def __init__(self, cadence: Cadence, saver: Saver, page: ActivityPage) -> None:
        self._cadence = cadence
        self._saver = saver
        self._page = page
        # The records since the last save. Checkpoints carry them, so that none is lost with a host that still keeps
        # them.
        self._unsaved: deque[Record] = deque(maxlen=MAX_CARRIED_RECORDS)
        self._in_save: tuple[Record, ...] = ()
        self._begun: Begun | None = None
        self._began_at = time.monotonic()
        self._is_owed = False
        self._wished = WishedSave()
        self.published = -1
        """The newest step that has a published checkpoint, as far as this rank knows; it tells its peers."""
        self._agreed = -1
        """The same as far as all members know. All decisions depend on this one, so that all members decide alike:
        otherwise one could wait for the piece of another that does not write any.
        """

    def keep(self, record: Record) -> None:
        """Put a record into the next save."""
        self._unsaved.append(record)

    def note_published(self, step: int) -> None:
        """Note that the checkpoint of a step is published. Called by the saver's thread."""
        self.published = max(self.published, step)

    def take_published(self, published: int) -> None:
        """Take over the newest published step out of the headers that all members have exchanged."""
        self.note_published(published)
        self._agreed = max(self._agreed, published)
        if self._begun is not None and self._begun.step <= published:
            self._in_save = ()

    def enter(self, plan: Plan, start: int) -> None:
        """Enter a generation that starts after step `start`; give up a save that cannot be completed: a new one is due.

        Every member has begun the saves of earlier steps. A save of step `start` may not have been begun by all.
        """
        begun = self._begun
        if begun is None or begun.step <= self._agreed:
            return
        counted_on = {member.host for member in plan.members} | set(plan.leaving)
        if begun.step >= start or not counted_on.issuperset(begun.hosts):
            # Count all its writers as lost: if another one died later, nobody would decide to stop waiting for it.
            self._saver.lose(range(len(begun.hosts)))
            self._begun, self._is_owed = None, True

    def is_due(self) -> bool:
        """Say whether a save is due by time, or because one was given up. The rank of shard 0 asks for it then."""
        every = self._cadence.every_seconds
        return self._is_owed or (every > 0 and time.monotonic() - self._began_at >= every)

    def lacks(self, wanted: int, step: int) -> bool:
        """Say before `step` can be saved whether a checkpoint that is asked for is neither published nor under way."""
        begun = self._begun.step if self._begun is not None else -1
        return self._wished.lacks(wanted, step, max(self._agreed, begun))

    def is_due_after(self, step: int) -> bool:
        """Say whether all ranks save after this step, by the number of steps."""
        return step > 0 and self._cadence.every_steps > 0 and step % self._cadence.every_steps == 0

    def has(self, step: int) -> bool:
        """Say whether the save of this step is begun or published. All members give the same answer."""
        return self._agreed == step or (self._begun is not None and self._begun.step == step)

    def records(self) -> tuple[Record, ...]:
        """Return the records for the next save, with those in the save under way, which may never be published."""
        return (*self._in_save, *self._unsaved)[-MAX_CARRIED_RECORDS:]

    def begin(self, save: Save, state: Mapping[str, Array], plan: Plan, look: Look = lambda: None) -> None:
        """Begin a save of the state, which carries the records kept so far. `look`: see `wait`."""
        hosts = tuple(member.host for member in plan.members)
        if self._begun is not None:
            # A writer that left in order may have died since, which nobody here would notice: stop waiting for it.
            self._saver.lose([writer for writer, host in enumerate(self._begun.hosts) if host not in hosts])
        self._saver.begin(save, state, self._enter_save(save.step, look))
        self._in_save = self.records()
        self._unsaved.clear()
        self._begun = Begun(save.step, hosts)
        self._began_at, self._is_owed = time.monotonic(), False

    def wait(self, step: int, look: Look = lambda: None) -> None:
        """Wait until this rank has done its part of the save under way; `look` is called meanwhile and may raise."""
        self._saver.wait(self._enter_save(step, look))

    def _enter_save(self, step: int, look: Look) -> Look:
        """Announce SAVE; return a `look` that announces GATHER instead while only other writers have work left."""
        self._page.enter(Activity.SAVE, step)

        def announce() -> None:
            self._page.enter(Activity.GATHER if self._saver.waits else Activity.SAVE, step)
            look()

        return announce
