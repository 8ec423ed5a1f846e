"""The privileged half of a host under `--isolation teams`.

Everything that touches a job's files or processes runs as its team (team_host.py). This half checks the
node, serves the storage, enforces the limits, and validates what the team reports. It never waits for the team on
behalf of the controller, opens none of its files, and uses no process id that it names.

Privileged code, here and in the service, takes only these inputs from a job:

- Reports and records are typed, range-checked and encoded again (wire/untrusted.py). An invalid one fails the job.
- Storage calls are limited to the job's keys, and objects that the service parses to 128 MiB (gateway.py).
- Manifests and end records are validated when written, and may name only the job's files (artifacts/schemas.py).
- The file names and keys in workspace indexes and model metadata are checked at export.
- The API parses bundles within limits, and runs none of their code.

It loads none of a job's pickles, and only measures and deletes scratch files, without following links.
"""

import os
import queue
import signal
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress

from msgspec.structs import replace

from workers.common.errors import CannotIsolate, WireError
from workers.common.messages.reason import Reason
from workers.common.storage.backends import open_storage
from workers.common.storage.folder import FolderStorage
from workers.common.wire.frames import read_frame, send_frame
from workers.common.wire.protocol import Command, encode
from workers.common.wire.reports import Exit, Failure, HostReport
from workers.common.wire.untrusted import unpack_untrusted
from workers.data.files.outputs import convert_workspace
from workers.host.fault_injection import NODE_FAULTS, strike
from workers.host.gateway import Gateway
from workers.host.host import Host
from workers.host.rank_host import clear
from workers.host.team_server import find_device_access, fork_team_host
from workers.isolation.config import NodeIsolation
from workers.isolation.leases import add_lease, end_lease, list_leases
from workers.isolation.limits import RankLimits
from workers.isolation.processes import kill_processes
from workers.isolation.sandbox import open_sandbox

RELAYED = "rank", "exit", "stuck", "usage", "standby", "survey", "listens"
"""The fields of a report that the team's half decides."""
SAMPLE_SECONDS = 0.5
"""The shortest interval between two checks."""
SAMPLING_LOAD = 0.05
"""The fraction of a core that the checks may take."""
MAX_SAMPLE_SECONDS = 10.0


class IsolatedHost(Host):
    """Runs a rank as its team."""

    _gateway: Gateway

    def __init__(self, isolation: NodeIsolation, work: bytes, node: str, folder: str, earlier: tuple[int, ...]) -> None:
        super().__init__(work, node, folder)
        self._isolation = isolation
        self._commands = queue.Queue[bytes](1024)
        self._is_over = threading.Event()
        self._launching = threading.Lock()
        self._begin(earlier)

    def end(self) -> bool:
        """See RankHost.end."""
        with self._launching:
            self._is_over.set()
        self._outbox.close()
        return clear(self._mark, self._folder)

    def strike(self, fault: str, others: list[str]) -> str:
        """Inject a node fault from this process, or forward another fault to the team's host. Return an error or ""."""
        if not self._has_started():
            return "its rank has not started"
        if fault in NODE_FAULTS:
            return strike(fault, 0, others)
        self._send(b"S" + fault.encode())
        return ""

    def pass_notice(self) -> None:
        """Queue a preemption notice from a new thread, so that the caller never blocks."""
        threading.Thread(target=self._commands.put, args=(b"N",), name="notice", daemon=True).start()

    def _has_started(self) -> bool:
        return self._report.rank.pid != 0

    def _deliver(self, request: Command, command: bytes) -> None:
        self._send(b"C" + command)

    def _send(self, frame: bytes) -> None:
        if self._report.exit is not None or self._commands.full():
            raise BrokenPipeError
        self._commands.put_nowait(frame)

    def _launch(self, earlier: list[str]) -> Callable[[], None]:
        work = self._work
        if not work.team:
            raise CannotIsolate(Reason.of("isolation_old_controller"))
        box = open_sandbox(self._isolation, work.team)
        self._box = box
        for mark in list_leases(box).keys() & earlier:
            end_lease(box, mark)
        self._check_node_health()
        self._choose_cpus()
        files, variables = find_device_access(work.device, os.environ)
        storage = open_storage(work.storage)
        if isinstance(storage, FolderStorage):
            storage.make_private()
            convert_workspace(storage, work.job, work.code)
        with self._launching:
            if self._is_over.is_set():
                return lambda: None
            add_lease(box, self._mark, files)
            self._limits = RankLimits(box, self._mark, work.memory.limit)
            self._gateway = Gateway(storage, work, box.folder / f"{self._mark}.socket")
        channel, server = fork_team_host(box, self._mark, variables)
        return lambda: self._supervise(channel, server)

    def _supervise(self, channel: socket.socket, server: socket.socket) -> None:
        threading.Thread(target=self._write, args=(channel,), name="commands", daemon=True).start()
        for check in (self._limits.check_processes, self._limits.check_scratch):
            threading.Thread(target=self._enforce, args=(check,), name="limits", daemon=True).start()
        with channel, server:
            try:
                self._read(channel)
            except WireError as error:
                self._terminate(Reason.of("invalid_report", why=str(error)[:300]))
            finally:
                self._terminate(None)

    def _write(self, channel: socket.socket) -> None:
        with suppress(OSError):  # `_read` notices it too
            send_frame(channel, encode(replace(self._work, storage=self._gateway.root)))
            while True:
                send_frame(channel, self._commands.get())

    def _read(self, channel: socket.socket) -> None:
        seq = 0
        while not self._is_over.is_set() and (frame := read_frame(channel)) is not None:
            message = unpack_untrusted(frame)
            if isinstance(message, HostReport):
                self._relay(message, is_update=message.seq != seq)
                seq = message.seq
            else:
                self._outbox.add(message)

    def _relay(self, report: HostReport, *, is_update: bool) -> None:
        has_crashed = report.exit is not None and report.exit.code != 0
        has_failed = report.rank.failure is not None or has_crashed
        if has_failed and (why := self._limits.explain_failure()):
            self._terminate(why)
        failure = report.rank.failure
        if failure and "Permission denied" in failure.summary:
            summary = Reason.of("isolation_denied", why=failure.summary)
            report = replace(report, rank=replace(report.rank, failure=replace(failure, summary=summary)))
        with self._changed:
            if not self._is_over.is_set():
                self._update_report(is_update=is_update, **{name: getattr(report, name) for name in RELAYED})

    def _enforce(self, check: Callable[[], Reason | None]) -> None:
        pause = SAMPLE_SECONDS
        while not self._is_over.wait(pause):
            began = time.monotonic()
            try:
                if why := check():
                    self._terminate(why)
            except OSError as error:  # the rank must not run without its limits
                self._terminate(Reason.of("limit_unchecked", why=error), "storage")
            check_seconds = time.monotonic() - began
            pause = min(MAX_SAMPLE_SECONDS, max(SAMPLE_SECONDS, check_seconds / SAMPLING_LOAD))

    def _terminate(self, why: Reason | None, kind: str = "user") -> None:
        """Report the rank's end before its peers notice it, and kill it."""
        with self._changed:
            if not self._is_over.is_set():
                self._is_over.set()
                rank = self._report.rank
                if why:
                    rank = replace(rank, state="failed", failure=Failure(kind, why, "", rank.applied))
                self._update_report(rank=rank, exit=self._report.exit or Exit(None, int(signal.SIGKILL), False, ""))
        self._outbox.close()
        self._gateway.close()
        kill_processes(self._box, self._mark.__eq__)
