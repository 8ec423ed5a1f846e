"""The base class of hosts: reports and records for the controller, command fencing, and the node health check."""

import os
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec

from workers.common.errors import ProgramError, StorageError, UnfitNode, WorkerError
from workers.common.messages.codes import Code
from workers.common.messages.reason import NOTHING, Reason
from workers.common.release import RELEASE
from workers.common.storage.retrying import DELAYS, RETRY_SECONDS
from workers.common.wire.devices import DeviceStatus, describe_faults, is_simulated
from workers.common.wire.features import encode_host_report, list_features
from workers.common.wire.protocol import (
    Command,
    Plan,
    Prepare,
    Work,
    decode,
    decode_command,
    encode,
)
from workers.common.wire.reports import Failure, HostReport, RankReport, Record, Refused
from workers.host.devices import wait_for_free_npu
from workers.host.disk_faults import attribute_failure, probe_job_disks
from workers.host.gateway import Gateway
from workers.host.hccl import may_use_hccl, read_node_status
from workers.host.health import examine
from workers.host.numa import find_binding
from workers.host.outbox import Outbox
from workers.host.process import folder_of, mark_of
from workers.host.redactor import Redactor
from workers.host.storage_access import open_host_storage
from workers.host.telemetry import read_devices


class Host(ABC):
    """What a plain and an isolated host have in common. All methods are thread-safe."""

    def __init__(self, work: bytes, node: str, folder: str) -> None:
        self._work = decode(Work, work)
        self._mark = mark_of(self._work.job, self._work.host)
        self._scratch = Path(folder)
        self._folder = folder_of(self._scratch, self._work.job, self._work.host)
        self._changed = threading.Condition()
        self._command_lock = threading.Lock()
        self._outbox = Outbox()
        self._gateway: Gateway | None = None
        self._redactor = Redactor(self._work.secrets.values())
        features = list_features(self._work)
        self._report = HostReport(
            self._work.host, 1, node, 0, 0, RankReport(), None, 0, features=features, release=RELEASE
        )

    def report(self, after: int, wait: float) -> bytes:
        """Long-poll for a report with a sequence number above `after`, for at most `wait` seconds.

        Routine training progress does not end the wait, but is included in the returned report.
        """
        with self._changed:
            self._changed.wait_for(lambda: self._report.seq > after, timeout=wait)
            return encode_host_report(msgspec.structs.replace(self._report, pending=len(self._outbox)))

    def drain(self, after: int) -> bytes:
        """Return the records after number `after`, and drop those up to it, which are thereby acknowledged."""
        return encode(self._outbox.after(after))

    def tell(self, command: bytes) -> bytes | None:
        """Forward a command to the rank. Return Refused if its term or generation is stale."""
        request = decode_command(command)
        # The term check and the send must be atomic with respect to a newer controller's commands.
        with self._command_lock:
            seen = (self._report.term, self._report.generation)
            seen_term, seen_generation = seen
            if request.term < seen_term or request.generation < seen_generation:
                return encode(
                    Refused(f"term {request.term}, generation {request.generation}: this host has seen {seen}")
                )
            if not self._has_started():
                return encode(Refused("the rank process has not started"))
            if isinstance(request, Plan) and self._gateway is not None:
                self._gateway.reserve_numbers(request.last_number)
            try:
                self._deliver(request, command)
            except OSError as error:
                return encode(Refused(f"the rank process is gone: {error}"))
            generation = request.generation if isinstance(request, Plan) else seen_generation
            # The controller repeats the other commands until they are done, so they must not wake it up.
            self._update_report(term=request.term, generation=generation, is_update=isinstance(request, Plan | Prepare))
        return None

    @abstractmethod
    def _has_started(self) -> bool:
        """Return whether the rank can take commands."""

    @abstractmethod
    def _deliver(self, request: Command, command: bytes) -> None:
        """Carry out a command that is not stale. Raises OSError if the rank is gone."""

    @abstractmethod
    def _launch(self, earlier: list[str]) -> Callable[[], None]:
        """End what the hosts with these marks have left, and start the rank. Return the call that supervises it."""

    def _begin(self, earlier: tuple[int, ...]) -> None:
        threading.Thread(target=self._run, args=(earlier,), name="owner", daemon=True).start()

    def _run(self, earlier: tuple[int, ...]) -> None:
        DELAYS.handler = self._report_storage_delay
        try:
            _require_secrets(self._work)
            supervise = self._launch_when_writable([mark_of(self._work.job, host) for host in earlier])
        except (OSError, WorkerError) as error:
            self._update_report(rank=self._describe_failed_start(error))
            return
        supervise()

    def _launch_when_writable(self, earlier: list[str]) -> Callable[[], None]:
        """Repeat a launch that fails while a disk is full or read-only, once that disk accepts writes."""
        while True:
            try:
                return self._launch(earlier)
            except (OSError, WorkerError):
                # A joining rank fails instead, at no cost to its job, because the other joining ranks wait for it.
                if self._work.is_newcomer or not self._wait_for_disks():
                    raise

    def _wait_for_disks(self) -> bool:
        """Wait until the rank's disks accept writes, and return whether one did not."""
        reported = NOTHING
        while problem := probe_job_disks(self._work, self._scratch):
            if problem != reported:
                self._update_report(rank=RankReport(trouble=Reason.of(Code.DISK_AWAITED, why=problem)))
                reported = problem
            time.sleep(RETRY_SECONDS)
        if reported:
            self._update_report(rank=RankReport())
        return bool(reported)

    def _describe_failed_start(self, error: Exception) -> RankReport:
        """Return the report of a rank that could not start."""
        kind = "user" if isinstance(error, ProgramError) else "storage"
        failure = Failure(kind, Reason.of("heard_start_failed", why=error), "", 0)
        failure = attribute_failure(failure, probe_job_disks(self._work, self._scratch), is_own_write=True)
        return self._redactor.mask_report(RankReport(state="failed", failure=failure))

    def _update_report(self, *, is_update: bool = True, **changes: object) -> None:
        # Locked, since reports and commands change it in different threads.
        with self._changed:
            seq = self._report.seq + 1 if is_update else self._report.seq
            self._report = msgspec.structs.replace(self._report, seq=seq, **changes)
            if is_update:
                self._changed.notify_all()

    def _report_storage_delay(self, why: str, request: object) -> None:
        """Report a storage outage on behalf of a rank that has not started yet."""
        with self._changed:
            if not self._has_started():
                trouble = why and Reason.of("storage_awaited", why=why)
                self._update_report(rank=msgspec.structs.replace(self._report.rank, trouble=trouble))

    def _check_node_health(self) -> None:
        """Run the node health check. Raise UnfitNode if it fails."""
        self._folder.mkdir(parents=True, exist_ok=True)
        devices = self._read_own_device()
        if fault := describe_faults(devices):
            raise UnfitNode(Reason.of("refused_node", why=fault))  # the host sees only its own device
        indexes = tuple(each.index for each in devices if each.index is not None)
        self._update_report(devices=indexes or None, is_update=False)
        if may_use_hccl(self._work):
            self._work = msgspec.structs.replace(self._work, hccl=read_node_status(devices))
        health = examine(self._folder, open_host_storage(self._work.storage), self._work.nonce, self._work.peer)
        self._update_report(health=health)
        if health.wrong or health.apart:
            raise UnfitNode(Reason.of("refused_node", why=health.wrong or health.apart))

    def _read_own_device(self) -> Sequence[DeviceStatus]:
        if self._work.npu == 1 and not is_simulated(os.environ):  # a fraction may have other users
            return wait_for_free_npu()
        return [] if self._work.device == "cpu" else read_devices([self._work.device])

    def _choose_cpus(self) -> None:
        """Decide the NUMA binding of a rank with an accelerator, and report it in the rank's log."""
        if self._work.device == "cpu" or is_simulated(os.environ):
            return
        binding = find_binding(self._work, os.environ)
        self._work = msgspec.structs.replace(self._work, bound_cpus=binding.cpus)
        self._outbox.add((Record("line", 0, 0, f"muster: {binding.reason}", time.time()),))


def _require_secrets(work: Work) -> None:
    """Raise an error if the controller could not provide a secret. Only an unreadable key file is retried."""
    if work.secret_errors:
        why = Reason.all([Reason.of(code, name=name) for name, code in work.secret_errors.items()])
        if Code.SECRET_KEY_UNREADABLE in work.secret_errors.values():
            raise StorageError(why)
        raise ProgramError(why)
