"""The rendezvous behind a script's `init()`: a barrier with a placement check, then MindSpore's own initialization."""

import contextlib
import os
import pwd
import socket
import time
from collections.abc import Callable, Iterable, Mapping

import msgspec

from workers.common.error_text import summarize
from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.common.wire.devices import VISIBLE_VARIABLES
from workers.compute.internals.communication import join_through_store, skip_unregistration, supports_store
from workers.compute.internals.runtime import read_chip_family
from workers.compute.script.errors import RendezvousFailed
from workers.host.devices import list_device_files
from workers.script.attempt import Attempt
from workers.script.completion import wait_for_key
from workers.script.placement import RankPlacement, find_placement_problem
from workers.script.rank_environment import build_scheduler_environment
from workers.script.scheduler import SchedulerProcess
from workers.script.snapshots import resume_folder

RENDEZVOUS_VARIABLE = "MUSTER_RENDEZVOUS"
"""If it is "scheduler", a CPU job joins through MindSpore's scheduler, as jobs on accelerators do."""
POLL_SECONDS = 0.05


def reserve_port(host: str) -> socket.socket:
    """Reserve a rendezvous port. Another socket with SO_REUSEADDR can still listen on it."""
    reservation = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
    reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reservation.bind((host, 0))
    return reservation


def uses_store(environment: Mapping[str, str]) -> bool:
    """Return whether CPU ranks join through a TCP store, and not through the scheduler."""
    return supports_store() and environment.get(RENDEZVOUS_VARIABLE) != "scheduler"


def _require_account(uid: int) -> None:
    """Raise ProgramError if a uid has no passwd entry. HCCL would fail with nothing but error code 19."""
    try:
        pwd.getpwuid(uid)
    except KeyError:
        raise ProgramError(Reason.of("script_no_account", uid=uid)) from None


class Rendezvous:
    """Joins one rank to its script's process group."""

    def __init__(self, attempt: Attempt, environment: Mapping[str, str], abort: Callable[[Reason], None]) -> None:
        """Take the rank's environment from before the script runs. `abort` ends the rank from any thread."""
        self._attempt = attempt
        self._environment = environment
        self._abort = abort
        self._host = environment["MS_SCHED_HOST"]
        self._port = int(environment["MS_SCHED_PORT"])
        self._ranks = len(attempt.plan.members)
        self._timeout = int(environment["MS_TOPO_TIMEOUT"])
        self._scheduler: SchedulerProcess | None = None
        self._is_released = False

    def join(self, native_init: Callable[[], None]) -> None:
        """Form the process group, in place of `native_init`."""
        is_cpu = self._attempt.work.device == "cpu"
        if is_cpu and uses_store(self._environment):
            join_through_store(self._host, self._port, self._attempt.rank, self._ranks, self._timeout)
            return
        table = os.environ.get("RANK_TABLE_FILE")
        if table and not is_cpu:
            raise ProgramError(Reason.of("script_rank_table", path=table))
        if self._attempt.work.device == "npu":
            _require_account(os.getuid())
        self._wait_for_all()
        guard = self._scheduler.guard_native_call() if self._scheduler else contextlib.nullcontext()
        with guard:
            try:
                native_init()
            except RuntimeError as error:
                raise RendezvousFailed(Reason.of("script_init_failed", why=summarize(str(error)))) from error
        skip_unregistration()

    def release(self) -> None:
        """Ignore the scheduler's exit from now on, because this rank's script has ended."""
        self._is_released = True

    def _wait_for_all(self) -> None:
        """Wait until all ranks have called `init()` with a valid placement, and the scheduler listens.

        MindSpore's own wait holds the GIL, so that the rank could neither report nor stop.
        """
        attempt = self._attempt
        deadline = time.monotonic() + self._timeout
        own = self._read_placement()
        if attempt.rank == 0:
            self._scheduler = self._scheduler or self._start_scheduler()
            others = self._wait_for_ranks(range(1, self._ranks), deadline)
            problem = find_placement_problem(attempt.work.device, [own, *others])
            if problem is not None:
                raise RendezvousFailed(problem)
            self._scheduler.wait_until_listening(deadline)
        attempt.storage.put(self._key(attempt.rank), msgspec.json.encode(own))
        self._wait_for_ranks([0], deadline)  # rank 0 writes its placement last

    def _start_scheduler(self) -> SchedulerProcess:
        secrets = self._attempt.work.secrets
        public = {name: value for name, value in self._environment.items() if name not in secrets}
        return SchedulerProcess(build_scheduler_environment(public), self._handle_scheduler_failure)

    def _handle_scheduler_failure(self, reason: Reason) -> None:
        if not self._is_released:
            self._abort(reason)

    def _read_placement(self) -> RankPlacement:
        kind = self._attempt.work.device
        node = self._environment["MS_WORKER_IP"]
        if kind == "cpu":
            return RankPlacement(node)
        visible = self._environment.get(VISIBLE_VARIABLES[kind], "")
        # Logical and physical NPU numbers differ in a container that has only some of the NPUs.
        files = list_device_files(visible) if kind == "npu" else ()
        device = next((file.rpartition("davinci")[2] for file in files), visible)
        return RankPlacement(node, device, read_chip_family())

    def _wait_for_ranks(self, ranks: Iterable[int], deadline: float) -> list[RankPlacement]:
        placements = []
        for rank in ranks:
            data = wait_for_key(self._attempt.storage, self._key(rank), POLL_SECONDS, deadline)
            if data is None:
                raise RendezvousFailed(self._explain_timeout())
            placements.append(msgspec.json.decode(data, type=RankPlacement))
        return placements

    def _explain_timeout(self) -> Reason:
        """Name the first missing rank. Rank 0 comes last, because it waits for the others."""
        missing = (rank for rank in range(1, self._ranks) if self._attempt.storage.read(self._key(rank)) is None)
        return Reason.of("script_init_timeout", rank=next(missing, 0), seconds=self._timeout)

    def _key(self, rank: int) -> str:
        return f"{resume_folder(self._attempt.work.job)}/placement/{self._attempt.plan.generation}-{rank}"
