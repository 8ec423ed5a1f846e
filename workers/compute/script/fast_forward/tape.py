"""The sequence of a script's observations, which is either being recorded or being played back."""

import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from threading import get_ident
from types import CodeType, FrameType
from typing import Any, NoReturn, Protocol

import mindspore as ms
import numpy as np

from workers.common.errors import CorruptFile
from workers.common.messages.compact import compact
from workers.compute.device.arrays import wrap_array

Event = tuple[Any, ...]
"""A site, followed by what the script has observed there."""
Form = tuple[Any, Any]
"""The structure, shapes and dtypes of a result, without its tensors' values."""
FRAMEWORK = f"{Path(ms.__file__).parent}/", f"{Path(__file__).parents[3]}/"
"""The folders of MindSpore and of Muster."""
SCALARS = frozenset({int, float, bool, str, bytes, complex, type(None)})
DTYPE_NAMES = "float16", "float32", "float64", "int8", "int16", "int32", "int64", "uint8", "uint16", "uint32", "uint64"
DTYPES = {getattr(ms, name): name for name in (*DTYPE_NAMES, "bool_", "complex64", "complex128", "bfloat16")}
FRAME_BYTES = 4 << 20
"""About this much of the log is held in memory."""
STARTUP_BYTES = 96 << 20
"""The same before training. Most scripts without an own loop end the recording earlier, and so store nothing."""
EVENT_BYTES = 100
REWRITTEN = "rewritten_network"


def is_rewritten(file: str) -> bool:
    """Return whether `auto_mixed_precision` has generated a source file, whose name then contains an address."""
    return f"/{REWRITTEN}/" in file


class Owner(Protocol):
    """Stores the log, and decides what happens between steps."""

    @property
    def is_forced(self) -> bool:
        """Whether the script resumes even if its state may be inexact."""

    def write(self, events: list[Event]) -> None:
        """Append to the stored log."""

    def refuse(self, reason: str) -> NoReturn:
        """End a fast-forward that cannot reach the checkpoint's state."""

    def begin_training(self) -> None:
        """Note the first step, also in a fast-forward."""

    def begin_step(self, step: int) -> None:
        """Note that a recorded step has made its first training call."""

    def end_step(self, step: int) -> None:
        """Note that the next step is about to begin. Only now may the state be captured."""

    def report_fast_forward(self, events: int) -> None:
        """Note that a fast-forward advances."""

    def reach_checkpoint(self) -> None:
        """Restore the state, now that a fast-forward has used the whole log."""


