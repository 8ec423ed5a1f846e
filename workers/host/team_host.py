"""The half of an isolated host that runs as the team. See isolated_host.py."""

import os
import secrets
import socket
import threading
from dataclasses import replace
from pathlib import Path

from workers.common.errors import CannotIsolate
from workers.common.wire.frames import send_frame
from workers.common.wire.protocol import encode
from workers.common.wire.reports import Record
from workers.host.outbox import Outbox
from workers.host.rank_host import RankHost
from workers.isolation import leases
from workers.isolation.drivers import explain_refused_npu

MAX_TMPDIR_BYTES = 72


class ChannelOutbox(Outbox):
    """Sends records at once, so that they precede the reports that follow them."""

    def __init__(self, channel: socket.socket) -> None:
        super().__init__()
        self._channel = channel
        self._sending = threading.RLock()
        self._sent = 0

    def add(self, records: tuple[Record, ...]) -> None:
        """Add the records, and immediately send all that have not been sent."""
        with self._sending:
            super().add(records)
            while (batch := self.after(self._sent)).records:
                self._sent = batch.last
                self.send(b"B" + encode(batch.records))

    def send(self, frame: bytes) -> None:
        """Send a frame to the privileged half."""
        with self._sending:
            send_frame(self._channel, frame)


class TeamHost(RankHost):
    """A RankHost that pushes its reports, and leaves the node's checks to the privileged half."""

    def __init__(self, work: bytes, channel: socket.socket) -> None:
        self._channel = ChannelOutbox(channel)
        super().__init__(work, "", str(Path.home() / "scratch"), ())

    def _prepare_node(self) -> None:
        self._outbox = self._channel
        if self._work.device == "npu" and (why := explain_refused_npu(leases.DEVICES)):
            raise CannotIsolate(why)
        # Do not reuse the fork servers that an earlier team server started: they are in another Landlock domain.
        self._servers = replace(self._servers, folder=self._scratch / f"servers-{os.getppid()}")
        temporary = self._folder / "tmp"
        temporary.mkdir(parents=True, exist_ok=True)
        # A short path, because Python's multiprocessing creates sockets there.
        link = self._scratch / secrets.token_hex(5)
        link.symlink_to(temporary)
        is_short = len(bytes(link)) <= MAX_TMPDIR_BYTES
        os.environ["TMPDIR"] = str(link) if is_short else f"/proc/{os.getpid()}/fd/{os.open(temporary, os.O_PATH)}"

    def _update_report(self, *, is_update: bool = True, **changes: object) -> None:
        with self._changed:
            super()._update_report(is_update=is_update, **changes)
            self._channel.send(b"H" + encode(self._report))
