"""The fork server, which imports MindSpore once and forks a rank process for each host request.

It reports each rank's exit code to the host, and kills a rank whose host disconnects. The server must not run MindSpore
operations, because a multithreaded process cannot fork safely.

A node runs one server per environment, because MindSpore reads variables at import. A change to Muster's or MindSpore's
files starts a new one.
"""

import contextlib
import ctypes
import importlib
import os
import selectors
import signal
import socket
import sys
import tempfile
import time
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import NoReturn

from workers.common import entry_points
from workers.common.collector import freeze_imports
from workers.common.mindspore_versions import attribute_to_release
from workers.common.wire.devices import NO_ACCELERATORS
from workers.common.wire.forks import GROUP_FILE, MARK_PADDING, PROGRAM, SOCKET, Fork, Kind
from workers.common.wire.protocol import decode
from workers.compute.internals.operator_tables import omitting_aicpu_operators

PR_SET_PTRACER = 0x59616D61
IDLE_POLL_SECONDS = 5.0
"""Polling interval for the idle shutdown."""
MAX_REQUEST = 1 << 16


class ForkServer:
    """Forks and reaps rank processes."""

    def __init__(self, listener: socket.socket, linger: float, kind: Kind) -> None:
        self._listener = listener
        self._linger = linger
        self._kind = kind
        is_single_threaded = len(os.listdir("/proc/self/task")) == 1  # a forked child would lack any other threads
        self._can_fork = bool(kind.loads) and is_single_threaded and can_set_title()
        """Whether a child can use the preloaded modules. Otherwise it starts a new interpreter."""
        self._hosts: dict[int, socket.socket] = {}
        """The connection to each rank's host, by the rank's process id."""
        self._events = selectors.DefaultSelector()
        self._signals, writing = socket.socketpair()
        writing.setblocking(False)
        signal.set_wakeup_fd(writing.detach())
        signal.signal(signal.SIGCHLD, lambda number, frame: None)  # Python wakes only for signals with a handler
        self._events.register(listener, selectors.EVENT_READ, self._accept)
        self._events.register(self._signals, selectors.EVENT_READ, self._report_exits)

    def serve(self) -> None:
        """Serve until no rank remains and either the idle timeout expires or the socket file is removed."""
        last_event_at = time.monotonic()
        while self._hosts or self._lingers(last_event_at):
            for key, _ in self._events.select(min(IDLE_POLL_SECONDS, self._linger)):
                handle_event: Callable[[], None] = key.data
                handle_event()
                last_event_at = time.monotonic()

    def _lingers(self, last_event_at: float) -> bool:
        return time.monotonic() < last_event_at + self._linger and Path(SOCKET).exists()

    def _accept(self) -> None:
        host, _ = self._listener.accept()
        self._events.register(host, selectors.EVENT_READ, lambda: self._handle_request(host))

    def _handle_request(self, host: socket.socket) -> None:
        data = b""
        files: list[int] = []
        with contextlib.suppress(ConnectionError):
            data, files, _, _ = socket.recv_fds(host, MAX_REQUEST, 2)
        if data:
            self._fork(decode(Fork, data), host, *files)
            return
        orphans = [pid for pid, owner in self._hosts.items() if owner is host]  # the host has disconnected
        for pid in orphans:
            os.kill(pid, signal.SIGKILL)
        self._events.unregister(host)
        host.close()

    def _fork(self, request: Fork, host: socket.socket, channel: int, output: int) -> None:
        pid = os.fork()
        if pid == 0:
            try:
                self._close_inherited()
                self._become_rank(request, channel, output)
            except BaseException:
                traceback.print_exc()
                sys.stderr.flush()
            finally:
                os._exit(1)
        os.close(channel)
        os.close(output)
        self._hosts[pid] = host
        with contextlib.suppress(OSError):  # `_handle_request` handles the disconnect
            host.send(str(pid).encode())

    def _close_inherited(self) -> None:
        """Close inherited server descriptors, so that hosts detect the server's exit while ranks keep running."""
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        for key in list(self._events.get_map().values()):
            os.close(key.fd)
        self._events.close()

    def _become_rank(self, request: Fork, channel: int, output: int) -> NoReturn:
        """Run the requested rank in the forked child."""
        os.setpgid(0, 0)
        os.chdir(request.folder)
        os.dup2(output, 1)
        os.dup2(output, 2)
        os.nice(request.niceness)
        if request.cpus:
            try:
                os.sched_setaffinity(0, request.cpus)
            except OSError as error:  # the cpuset has changed
                os.write(2, f"cannot bind the rank to its NUMA node: {error}\n".encode())
        allow_ptrace(request.host)
        for name in (MARK_PADDING, *NO_ACCELERATORS):
            os.environ.pop(name, None)
        os.environ.update(request.late)
        tempfile.tempdir = None  # an import may have chosen the server's
        if not self._can_fork:
            os.set_inheritable(channel, True)
            os.execv(sys.executable, [sys.executable, "-m", self._kind.entry, str(channel)])
        role = "host" if self._kind.entry == entry_points.TEAM_HOST.module else "rank"
        set_process_title(role, request.mark, request.host)
        sys.path[0] = request.folder
        importlib.import_module(self._kind.entry).run_and_exit(channel)
        raise AssertionError("the rank entry point must not return")

    def _report_exits(self) -> None:
        self._signals.recv(4096)
        while self._hosts:
            pid, status = os.waitpid(-1, os.WNOHANG)
            if pid == 0:
                return
            with contextlib.suppress(OSError):  # the host is gone
                self._hosts.pop(pid).send(str(os.waitstatus_to_exitcode(status)).encode())


