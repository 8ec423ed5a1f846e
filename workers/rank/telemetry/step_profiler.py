"""On-demand step profiling, synchronized across ranks.

One rank receives the request and announces it in its step header, so all ranks record the same steps. When no profile
is requested, the only cost is reading the headers.
"""

import logging
import threading
import time
from collections.abc import Iterable
from itertools import islice
from typing import TYPE_CHECKING

from workers.common.errors import StorageError
from workers.common.storage.artifacts.profiles import MINDSPORE, MUSTER, put_part
from workers.common.storage.interface import Storage
from workers.common.wire.activity import Activity, ActivityPage
from workers.common.wire.headers import Header
from workers.common.wire.protocol import Plan, Work
from workers.compute.device.profiler import Operators
from workers.rank.host_channel import HostChannel
from workers.rank.telemetry.trace import Mark, StepSpan, clock_events, operator_events

if TYPE_CHECKING:
    from workers.compute.engine.passes import Clock


class Recording:
    """One rank's events for a profile that ends at step `until`. It keeps the first `max_events` of each kind."""

    def __init__(self, number: int, until: int, rank: int, max_events: int) -> None:
        self.number = number
        self.until = until
        self.rank = rank
        self._max_events = max_events
        self.steps: list[StepSpan] = []
        self.marks: list[Mark] = []
        self._clock_offset = time.time() - time.perf_counter()
        self.operators = Operators()

    def mark(self, activity: Activity) -> None:
        """Record the start of an activity."""
        if len(self.marks) <= self._max_events:
            self.marks.append(Mark(self._now(), activity))

    def add(self, step: int, spent: "Clock") -> None:
        """Record a completed step."""
        now = self._now()
        self.steps.append(StepSpan(step, now - spent.total, now, spent.report_seconds()))

    def parts(self, host: int) -> dict[str, bytes]:
        """Return the recording as Chrome trace events."""
        operators = list(islice(self.operators.read(), self._max_events))
        is_truncated = max(len(operators), len(self.marks)) >= self._max_events
        label = f"only the first {self._max_events} events of each kind; see `muster retention set --profile-events`"
        clock = clock_events(host, self.rank, self.steps, self.marks, label if is_truncated else "")
        return {MUSTER: clock, MINDSPORE: operator_events(host, operators)}

    def _now(self) -> float:
        return self._clock_offset + time.perf_counter()


class Profiling:
    """Starts, stops and stores one rank's profile recordings."""

    def __init__(self, work: Work, channel: HostChannel, storage: Storage, page: ActivityPage) -> None:
        self._work = work
        self._channel = channel
        self._storage = storage
        self._page = page
        self.announced = (0, 0)
        """The latest profile known to this rank, as (number, last step). Sent in its headers."""
        self._agreed = (0, 0)
        """The latest profile known to all members."""
        self._last_handled = 0
        """The latest profile that this rank has started or skipped."""
        self._recording: Recording | None = None
        self._writer: threading.Thread | None = None

    def read_requests(self, headers: Iterable[Header]) -> None:
        """Read profile requests from the members' headers."""
        self._agreed = max(self.announced, *(header.profile for header in headers))
        self.announced = self._agreed

    def after_step(self, step: int, spent: "Clock", plan: Plan) -> None:
        """Start, extend or finish a recording after `step` was applied."""
        wanted_number, step_count = self._channel.wanted_profile
        if wanted_number > self.announced[0]:
            self.announced = wanted_number, step + 1 + step_count  # the next step announces the request
        number, until = self._agreed
        if self._recording is not None:
            self._recording.add(step, spent)
            if step >= self._recording.until:
                self._finish_recording()
        elif number > self._last_handled:
            self._last_handled = number
            if step < until:
                self._begin(number, until, plan)
            else:  # this rank joined after the profiled steps
                self._channel.update_report(profiled=number)

    def end(self) -> None:
        """Finish the recording and wait until it is stored, before the rank exits."""
        self._finish_recording()
        if self._writer is not None:
            self._writer.join()

    def _begin(self, number: int, until: int, plan: Plan) -> None:
        member = plan.member(self._work.host)
        assert member is not None, "only members run steps"
        self._recording = Recording(number, until, member.rank, self._work.profile_events // len(plan.members))
        self._page.on_change = self._recording.mark
        try:
            self._recording.operators.begin()
        except OSError as error:
            logging.warning("the profile lacks the operators of rank %d: %s", member.rank, error)

    def _finish_recording(self) -> None:
        recording = self._recording
        self._recording = None
        self._page.on_change = None
        if recording is not None:
            recording.operators.end()
            # Write in the background, since the storage may be slow.
            self._writer = threading.Thread(target=self._store, args=(recording,), name="profile", daemon=True)
            self._writer.start()

    def _store(self, recording: Recording) -> None:
        host = self._work.host
        try:
            put_part(self._storage, self._work.job, recording.number, host, recording.parts(host))
        except (OSError, StorageError) as error:
            logging.warning("the profile lacks rank %d: %s", recording.rank, error)
        recording.operators.drop()
        self._channel.update_report(profiled=recording.number)
