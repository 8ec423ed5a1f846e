"""A rank's control channel to its host, over an inherited socket.

It sends reports and records, and holds the latest plan and requests for the trainer to read between steps. It must not
import MindSpore.
"""

import select
import socket
import threading
import time
from collections.abc import Callable
from typing import Any

import msgspec

from workers.common.errors import WireError
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason
from workers.common.storage.disks import names_disk
from workers.common.storage.retrying import is_vague, names_data
from workers.common.wire.frames import read_frame, send_frame
from workers.common.wire.protocol import (
    Command,
    Measure,
    Plan,
    Prepare,
    ProfileCommand,
    SaveCommand,
    Work,
    decode,
    decode_command,
    encode,
)
from workers.common.wire.reports import RankReport, Record

MAX_RECORDS_PER_FRAME = 5000
MAX_CHARACTERS_PER_FRAME = 4_000_000
"""A backlog of records, as after a long host stall, is split into frames that stay within both limits."""
MAX_UNSENT_BYTES = 64 << 20
"""With more records than this, the rank waits for its host, whose outbox may be full."""
RECORD_BYTES = 200
"""The approximate memory of a record, besides its name."""
MIN_REPORT_INTERVAL_SECONDS = 0.1
"""Minimum interval between reports of routine training progress."""


