"""Interception of a script's stdout and stderr, to report the progress of uninstrumented training loops.

Parsing runs inside the script's write calls, so it must stay fast for any output.
"""

import contextlib
import json
import os
import threading
from collections import deque
from dataclasses import asdict
from typing import Any

from workers.common.errors import StorageError
from workers.common.storage.checkpoints.lineage import folder
from workers.common.storage.disks import DiskFullTolerantStream
from workers.host.output import strip_overwritten
from workers.script.attempt import Attempt
from workers.script.log_parsing import BAR, Counter, Epochs, ProgressReader

MAX_LINES_KEPT = 30
MAX_UNENDED_CHARACTERS = 2000
"""Maximum buffered tail of an unterminated line."""
LOSSES_BEFORE_WARNING = 3
"""A script may print an initial loss, and a compiled step may be recognized only at its second call."""


class OutputParser:
    """Collects and parses the lines of a rank's output streams."""

    def __init__(self) -> None:
        self.last: deque[str] = deque(maxlen=MAX_LINES_KEPT)
        self._attempt: Attempt | None = None
        self._counter = Counter()
        self._reader = ProgressReader()
        self._first_epoch = 1
        """The number that the script prints for its first epoch: 0 or 1."""
        self._has_stored_epochs = False
        self._losses = 0
        self.muted_pid = 0
        """The process whose output is dropped. A child process may outlive the fast-forward."""

    def mute(self) -> None:
        """Drop this process's output, which an earlier attempt has printed."""
        self.muted_pid = os.getpid()

    def unmute(self) -> None:
        """End `mute`."""
        self.muted_pid = 0

    def listen(self, attempt: Attempt) -> None:
        """Report the losses of an attempt that are printed from now on."""
        earlier = _read_epochs(attempt)
        self._counter = Counter(earlier[-1] if earlier else None, len(attempt.plan.members))
        self._first_epoch = min([1, *(epochs.first for epochs in earlier)])
        self._attempt = attempt

    def add_line(self, line: str) -> None:
        """Process one line."""
        self.last.append(line)
        self.report_progress(line)

    def report_progress(self, text: str) -> None:
        """Report the step and loss in a line, or in one frame of a progress bar."""
        attempt = self._attempt
        if attempt is None:
            return
        if not attempt.has_hooks or attempt.counts_steps:
            self._report_loss(attempt, text)
        elif attempt.losses_after_call is not None and self._reader.read(text) is not None:
            attempt.count_loss_after_call()

    def _report_loss(self, attempt: Attempt, text: str) -> None:
        progress = self._reader.read(text)
        if progress is None:
            return
        if progress.epoch is not None:
            self._first_epoch = min(self._first_epoch, progress.epoch)
        epoch = max(0, (progress.epoch or 0) - self._first_epoch)
        known = self._counter.epochs
        step = self._counter.count(progress)
        if attempt.counts_steps:
            step = attempt.step
        else:
            self._losses += 1
            if self._losses == 1:
                attempt.enter(step - 1)
            if self._losses == (LOSSES_BEFORE_WARNING if attempt.expects_steps else 1):
                attempt.announce_own_loop()
        attempt.report_step(step, epoch, {"loss": progress.loss})
        found = self._counter.epochs
        if found is not None and found != known:
            if not attempt.storage.is_remote:
                _write_epochs(attempt, found)
            elif not self._has_stored_epochs:  # in a thread, so that an outage does not block the script's print()
                threading.Thread(target=_write_epochs, args=(attempt, found), name="epochs", daemon=True).start()
            self._has_stored_epochs = True


def _write_epochs(attempt: Attempt, epochs: Epochs) -> None:
    """Store an epoch length. Only an attempt's first one is kept."""
    with contextlib.suppress(StorageError):  # affects only the step numbering of later attempts
        key = f"{_epochs_folder(attempt)}/{attempt.plan.generation:08d}.json"
        attempt.storage.put(key, json.dumps(asdict(epochs)).encode())


def _epochs_folder(attempt: Attempt) -> str:
    return f"{folder(attempt.work.job)}/epochs"


def _read_epochs(attempt: Attempt) -> list[Epochs]:
    """Return the epoch lengths that earlier attempts found, oldest first."""
    prefix = _epochs_folder(attempt)
    keys = [f"{prefix}.json", *attempt.storage.list(prefix)]  # older releases wrote one file
    return [Epochs(**json.loads(data)) for key in keys if (data := attempt.storage.read(key)) is not None]


class CapturedStream(DiskFullTolerantStream):
    """A stream that also passes its lines to `parser`."""

    parser: OutputParser
    _rest = ""

    def write(self, text: str) -> int:
        """Write the text, and pass each completed line to the log parser."""
        if self.parser.muted_pid and self.parser.muted_pid == os.getpid():
            return len(text)
        *lines, rest = (self._rest + text).split("\n")
        # Drop what a progress bar has overwritten. A "\r" at the end may belong to the line ending, so it stays.
        frame_start = rest.rfind("\r", 0, -1) + 1
        self._rest = rest[frame_start:][-MAX_UNENDED_CHARACTERS:]
        for line in lines:
            self._report_frames(line)
            self.parser.add_line(strip_overwritten(line))
        self._report_frames(rest)
        return super().write(text)

    def _report_frames(self, line: str) -> None:
        """Report the progress-bar frames that a carriage return has overwritten."""
        for frame in line.removesuffix("\r").split("\r")[:-1]:
            if BAR.search(frame):
                self.parser.report_progress(frame)


def capture_stream(stream: Any, parser: OutputParser) -> CapturedStream:
    """Replace a stream with an intercepting one."""
    captured = CapturedStream(stream.detach(), "utf-8", "replace", write_through=True)
    captured.parser = parser
    return captured
