"""When does a rank record its steps for a profile, and when does it give what it recorded?

One rank is asked for a profile. By the headers of a step all hear of it, and so record the same steps. While nobody
asks, a step costs nothing more than a look at these headers. It must not change what is computed.
"""

import logging
import threading
import time
from collections.abc import Iterable
from itertools import islice
from typing import TYPE_CHECKING

from workers.compute.device.profiler import Operators
from workers.errors import StorageError
from workers.rank.host_channel import HostChannel
from workers.rank.trace import Made, Mark, clock_events, operator_events
from workers.storage.folder import Storage
from workers.storage.profiles import MINDSPORE, MUSTER, put_part
from workers.wire.activity import Activity, ActivityPage
from workers.wire.headers import Header
from workers.wire.protocol import Plan, Work

if TYPE_CHECKING:
    from workers.compute.engine.step import Clock

MAX_EVENTS = 200_000
"""A whole profile has at most so many runs of operators, and as many parts of steps: browsers draw no more. Each rank
gives its share, the first ones.
"""
COUNTS = ("steps", "shards")
"""What a clock has beside seconds."""


class Recording:
    """What this rank records for one profile, which ends with step `until`."""

    def __init__(self, number: int, until: int, rank: int, ranks: int) -> None:
        self.number, self.until, self.rank = number, until, rank
        self._most = MAX_EVENTS // ranks
        self.made: list[Made] = []
        self.marks: list[Mark] = []
        self._since_1970 = time.time() - time.perf_counter()
        self.operators = Operators()

    def mark(self, activity: Activity) -> None:
        """Note what the rank is at from now on."""
        if len(self.marks) <= self._most:
            self.marks.append(Mark(self._now(), activity))

    def add(self, step: int, spent: "Clock") -> None:
        """Note a step that has just ended."""
        took = {name: getattr(spent, name) for name in spent.__slots__ if name not in COUNTS}
        now = self._now()
        self.made.append(Made(step, now - spent.whole, now, took))

    def parts(self, host: int) -> dict[str, bytes]:
        """Return all of it, as events of a trace."""
        found = list(islice(self.operators.read(), self._most))
        is_cut = max(len(found), len(self.marks)) >= self._most
        label = f"only the first {self._most} events of each kind" if is_cut else ""
        clock = clock_events(host, self.rank, self.made, self.marks, label)
        return {MUSTER: clock, MINDSPORE: operator_events(host, found)}

    def _now(self) -> float:
        return self._since_1970 + time.perf_counter()


class Profiling:
    """One rank's part in the profiles of its job."""

    def __init__(self, work: Work, channel: HostChannel, storage: Storage, page: ActivityPage) -> None:
        self._work, self._channel, self._storage, self._page = work, channel, storage, page
        self.told = (0, 0)
        """The newest profile that this rank knows of, and the step with which that ends: its headers say so."""
        self._heard = (0, 0)
        """The same, as far as all members know."""
        self._done = 0
        """The newest one for which it has nothing more to record."""
        self._recording: Recording | None = None
        self._giving: threading.Thread | None = None

    def hear(self, headers: Iterable[Header]) -> None:
        """Take in what all members have told each other."""
        self._heard = self.told = max(self.told, *(header.profile for header in headers))

    def after(self, step: int, spent: "Clock", plan: Plan) -> None:
        """Go on after `step`, which this rank has just applied."""
        wanted, steps = self._channel.wanted_profile
        if wanted > self.told[0]:
            self.told = wanted, step + 1 + steps  # all hear of it in the next step, and record those after it
        number, until = self._heard
        if self._recording is not None:
            self._recording.add(step, spent)
            if step >= self._recording.until:
                self._give()
        elif number > self._done:
            self._done = number
            if step < until:
                self._begin(number, until, plan)
            else:  # this rank came when the others had recorded all
                self._channel.say(profiled=number)

    def end(self) -> None:
        """Give what was recorded, and wait until it is stored: this rank is about to end."""
        self._give()
        if self._giving is not None:
            self._giving.join()

    def _begin(self, number: int, until: int, plan: Plan) -> None:
        member = plan.member(self._work.host)
        assert member is not None, "only members make steps"
        self._recording = Recording(number, until, member.rank, len(plan.members))
        self._page.told = self._recording.mark
        try:
            self._recording.operators.begin()
        except OSError as error:
            logging.warning("the profile lacks the operators of rank %d: %s", member.rank, error)

    def _give(self) -> None:
        recording, self._recording, self._page.told = self._recording, None, None
        if recording is not None:
            recording.operators.end()
            # Beside the next steps: the storage may be slow.
            self._giving = threading.Thread(target=self._store, args=(recording,), name="profile", daemon=True)
            self._giving.start()

    def _store(self, recording: Recording) -> None:
        host = self._work.host
        try:
            put_part(self._storage, self._work.job, recording.number, host, recording.parts(host))
        except (OSError, StorageError) as error:
            logging.warning("the profile lacks rank %d: %s", recording.rank, error)
        recording.operators.drop()
        self._channel.say(profiled=recording.number)
