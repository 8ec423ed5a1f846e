"""Containment of a script's callbacks in the reference: they get neither the network nor unlimited time.

An audit hook closes the network. A network namespace needs privileges that many nodes lack. Other programs do not
inherit the hook, so callbacks may not start any.
"""

import errno
import os
import signal
import socket
import stat
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

from workers.common.messages.reason import Reason

METHODS = "on_train_begin", "on_train_epoch_begin", "on_train_step_begin", "on_train_step_end", "on_train_epoch_end"
LIMITS = {signal.ITIMER_PROF: 20.0, signal.ITIMER_REAL: 120.0}
"""The CPU and wall seconds of all calls of one callback."""
NETWORK_EVENTS = frozenset({"socket.connect", "socket.sendto", "socket.sendmsg", "socket.getaddrinfo"})
PROGRAM_EVENTS = frozenset({"subprocess.Popen", "os.system", "os.exec", "os.posix_spawn", "os.spawn"})
"""Another program would not inherit the audit hook, and might upload something."""


class Interrupted(BaseException):
    """Ends a callback. Its own `except Exception`, as in a loop of retries, does not catch it."""


class CallbackGuard:
    """Runs each callback until it fails, takes too long or needs the network. Training then continues without it."""

    def __init__(self) -> None:
        self.dropped: dict[str, Reason] = {}
        """Why, by the callback's name."""
        self.has_connected = False
        """Whether the script's start has opened a connection, as it does on every rank."""
        self._is_running = False
        self._is_disconnected = False
        sys.addaudithook(self._check_event)

    def guard_callbacks(self, callbacks: Iterable[Any]) -> None:
        """Guard the methods that the training loop calls."""
        for callback in callbacks:
            remaining = dict(LIMITS)
            for method in METHODS:
                setattr(callback, method, self.guard(type(callback).__name__, getattr(callback, method), remaining))

    def guard(
        self, name: str, function: Callable[..., Any], remaining: dict[int, float] | None = None
    ) -> Callable[..., None]:
        """Return a guarded function. Those of one callback share `remaining`, which is empty once it is dropped."""
        return partial(self._run, name, function, dict(LIMITS) if remaining is None else remaining)

    def disconnect(self) -> None:
        """Close this process's connections, and refuse new ones: the job's own callbacks already report everything."""
        _close_connections()
        self._is_disconnected = True

    def _run(self, name: str, function: Callable[..., Any], remaining: dict[int, float], *args: Any) -> None:
        if not remaining:
            return
        try:
            with self._limiting(remaining):
                function(*args)
        except (Interrupted, Exception, SystemExit) as error:  # noqa: BLE001 - the verdict names the callback
            remaining.clear()
            failure = Reason.of("conformance_script_raised", error=type(error).__name__)
            self.dropped[name] = error.args[0] if isinstance(error, Interrupted) else failure

    @contextmanager
    def _limiting(self, remaining: dict[int, float]) -> Iterator[None]:
        for number in (signal.SIGPROF, signal.SIGALRM):
            signal.signal(number, self._interrupt)
        for timer, seconds in remaining.items():
            signal.setitimer(timer, max(seconds, 1e-3), 1.0)  # it repeats, in case a bare `except` catches it
        self._is_running = True
        try:
            yield
        finally:
            self._is_running = False
            remaining.update({timer: signal.setitimer(timer, 0)[0] for timer in remaining})

    def _interrupt(self, number: int, frame: object) -> None:
        if self._is_running:
            raise Interrupted(Reason.of("conformance_script_slow"))

    def _check_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        """The processes of a dataset pass descriptors through unnamed sockets, without an address."""
        if event in PROGRAM_EVENTS and self._is_running:
            raise Interrupted(Reason.of("conformance_script_program"))
        if event not in NETWORK_EVENTS or (event == "socket.sendmsg" and arguments[1] is None):
            return
        if not self._is_disconnected:
            self.has_connected |= event == "socket.connect"
            return
        if self._is_running:
            raise Interrupted(Reason.of("conformance_script_network"))
        raise OSError(errno.ENETUNREACH, os.strerror(errno.ENETUNREACH))


def _close_connections() -> None:
    """Replace each socket that has an address by a closed one. Its owner may still use the descriptor."""
    dead, peer = socket.socketpair()
    peer.close()
    for descriptor in (int(path.name) for path in list(Path("/proc/self/fd").iterdir())):
        with suppress(OSError):  # the descriptor of the listing itself, or a socket without a peer
            if stat.S_ISSOCK(os.fstat(descriptor).st_mode):
                with socket.socket(fileno=os.dup(descriptor)) as own:
                    if own.family != socket.AF_UNIX or own.getpeername():
                        os.dup2(dead.fileno(), descriptor)
    dead.close()