class HostChannel:
    """The rank's end of the channel to its host."""

    def __init__(self, sock: socket.socket, host_gone: Callable[[], None]) -> None:
        self._sock = sock
        self._host_gone = host_gone
        self._changed = threading.Condition()
        self._report_lock = threading.Lock()
        self._send_lock = threading.Lock()
        self._plan: Plan | None = None
        self._prepare: Prepare | None = None
        self.wanted_save = -1
        """The minimum step of the requested checkpoint, or -1."""
        self.wanted_profile = (0, 0)
        """The latest profile request: its number and step count."""
        self._interrupt: Callable[[Plan], None] | None = None
        self.report = RankReport()
        """The latest report. Change it with `update_report`."""
        self._records: list[Record] = []
        self._unsent_bytes = 0
        self._sent_at = 0.0
        self._storage_errors: dict[object, str] = {}
        self.storage_error = ""
        """The reported problem of the job's storage, as opposed to one of its data."""
        self._data_delays: dict[object, str] = {}
        self._errors_lock = threading.Lock()

    def take_work(self) -> Work:
        """Read the Work from the first frame, then listen for commands in the background."""
        data = read_frame(self._sock)
        if data is None:
            raise WireError("the host closed the channel before sending the work")
        work = decode(Work, data)
        threading.Thread(target=self._listen, name="channel", daemon=True).start()
        return work

    def update_report(self, **changes: Any) -> None:
        """Update the report and send it. Routine progress updates are rate-limited."""
        # The checkpoint and preemption threads also update the report.
        with self._report_lock:
            updated = msgspec.structs.replace(self.report, **changes)
            is_routine = updated.state == self.report.state == "training" and updated.notice == self.report.notice
            is_deferred = is_routine and self._unsent_bytes <= MAX_UNSENT_BYTES and not self._may_send_progress()
            self.report = updated
        if not is_deferred:
            self.flush()

    def report_durations(self, **seconds: float) -> None:
        """Add named durations, in seconds, to the report."""
        self.update_report(seconds=self.report.seconds | seconds)

    def _may_send_progress(self) -> bool:
        if time.monotonic() - self._sent_at < MIN_REPORT_INTERVAL_SECONDS:
            return False
        # Progress is also not sent while the socket is full: a stopped host must not block its rank.
        _, writable, _ = select.select((), (self._sock,), (), 0)
        return bool(writable)

    def record(self, *records: Record) -> None:
        """Add records, which are sent before the next report."""
        with self._report_lock:
            self._records.extend(records)
            self._unsent_bytes += sum(RECORD_BYTES + len(record.name) for record in records)

    def flush(self) -> None:
        """Send the records, then the report: once the host has the report, it has the records before it."""
        with self._send_lock:
            with self._report_lock:  # a concurrently added record must not be lost
                records = tuple(self._records)
                self._records = []
                self._unsent_bytes = 0
            self._sent_at = time.monotonic()
            longest_name = max((len(record.name) for record in records), default=0)
            per_frame = min(MAX_RECORDS_PER_FRAME, MAX_CHARACTERS_PER_FRAME // (longest_name + 1) + 1)
            try:
                for begin in range(0, len(records), per_frame):
                    send_frame(self._sock, b"B" + encode(records[begin : begin + per_frame]))
                send_frame(self._sock, b"R" + encode(self.report))
            except OSError:
                self._host_gone()

    def report_checkpoint(self, generation: int, step: int, number: int) -> None:
        """Immediately report a published checkpoint. Called from the checkpoint thread."""
        self.record(Record("checkpoint", generation, step, "", float(number)))
        self.update_report(saved=number)
        self.flush()

    def report_storage_error(self, why: str, source: object = None, *, is_urgent: bool = False) -> None:
        """Immediately report a storage error, or "" for recovery.

        The first error stays until all sources recover, or an urgent one replaces it.
        """
        with self._errors_lock:
            if why:
                self._storage_errors[source] = why
            else:
                self._storage_errors.pop(source, None)
            replaces = bool(why) and (is_urgent or is_vague(self.storage_error))
            if replaces or not self._storage_errors:
                self.storage_error = why
            self._report_trouble()

    def _report_trouble(self) -> None:
        """Report a delay of the data first, because it suspends hang detection. Of many, the earliest cause stays."""
        trouble = min(self._data_delays.values(), key=is_vague, default=self.storage_error)
        if names_data(self.report.trouble) and self._data_delays and is_vague(trouble) >= is_vague(self.report.trouble):
            return
        self.update_report(trouble=trouble)
        self.flush()

    def report_storage_delay(self, why: str, request: object) -> None:
        """Report that a storage request is being retried, or "" for its end. See workers/common/storage/retrying.py."""
        if names_data(why) or request in self._data_delays:
            with self._errors_lock:
                self._data_delays[request] = why
                if not why:
                    del self._data_delays[request]
                self._report_trouble()
            return
        if names_disk(why):
            code: str = Code.DISK_AWAITED
        elif self.report.lived:
            code = "checkpoints_delayed"
        else:
            code = "storage_awaited"
        self.report_storage_error(Reason.of(code, why=why) if why else why, request)

    def newest_plan(self) -> int:
        """Return the generation of the newest plan held, 0 for none."""
        return self._plan.generation if self._plan else 0

    def wait_plan(self, after: int) -> Plan:
        """Wait for a plan newer than generation `after`."""
        with self._changed:
            self._changed.wait_for(lambda: self.newest_plan() > after)
            assert self._plan is not None, "the wait ends only with a plan"
            return self._plan

    def wait_command(self, after: int) -> Plan | Prepare:
        """Wait for a plan newer than generation `after`, or else for a Prepare command."""
        with self._changed:
            while self.newest_plan() <= after:
                if (command := self.pop_prepare()) is not None:
                    return command
                self._changed.wait()
            return self.wait_plan(after)

    def pop_prepare(self) -> Prepare | None:
        """Return the latest Prepare command, unless it was returned before."""
        with self._changed:
            command = self._prepare
            self._prepare = None
            return command

    def interrupt_by(self, interrupt: Callable[[Plan], None] | None) -> None:
        """Register a callback for new plans, and call it immediately with the current one."""
        with self._changed:
            self._interrupt = interrupt
            if interrupt is not None and self._plan is not None:
                interrupt(self._plan)

    def _listen(self) -> None:
        while (data := read_frame(self._sock)) is not None:
            self._handle_command(decode_command(data))
        self._host_gone()

    def _handle_command(self, command: Command) -> None:
        with self._changed:
            match command:
                case Plan():
                    if command.generation > self.newest_plan():
                        self._plan = command
                        if self._interrupt is not None:
                            self._interrupt(command)
                case SaveCommand():
                    self.wanted_save = max(self.wanted_save, command.step)
                case ProfileCommand():
                    self.wanted_profile = max(self.wanted_profile, (command.number, command.steps))
                case Prepare():
                    self._prepare = command
                case Measure():
                    raise WireError("a rank received a command that only its host can handle")
            self._changed.notify_all()
