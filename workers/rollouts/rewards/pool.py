"""A pool of child processes with a timeout for each call. It has one process until a call stalls while others wait."""

import json
import math
import pickle
import queue
import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import CancelledError, ThreadPoolExecutor, wait
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from workers.common import entry_points
from workers.common.errors import WorkerError
from workers.common.messages.reason import Json, Reason
from workers.rollouts.rewards.child import REPLY_PREFIX, SIGNAL_BASE

Poll = Callable[[], None]
MAX_PROCESSES = 4
"""Each repeats the imports, which may load a model, and calls that spin take CPU time from the others."""
STALL_FRACTION = 1 / 16
"""Another process starts once no call has begun for this fraction of the timeout."""
POLL_SECONDS = 0.05


class CallFailed(WorkerError):
    """A request to the child has failed. `is_mistake`: the cause is probably the code, whatever the completions."""

    def __init__(self, why: Reason, *, is_mistake: bool = False) -> None:
        super().__init__(why)
        self.why = why
        self.is_mistake = is_mistake


class Child:
    """A running child.py. A thread uses the pipes, because either may block."""

    def __init__(self, environment: Mapping[str, str] | None) -> None:
        command = [sys.executable, "-u", str(entry_points.REWARD_PROCESS.file)]
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment)
        self._requests: queue.SimpleQueue[bytes] = queue.SimpleQueue()
        self._replies: queue.SimpleQueue[bytes] = queue.SimpleQueue()
        threading.Thread(target=self._relay, name="rewards", daemon=True).start()

    @property
    def is_running(self) -> bool:
        """Whether the process has not ended."""
        return self._process.poll() is None

    def ask(self, request: Mapping[str, Any], name: str, timeout: float, poll: Poll) -> Any:
        """Return the reply. Without one, stop the process, so that it cannot answer a later request."""
        self._requests.put(pickle.dumps(request))
        deadline = time.monotonic() + timeout
        try:
            while True:
                with suppress(queue.Empty):
                    return json.loads(self._replies.get(timeout=POLL_SECONDS))
                poll()
                if not self.is_running:
                    raise CallFailed(Reason.of("reward_crashed", name=name, how=self._describe_exit()))
                if time.monotonic() > deadline:
                    raise CallFailed(Reason.of("reward_timed_out", name=name, seconds=f"{timeout:.3g}"))
        except BaseException:
            self.stop()
            raise

    def stop(self) -> None:
        """End the process and its children."""
        self._requests.put(b"")
        self._process.terminate()
        self._process.wait()

    def _describe_exit(self) -> Reason:
        code = self._process.returncode
        number = -code if code < 0 else code - SIGNAL_BASE
        return Reason.of("by_signal", number=number) if number > 0 else Reason.of("by_code", number=code)

    def _relay(self) -> None:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        with suppress(OSError), self._process.stdin as requests, self._process.stdout as output:  # `ask` sees the exit
            replies = (line for line in output if line.startswith(REPLY_PREFIX) and line.endswith(b"\n"))
            while request := self._requests.get():
                requests.write(request)
                requests.flush()
                if reply := next(replies, b""):
                    self._replies.put(reply.removeprefix(REPLY_PREFIX))


@dataclass(slots=True)
class CallQueue:
    """The calls of one function, which the pool's threads share."""

    name: str
    waiting: deque[tuple[int, Json]]
    replies: dict[int, Json | CallFailed] = field(default_factory=dict)
    stalls_at: float = math.inf
    is_closed: bool = False

    def require_open(self) -> None:
        """Raise CancelledError once nobody waits for the replies."""
        if self.is_closed:
            raise CancelledError


class Pool:
    """Runs calls in the processes that `start` returns. `start` may raise CallFailed."""

    def __init__(self, start: Callable[[Poll], Child], timeout: float) -> None:
        self._start = start
        self._timeout = timeout
        self._idle: deque[Child] = deque()

    def run(self, requests: Sequence[Json], name: str, poll: Poll) -> list[Json | CallFailed]:
        """Return each request's reply, or its timeout or crash. Raises CallFailed if no process can start."""
        calls = CallQueue(name, deque(enumerate(requests)))
        with ThreadPoolExecutor(MAX_PROCESSES, "rewards") as threads:
            try:
                tasks = [threads.submit(self._serve, calls)]
                while wait(tasks, POLL_SECONDS).not_done and len(calls.replies) < len(requests):
                    poll()
                    is_stalled = calls.waiting and time.monotonic() > calls.stalls_at
                    if is_stalled and len(tasks) < MAX_PROCESSES:
                        calls.stalls_at = math.inf
                        tasks.append(threads.submit(self._serve, calls))
            finally:
                calls.is_closed = True
        # One process is enough: a second may fail to start only because the first holds a port or a lock.
        if len(calls.replies) < len(requests):
            raise next(error for task in tasks if (error := task.exception()))
        return [calls.replies[number] for number in range(len(requests))]

    def shrink(self, count: int) -> None:
        """Stop all but this many processes."""
        while len(self._idle) > count:
            self._idle.pop().stop()

    def _serve(self, calls: CallQueue) -> None:
        while calls.waiting and not calls.is_closed:
            child = self._take_idle() or self._start(calls.require_open)
            try:
                number, request = calls.waiting.popleft()
                calls.stalls_at = time.monotonic() + STALL_FRACTION * self._timeout
                calls.replies[number] = child.ask(request, calls.name, self._timeout, calls.require_open)
            except CallFailed as failure:
                calls.replies[number] = failure
            except IndexError:  # another thread has taken the last call
                return
            finally:
                if child.is_running:
                    self._idle.append(child)

    def _take_idle(self) -> Child | None:
        with suppress(IndexError):
            while not (child := self._idle.pop()).is_running:
                child.stop()
            return child
        return None