def allow_ptrace(host: int) -> None:
    """Allow a host and its children to ptrace this process, so that py-spy can capture a hung rank's stack.

    Distributions such as Ubuntu otherwise allow only ancestors to do so.
    """
    ctypes.CDLL(None).prctl(PR_SET_PTRACER, ctypes.c_ulong(host))


def can_set_title() -> bool:
    """Return whether the kernel reports the addresses that `set_process_title` writes to. A sandbox may not."""
    addresses = _read_title_addresses()
    return bool(addresses) and all(addresses)


def _read_title_addresses() -> list[int]:
    """Return the start and the end of this process's command line, and those of its environment."""
    fields = Path("/proc/self/stat").read_text().rpartition(")")[2].split()
    return [int(field) for field in fields[45:49]]


def set_process_title(role: str, mark: str, host: int) -> None:
    """Overwrite the inherited command line and environment in /proc with this rank's title and marker."""
    command, command_end, environment, environment_end = _read_title_addresses()
    variables = ctypes.string_at(environment, environment_end - environment)
    begin = variables.index(f"{MARK_PADDING}=".encode())
    size = variables.index(b"\0", begin) - begin
    ctypes.memmove(environment + begin, mark.encode().ljust(size, b"\0"), size)
    title = f"muster-{role} {mark.partition('=')[2]} host {host}".encode()
    size = command_end - command - 1  # keep the final NUL, or the kernel appends the environment
    ctypes.memmove(command, title[:size].ljust(size, b"\0"), size)


def load(kind: Kind) -> None:
    """Preload the modules that ranks need."""
    with freeze_imports(), contextlib.ExitStack() as stack:
        if kind == PROGRAM:  # scripts get an unmodified MindSpore
            stack.enter_context(omitting_aicpu_operators())  # a rank with an accelerator imports MindSpore itself
        for name in (kind.entry, kind.loads):
            importlib.import_module(name)
        if kind == PROGRAM:
            from .preloading import preload  # it imports MindSpore

            preload()


def main() -> None:
    """Run `fork_server SECONDS ENTRY LOADS` in the server's directory, and daemonize once listening.

    SECONDS is the idle timeout. See Kind for ENTRY and LOADS.
    """
    kind = Kind(*sys.argv[2:])
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    Path(SOCKET).unlink(missing_ok=True)
    listener.bind(SOCKET)
    listener.listen(1024)
    if pid := os.fork():
        Path(GROUP_FILE).write_text(str(pid))
        os._exit(0)
    os.setpgid(0, 0)
    if kind.loads:
        try:
            load(kind)
        except Exception as error:
            summary = f"{type(error).__name__}: {error}"
            if (message := attribute_to_release(error, summary)) != summary:
                sys.exit(message)  # the host reports this log
            raise
    ForkServer(listener, float(sys.argv[1]), kind).serve()
    Path(SOCKET).unlink(missing_ok=True)


if __name__ == "__main__":
    main()
