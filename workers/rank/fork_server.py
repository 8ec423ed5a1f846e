"""How does a rank process come to be without loading MindSpore anew?

A fork server has loaded it, and waits. For each host that asks it forks a process, which has the host's channel and
output and becomes a rank; the host hears its exit code. When a host is gone, its rank is killed. The server must not
compute: once it had more than one thread, it could not be forked any more.
"""

import contextlib
import ctypes
import gc
import importlib
import os
import selectors
import signal
import socket
import sys
import time
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import NoReturn

from workers.wire.forks import GROUP_FILE, ROOM, SOCKET, VISIBLE, Fork, Kind
from workers.wire.protocol import decode

PR_SET_PTRACER = 0x59616D61
LOOK_SECONDS = 5.0
"""How often a server without ranks looks whether it is still needed."""
MAX_REQUEST = 1 << 16


class ForkServer:
    """Forks ranks, and waits for their ends."""

    def __init__(self, listener: socket.socket, linger: float, kind: Kind) -> None:
        self._listener, self._linger, self._kind = listener, linger, kind
        self._can_fork = len(os.listdir("/proc/self/task")) == 1
        """Whether a fork has all that MindSpore needs: it would have none of the other threads."""
        self._hosts: dict[int, socket.socket] = {}
        """The connection to each rank's host, by the rank's process id."""
        self._events = selectors.DefaultSelector()
        self._signals, writing = socket.socketpair()
        writing.setblocking(False)
        signal.set_wakeup_fd(writing.detach())
        signal.signal(signal.SIGCHLD, lambda number, frame: None)  # Python wakes only for signals with a handler
        self._events.register(listener, selectors.EVENT_READ, self._accept)
        self._events.register(self._signals, selectors.EVENT_READ, self._tell_ends)

    def serve(self) -> None:
        """Serve until the last rank has ended and nobody has asked for a while, or the server's folder is gone."""
        used = time.monotonic()
        while self._hosts or (time.monotonic() < used + self._linger and Path(SOCKET).exists()):
            for key, _ in self._events.select(min(LOOK_SECONDS, self._linger)):
                act: Callable[[], None] = key.data
                act()
                used = time.monotonic()

    def _accept(self) -> None:
        host, _ = self._listener.accept()
        self._events.register(host, selectors.EVENT_READ, lambda: self._hear(host))

    def _hear(self, host: socket.socket) -> None:
        data, files = b"", list[int]()
        with contextlib.suppress(ConnectionError):
            data, files, _, _ = socket.recv_fds(host, MAX_REQUEST, 2)
        if data:
            self._fork(decode(Fork, data), host, *files)
            return
        for pid in [pid for pid, other in self._hosts.items() if other is host]:
            os.kill(pid, signal.SIGKILL)
        self._events.unregister(host)
        host.close()

    def _fork(self, asked: Fork, host: socket.socket, channel: int, output: int) -> None:
        pid = os.fork()
        if pid == 0:
            try:
                self._forget()
                self._become_rank(asked, channel, output)
            except BaseException:
                traceback.print_exc()
                sys.stderr.flush()
            finally:
                os._exit(1)
        os.close(channel)
        os.close(output)
        self._hosts[pid] = host
        with contextlib.suppress(OSError):  # the host is gone, which `_hear` hears next
            host.send(str(pid).encode())

    def _forget(self) -> None:
        """Close what belongs to the server: its hosts must see its end, though ranks go on."""
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        for key in list(self._events.get_map().values()):
            os.close(key.fd)
        self._events.close()

    def _become_rank(self, asked: Fork, channel: int, output: int) -> NoReturn:
        """Turn this process, which was just forked, into the rank that a host asked for."""
        os.setpgid(0, 0)
        os.chdir(asked.folder)
        os.dup2(output, 1)
        os.dup2(output, 2)
        os.nice(asked.niceness)
        let_read(asked.host)
        del os.environ[ROOM]
        os.environ.update(asked.late)
        # Nobody could try yet what MindSpore does in a fork where there are NPUs.
        if not self._can_fork or asked.late.get(VISIBLE):
            os.set_inheritable(channel, True)
            os.execv(sys.executable, [sys.executable, "-m", self._kind.entry, str(channel)])
        show(asked.mark, asked.host)
        sys.path[0] = asked.folder
        importlib.import_module(self._kind.entry).live(channel)
        raise AssertionError("a rank ends its process")

    def _tell_ends(self) -> None:
        self._signals.recv(4096)
        while self._hosts:
            pid, status = os.waitpid(-1, os.WNOHANG)
            if pid == 0:
                return
            with contextlib.suppress(OSError):  # the host is gone
                self._hosts.pop(pid).send(str(os.waitstatus_to_exitcode(status)).encode())


def let_read(host: int) -> None:
    """Let a host and its children read this process: py-spy reads the stack of a rank that hangs.

    Ubuntu and others would allow that to the parent alone.
    """
    ctypes.CDLL(None).prctl(PR_SET_PTRACER, ctypes.c_ulong(host))


def show(mark: str, host: int) -> None:
    """Write what this process is where others read its command and its environment, which are still the server's."""
    fields = Path("/proc/self/stat").read_text().rpartition(")")[2].split()
    command, command_end, environment, environment_end = (int(field) for field in fields[45:49])
    given = ctypes.string_at(environment, environment_end - environment)
    begin = given.index(f"{ROOM}=".encode())
    size = given.index(b"\0", begin) - begin
    ctypes.memmove(environment + begin, mark.encode().ljust(size, b"\0"), size)
    title = f"muster-rank {mark.partition('=')[2]} host {host}".encode()
    size = command_end - command - 1  # the last byte stays zero, or the kernel takes the environment for a part of it
    ctypes.memmove(command, title[:size].ljust(size, b"\0"), size)


def load(kind: Kind) -> None:
    """Load all that a rank needs before it has its work."""
    for name in (kind.entry, kind.loads):
        importlib.import_module(name)
    gc.collect()
    gc.freeze()  # or the first collection in each rank would copy all of this memory


def main() -> None:
    """Process entry: `fork_server SECONDS ENTRY LOADS`, in its folder. It goes on in the background once it listens.

    `SECONDS`: how long it waits for the next host. The rest: see Kind.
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
    load(kind)
    ForkServer(listener, float(sys.argv[1]), kind).serve()
    Path(SOCKET).unlink(missing_ok=True)


if __name__ == "__main__":
    main()
