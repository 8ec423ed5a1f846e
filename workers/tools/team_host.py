"""The entry points of a team's fork server and of the hosts that it starts (workers/host/team_host.py).

`team_host serve LISTENER` runs the server, and `team_host CHANNEL` one host. Both arguments are file descriptors.
"""

import os
import signal
import socket
import sys
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

from workers.common import entry_points
from workers.common.wire.forks import Kind
from workers.common.wire.frames import read_frame
from workers.host.forking import ForkServers
from workers.host.team_host import TeamHost
from workers.rank.fork_server import ForkServer, load

HOST = Kind(entry_points.TEAM_HOST.module, entry_points.TEAM_HOST.module)


def run_and_exit(channel_number: int) -> NoReturn:
    """Run a host until its channel closes."""
    channel = socket.socket(fileno=channel_number)
    host = TeamHost(read_frame(channel) or b"", channel)
    signal.signal(signal.SIGTERM, lambda number, frame: host.pass_notice())
    while frame := read_frame(channel):
        match frame[:1]:
            case b"C":
                host.tell(frame[1:])  # it is refused only if the rank has exited, which a report says
            case b"N":
                host.pass_notice()
            case _:
                with suppress(OSError):  # the rank has exited
                    host.strike(frame[1:].decode(), [])
    os._exit(0)


if __name__ == "__main__":
    if sys.argv[1] != "serve":
        run_and_exit(int(sys.argv[1]))
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell ignores it in a background command
    load(HOST)
    ForkServer(socket.socket(fileno=int(sys.argv[2])), ForkServers(Path()).linger.total_seconds(), HOST).serve()
