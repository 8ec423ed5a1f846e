"""The host actor, which starts, supervises and terminates one rank process.

It forwards commands, rejects those of stale controllers, and reports the rank's status. Before a parallelism change in
graph mode it also starts a standby rank. `service/cluster/actors.py` wraps the class as a Ray actor, so this module
imports neither Ray nor MindSpore.
"""

import contextlib
import os
import shutil
import signal
import threading
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import msgspec

from workers.common.errors import CannotIsolate, ForkFailed, ProgramError, WorkerError
from workers.common.jobfolder.bundle import unpack
from workers.common.messages.reason import Reason
from workers.common.storage.checkpoints.lineage import files_folder
from workers.common.storage.folder import FolderStorage
from workers.common.wire.costs import Survey
from workers.common.wire.forks import PROGRAM, SCRIPT
from workers.common.wire.frames import send_frame
from workers.common.wire.hub_access import read_hub_access
from workers.common.wire.protocol import (
    Command,
    Measure,
    Plan,
    Prepare,
    ProfileCommand,
    SaveCommand,
    Work,
    encode,
)
from workers.common.wire.reports import RankReport, Standby
from workers.data.cache import FOLDER_VARIABLE
from workers.data.files.outputs import has_workspace
from workers.host.cost_profiler import CostProfiler
from workers.host.environment import environment
from workers.host.fault_injection import strike
from workers.host.forking import ForkServers
from workers.host.gateway import Gateway
from workers.host.hang_rules import StartupClock
from workers.host.hccl import set_hccl_scope
from workers.host.host import Host
from workers.host.interpreters import check_imports, has_own_python, has_started, job_interpreter, record_start
from workers.host.packages.installer import UnfitPython
from workers.host.process import RankProcess, kill_marked, spawn
from workers.host.storage_access import export_access, install_uploads, locate_cache, open_host_storage
from workers.host.supervised_rank import SupervisedRank
from workers.isolation.config import read_node_isolation
from workers.isolation.leases import end_lease, list_leases
from workers.isolation.sandbox import list_sandboxes


def clear(mark: str, folder: Path) -> bool:
    """Kill all processes of a host and remove its folder; True if no process is left."""
    if (isolation := read_node_isolation()) is None:
        is_gone = kill_marked(mark, below=folder)
    else:
        is_gone = all(end_lease(box, mark) for box in list_sandboxes(isolation) if mark in list_leases(box))
    shutil.rmtree(folder, ignore_errors=True)
    with contextlib.suppress(OSError):
        folder.parent.rmdir()  # the job's folder, once its last host on this node is gone
        workspace = _locate_workspace(folder)
        # Rename it first: the job's next ranks may arrive during the deletion.
        shutil.rmtree(workspace.rename(workspace.with_name(f"deleted-{mark}")), ignore_errors=True)
    return is_gone


def _locate_workspace(folder: Path) -> Path:
    """Return the folder that a script's ranks on this node share, given the folder of one of their hosts."""
    return folder.parents[1] / "workspaces" / "jobs" / folder.parent.name  # one level below what `marks_below` finds


