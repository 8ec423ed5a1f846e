"""The thread of an elastic script, which waits in its `Model.train` call while the rank trains.

The rank's thread and the script's thread take turns, so MindSpore never runs in both at once.
"""

import asyncio
import math
import os
import sys
import threading
import traceback
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future, wait
from functools import partial
from pathlib import Path
from queue import SimpleQueue
from types import FrameType
from typing import Any, NoReturn, TypeVar

from workers.common.error_text import format_traceback, list_error_frames
from workers.common.errors import ProgramError, WorkerError
from workers.common.messages.reason import Reason
from workers.compute.device.faults import raise_if_fault
from workers.compute.internals.dataset_threads import SharedDatasetTask
from workers.compute.script import running
from workers.compute.script.ending import ScriptEnding

Result = TypeVar("Result")
THREAD_NAME = "script"
STACK_BYTES = 256 << 20
"""MindSpore's compiler recurses deeply. Only the pages in use take memory."""
FAILED_EXIT_SECONDS = 30.0
"""How long the report of a script's failure waits for its threads and exit handlers."""


class _EventLoopPolicy(asyncio.DefaultEventLoopPolicy):
    """Creates the script's event loop on demand, as Python does only in the main thread."""

    def get_event_loop(self) -> asyncio.AbstractEventLoop:
        try:
            return super().get_event_loop()
        except RuntimeError:
            if threading.current_thread().name != THREAD_NAME:
                raise
        self.set_event_loop(self.new_event_loop())
        return super().get_event_loop()


class ScriptThread:
    """Runs a script as `__main__` in `folder`."""

    def __init__(self, argv: Sequence[str], folder: Path) -> None:
        self.argv = argv
        self.folder = folder
        self._requests = SimpleQueue[Callable[[], Any] | None]()
        self._reply: Future[Any] = Future()
        self._ending = ScriptEnding()
        self._dataset_task = SharedDatasetTask()
        self._is_aborted = False
        self._refusal: ProgramError | None = None
        self._pid = os.getpid()
        self._kept: Iterable[Any] | None = None
        """Set once the script continues after its training call."""

    def start(self) -> Any:
        """Run the script. Return the value with which it calls `pause`, or None if it ends first."""
        self._dataset_task.share()
        before = threading.stack_size(STACK_BYTES)
        try:
            threading.Thread(target=self._run, name=THREAD_NAME, daemon=True).start()
        finally:
            threading.stack_size(before)
        return self._await_reply()

    def pause(self, value: object) -> None:
        """In the script's thread: let the rank continue, and serve its calls until `finish`."""
        self._dataset_task.share()
        self._reply.set_result(value)
        while (request := self._take_turn()) is not None:
            try:
                result = request()
                self._dataset_task.share()
                self._reply.set_result(result)
            except BaseException as error:  # noqa: BLE001 - the rank's thread raises it
                self._reply.set_exception(error)
        if self._is_aborted:
            raise SystemExit(1)  # unlike the callback's own error, `except Exception` does not continue after this

    def _take_turn(self) -> Callable[[], Any] | None:
        request = self._requests.get()
        self._dataset_task.share()
        return request

    def refuse(self, why: Reason) -> NoReturn:
        """Fail the job. The script's code waits here until `abort`, so none of its handlers can ignore the refusal."""
        self._refusal = self._refusal or ProgramError(why)
        is_rank_waiting = not self._reply.done() and os.getpid() == self._pid
        if not is_rank_waiting:  # if the caller ignores this, the script's next reply raises it again
            raise self._refusal
        self._kept = None
        self._reply.set_exception(self._refusal)
        while self._requests.get() is not None:
            self._reply.set_exception(self._refusal)
        raise SystemExit(1)

    def call(self, function: Callable[[], Result]) -> Result:
        """Run a function in the paused script's thread. Raises ProgramError if the script's code fails."""
        return self._request(function)  # type: ignore[no-any-return]

    def finish(self, kept: Iterable[Any]) -> None:
        """Run the rest of the script, and end it. Raises ProgramError if it fails. `kept`: see `ScriptEnding.run`."""
        self._kept = kept
        exit_process = os._exit
        vars(os)["_exit"] = partial(self._exit_script, exit_process)
        try:
            self._request(None)
        finally:
            vars(os)["_exit"] = exit_process

    def _exit_script(self, exit_process: Callable[[int], NoReturn], status: int) -> NoReturn:
        """Replace `os._exit`, which would end the rank before it has stored the script's files."""
        if os.getpid() != self._pid or threading.current_thread().name != THREAD_NAME:
            exit_process(status)
        self._reply.set_exception(SystemExit(status)) if status else self._reply.set_result(None)
        while True:
            threading.Event().wait()

    def abort(self, kept: Iterable[Any]) -> None:
        """End a script that is still paused, as an exception in its training call would."""
        if self._kept is None:
            self._kept = kept
            self._is_aborted = True
            self._reply = Future()
            self._requests.put(None)
            wait([self._reply], 2 * FAILED_EXIT_SECONDS)

    def list_frames(self, frame: FrameType | None) -> list[traceback.FrameSummary]:
        """Return the script's own frames of a stack, the innermost last."""
        return [each for each in traceback.extract_stack(frame) if Path(each.filename).is_relative_to(self.folder)]

    def name_line(self, file: str, line: int | None) -> Reason:
        """Name a line of code for a message."""
        path = Path(file)
        name = path.relative_to(self.folder) if path.is_relative_to(self.folder) else path.name
        return Reason.of("elastic_line", file=str(name), line=line or 0)

    def name_caller(self) -> Reason:
        """Name the script's innermost line on the present stack."""
        frames = self.list_frames(None)
        return self.name_line(frames[-1].filename, frames[-1].lineno) if frames else Reason(self.argv[0])

    def _request(self, request: Callable[[], Any] | None) -> Any:
        self._reply = Future()
        self._dataset_task.share()
        self._requests.put(request)
        return self._await_reply()

    def _await_reply(self) -> Any:
        error = self._reply.exception()
        self._dataset_task.share()
        error = self._refusal or error
        if error is None:
            return self._reply.result()
        if isinstance(error, WorkerError):
            raise error
        if isinstance(error, SystemExit):
            status = error.code if isinstance(error.code, int) else repr(error.code)
            raise ProgramError(Reason.of("script_exit", script=running.entry_name(self.argv), code=status))
        raise_if_fault(error)
        print(format_traceback(error, self.folder, is_script=True), end="", file=sys.stderr, flush=True)  # noqa: T201
        frames = [frame for frame in list_error_frames(error) if frame[0].startswith(f"{self.folder}/")]
        where = self.name_line(*frames[-1]) if frames else Reason(self.argv[0])
        raise ProgramError(Reason.of("elastic_raised", where=where, why=running.summarize_error(error)))

    def _run(self) -> None:
        self._dataset_task.share()
        self._ending.install()
        asyncio.set_event_loop_policy(_EventLoopPolicy())
        failure = None
        try:
            running.run(self.argv, self.folder)
        except BaseException as error:  # noqa: BLE001 - the rank's thread raises it
            if not (isinstance(error, SystemExit) and error.code in (None, 0)):
                failure = error
        try:
            if self._kept is not None:  # before that, the script's files are not stored
                self._ending.run(self._kept, math.inf if failure is None else FAILED_EXIT_SECONDS)
        except BaseException as error:  # noqa: BLE001 - as above
            failure = failure or error
        if failure is None:
            self._reply.set_result(None)
        else:
            self._reply.set_exception(failure)