class Tape:
    """The events of the main thread. With `played`, the tape first plays back `length` stored events."""

    def __init__(self, owner: Owner, played: Iterator[Event] | None = None, length: int = 0) -> None:
        self.owner = owner
        self.thread: int | None = get_ident()
        """None once the recording has ended, and in a child process."""
        self.depth = 0
        """Positive within a call that is logged as a whole, and while Muster itself uses MindSpore."""
        self.position = 0
        self.length = length
        self.is_playing = played is not None
        self.is_training = False
        """Whether the first step has begun. Until then nothing is skipped, so all values are real."""
        self.problem = ""
        """Why the recording cannot be played back from here on."""
        self.doubt = ""
        """Why a forced resume may be inexact."""
        self.randomness = ""
        """Why the steps after a checkpoint differ between runs."""
        self.is_new = False
        """Whether the present call creates state that a fast-forward must create too."""
        self.has_effect = False
        """Whether the present call has changed state that the walk of the heap does not see."""
        self._played = played or iter(())
        self._events: list[Event] = []
        self._bytes = 0
        self._sites: dict[tuple[str, int, int], tuple[str, CodeType]] = {}
        self._forms: dict[Form, Form] = {}
        self._known: list[Any] = []
        self._numbers: dict[int, int] = {}
        os.register_at_fork(after_in_child=self.end)

    def end(self) -> None:
        """Observe nothing from now on."""
        self.thread = None
        self.is_playing = False
        self._events = []
        self._known = []

    @property
    def is_listening(self) -> bool:
        """Whether this is the script's own code, outside any logged call."""
        return not self.depth and get_ident() == self.thread

    @contextmanager
    def muted(self) -> Iterator[None]:
        """Observe nothing within the context."""
        self.depth += 1
        try:
            yield
        finally:
            self.depth -= 1

    @contextmanager
    def inspecting(self) -> Iterator[None]:
        """Enclose a walk of the script's objects. An error in it ends the checkpoints, but not the script."""
        try:
            yield
        except Exception as error:  # noqa: BLE001 - arbitrary user objects
            reason = compact("heard_resume_inspection_failed", repr(error))
            if self.is_playing:
                self.owner.refuse(reason)
            self.problem = reason

    def locate(self, name: str, frame: FrameType) -> str:
        """Return the site of an event: its name, and the line from which the script has entered MindSpore."""
        while frame.f_back is not None and frame.f_code.co_filename.startswith(FRAMEWORK):
            frame = frame.f_back
        code = frame.f_code
        key = name, id(code), frame.f_lasti
        if key not in self._sites:  # the entry keeps the code alive, so that its id stays unique
            file = REWRITTEN if is_rewritten(code.co_filename) else Path(code.co_filename).name
            self._sites[key] = sys.intern(f"{name} at {file}:{frame.f_lineno}"), code
        return self._sites[key][0]

    def append(self, event: Event, size: int = 0) -> None:
        """Record an event whose values take about `size` bytes."""
        self._events.append(event)
        self.position += 1
        self._bytes += size + EVENT_BYTES
        if self._bytes > (FRAME_BYTES if self.is_training else STARTUP_BYTES):
            self.flush()

    def flush(self) -> None:
        """Store the recorded events."""
        events = self._events
        self._events = []
        self._bytes = 0
        if events and not self.problem:
            with self.muted():
                self.owner.write(events)

    def take(self, site: str) -> Event:
        """Return the next stored event, which must be from this site."""
        try:
            event = next(self._played, None)
        except CorruptFile as error:
            self.owner.refuse(compact("heard_resume_log_damaged", error))
        if event is None or event[0] != site:
            self.owner.refuse(compact("heard_resume_diverged", site))
        self.position += 1
        if not self.position & 0xFF:
            self.owner.report_fast_forward(self.position)
        return event

    def distrust(self, reason: str) -> None:
        """Refuse a fast-forward whose state is inexact, unless resuming is forced."""
        if not self.owner.is_forced:
            self.owner.refuse(reason)
        self.doubt = self.doubt or reason

    def number(self, item: Any) -> int:
        """Identify an object in every run. The call that first shows it is repeated, and so numbers it again."""
        if id(item) not in self._numbers:
            self._numbers[id(item)] = len(self._known)
            self._known.append(item)
            self.is_new = True
        return self._numbers[id(item)]

    def get_numbered(self, number: int) -> Any:
        """Return the object that has got this number."""
        return self._known[number]

    def describe(self, result: Any) -> Form | None:
        """Return the form of a result, or None if zeros cannot stand in for it."""
        try:
            form = self._describe(result)
        except KeyError:
            return None
        return self._forms.setdefault(form, form)  # pickle stores a repeated object once

    def _describe(self, item: Any) -> Form:
        kind = type(item)
        if kind is ms.Tensor:
            return item.shape, DTYPES[item.dtype]
        if kind is tuple or kind is list:
            return kind.__name__, tuple(map(self._describe, item))
        if kind is dict and SCALARS.issuperset(map(type, item)):
            return "dict", tuple(zip(item, map(self._describe, item.values()), strict=True))
        if isinstance(item, ms.Parameter):
            return "known", self.number(item)
        if kind in SCALARS:
            return kind.__name__, item  # the name keeps 1, 1.0 and True apart
        raise KeyError(kind)

    def make_zeros(self, form: Form) -> Any:
        """Return a result of this form."""
        kind, content = form
        if type(kind) is tuple:
            if content == "bfloat16":
                return ms.Tensor(np.zeros(kind, np.float32), ms.bfloat16)
            return wrap_array(np.zeros(kind, content))
        if kind == "dict":
            return {key: self.make_zeros(each) for key, each in content}
        if kind in ("tuple", "list"):
            make: Callable[[Iterator[Any]], Any] = tuple if kind == "tuple" else list
            return make(map(self.make_zeros, content))
        return self._known[content] if kind == "known" else content