class RankHost(Host):
    """Supervises one rank and an optional standby. All methods are thread-safe."""

    def __init__(self, work: bytes, node: str, folder: str, earlier: tuple[int, ...]) -> None:
        super().__init__(work, node, folder)
        self._servers = ForkServers(self._scratch, kind=SCRIPT if self._work.script else PROGRAM)
        self._rank: SupervisedRank | None = None
        self._standby: SupervisedRank | None = None
        self._former: SupervisedRank | None = None
        """The rank that a standby replaced, until it exits."""
        self._is_ending = False
        self._profiler = CostProfiler(self._work, lambda: self._localize_work(self._work), self._report_cost_profile)
        self._begin(earlier)

    def end(self) -> bool:
        """Kill the rank with everything it started; True if nothing is left."""
        self._is_ending = True
        return clear(self._mark, self._folder)

    def strike(self, fault: str, others: list[str]) -> str:
        """Inject a fault for a drill. Return an error message, or "" on success."""
        return strike(fault, self._report.rank.pid, others) if self._report.rank.pid else "its rank has not started"

    def pass_notice(self) -> None:
        """Send a preemption notice to the rank as soon as it can handle one. May be called at any time."""
        threading.Thread(target=self._signal_rank_when_ready, name="notice", daemon=True).start()

    def _signal_rank_when_ready(self) -> None:
        with self._changed:
            # Before its first report the rank has no handler, and SIGTERM would end it.
            self._changed.wait_for(lambda: self._report.rank.pid != 0 or self._report.exit is not None)
            if self._report.exit is None:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(self._report.rank.pid, signal.SIGTERM)

    def _report_cost_profile(self, found: Survey | str) -> None:
        self._update_report(survey=self._redactor.mask_text(found) if isinstance(found, str) else found)

    def _has_started(self) -> bool:
        return self._rank is not None

    def _deliver(self, request: Command, command: bytes) -> None:
        assert self._rank is not None, "a command is refused before it has started"
        match request:
            case Prepare():
                self._prepare(request)
            case Measure():
                self._profiler.begin(request)
            case SaveCommand() | ProfileCommand():
                send_frame(self._rank.process.channel, command)
            case Plan():
                self._forward_plan(request, command)

    def _launch(self, earlier: list[str]) -> Callable[[], None]:
        kill_marked(*earlier)  # their processes may still hold devices
        self._prepare_node()
        self._update_report(listens=self._profiler.listen(), is_update=False)
        if self._work.python.endswith(".txt"):
            self._update_report(rank=RankReport(state="installing"))
        self._rank = self._start(self._work, self._folder)
        return self._rank.run

    def _prepare_node(self) -> None:
        if read_node_isolation() is not None:
            raise CannotIsolate(Reason.of("isolation_old_controller"))
        self._check_node_health()
        self._choose_cpus()
        work = self._work
        storage = open_host_storage(self._work.storage)
        if isinstance(storage, FolderStorage) and has_workspace(storage, work.job):  # the script began under isolation
            self._folder.chmod(0o700)
            self._gateway = Gateway(storage, work, self._folder / "gateway")
            self._work = msgspec.structs.replace(work, storage=self._gateway.root)

    def _start(self, work: Work, folder: Path) -> SupervisedRank:
        launched_at = time.monotonic()
        try:
            local_work, process = self._spawn(work, folder)
        except UnfitPython as error:
            if has_started(work):  # the fault is this node's, so the job is retried
                raise
            raise ProgramError(Reason.from_error(error)) from error
        record_start(work)
        if self._is_ending:
            process.kill()
        send_frame(process.channel, encode(local_work))
        return SupervisedRank(process, work, self._outbox, self._on_rank_update, launched_at)

    def _spawn(self, work: Work, folder: Path) -> tuple[Work, RankProcess]:
        local_work, variables, python = self._localize_work(work)
        servers = replace(self._servers, python=python)
        if work.device != "cpu" and has_own_python(work):  # no fork server imports MindSpore first
            check_imports(python, variables)
        try:
            process = spawn(
                self._mark, folder, variables, servers, work.is_newcomer, self._redactor, cpus=work.bound_cpus
            )
        except ForkFailed:
            if has_own_python(work):
                check_imports(python, variables)
            raise
        return local_work, process

    def _localize_work(self, work: Work) -> tuple[Work, dict[str, str], str]:
        """Unpack the job's code on this node. Return the localized work, the environment and the interpreter."""
        storage = open_host_storage(work.storage)
        variables = environment(os.environ, work.environment, self._mark, work.device) | export_access(work.storage)
        variables[FOLDER_VARIABLE] = str(locate_cache(self._scratch))
        place = self._folder / f"code-{work.code[:12]}"
        if work.script:
            variables["OMP_NUM_THREADS"] = str(work.threads)
        if work.script and isinstance(storage, FolderStorage):
            # A script's ranks share one directory, which preserves files from earlier attempts.
            place = storage.place(files_folder(work.job))
        code = unpack(storage, work.code, place)
        install_uploads(work, code, self._scratch, lambda report: self._update_report(rank=report, is_update=False))
        python = job_interpreter(work, code, self._scratch)
        work = set_hccl_scope(work, variables, python)
        # A job may override only the token. If it could set the endpoint, the node's token would be sent there.
        token = {name: value for name, value in work.secrets.items() if name == "HF_TOKEN"}
        hub = read_hub_access(os.environ | token)
        workspace = str(_locate_workspace(self._folder))
        return msgspec.structs.replace(work, code=str(code), hub=hub, workspace=workspace), variables, python

    def _forward_plan(self, plan: Plan, command: bytes) -> None:
        """Forward a plan to the rank, and to the standby if it is a member."""
        assert self._rank is not None, "a command is refused before it has started"
        with self._changed:
            ranks = [self._rank]
            standby = self._standby
            if standby is not None and plan.counts_on(self._work.host, standby.report.address):
                ranks.append(standby)
        for rank in ranks:
            rank.generation = plan.generation
            send_frame(rank.process.channel, command)

    def _prepare(self, request: Prepare) -> None:
        """Start, replace or stop the standby as requested. Idempotent."""
        known = self._report.standby
        current = None if known is None else (known.layout, known.mesh_position)
        requested = None if request.layout is None else (request.layout, request.mesh_position)
        if current == requested:
            return
        with self._changed:
            before = self._standby
            self._standby = None
            self._update_report(
                standby=None if request.layout is None else Standby(request.layout, request.mesh_position)
            )
        if before is not None:
            before.dismiss()
        if self._work.execution != "graph":
            assert self._rank is not None, "a command is refused before it has started"
            self._rank.standby_clock = StartupClock(time.monotonic(), self._work.patience)
            send_frame(self._rank.process.channel, encode(request))
        elif request.layout is not None:
            memory = msgspec.structs.replace(self._work.memory, is_admitted=False)  # no rank has tried this layout
            work = msgspec.structs.replace(
                self._work, layout=request.layout, mesh_position=request.mesh_position, is_newcomer=True, memory=memory
            )
            threading.Thread(target=self._run_standby, args=(work,), name="standby", daemon=True).start()

    def _run_standby(self, work: Work) -> None:
        folder = self._folder / f"standby-{self._report.seq}"
        try:
            rank = self._start(work, folder)
        except (OSError, WorkerError) as error:
            report = self._describe_failed_start(error)
            self._update_report(standby=Standby(work.layout, work.mesh_position, report))
            return
        with self._changed:
            wanted = self._report.standby
            if wanted is not None and (wanted.layout, wanted.mesh_position) == (work.layout, work.mesh_position):
                self._standby = rank
        if self._standby is not rank:  # superseded by a later request
            rank.dismiss()
        rank.run()

    def _on_rank_update(self, rank: SupervisedRank, is_update: bool) -> None:
        """Publish a rank's status. Promote a standby once it has started training."""
        with self._changed:
            if rank is self._standby and rank.report.lived > 0:
                self._former = self._rank
                self._rank = rank
                self._standby = None
                self._update_report(standby=None)
            if rank is self._rank:
                status = {"rank": rank.report, "exit": rank.exit, "stuck": rank.stuck, "usage": rank.usage}
                self._update_report(is_update=is_update, standby=_update_standby(self._report.standby, rank), **status)
            elif rank is self._standby:
                standby = Standby(rank.work.layout, rank.work.mesh_position, rank.report, rank.exit)
                self._update_report(is_update=is_update, standby=standby)
            former = self._former
            # The replaced rank may still be writing its checkpoint shard. It parks when that is done.
            if former is not None and former.report.state in ("parked", "stopped"):
                self._former = None
                former.dismiss()


def _update_standby(requested: Standby | None, rank: SupervisedRank) -> Standby | None:
    """Return the status of the requested standby, updated if the rank has built it within its own process."""
    reply = rank.report.standby
    if requested is None:
        return None
    if reply is not None and (reply.layout, reply.mesh_position) == (requested.layout, requested.mesh_position):
        return msgspec.structs.replace(reply, exit=rank.exit)
    if rank.standby_clock is None:
        return requested
    pending = msgspec.structs.replace(requested.rank, progress_seconds=rank.standby_clock.progress_seconds)
    return msgspec.structs.replace(requested, rank=pending)
