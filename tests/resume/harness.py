"""Runs script ranks from a fork server without Ray, in the role of their hosts and controller."""

import contextlib
import hashlib
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
from datetime import timedelta
from pathlib import Path

from tests.support.eventually import eventually
from workers.common.storage.checkpoints.lineage import files_folder, seal
from workers.common.storage.folder import FolderStorage
from workers.common.wire.devices import DEVICE_VARIABLE
from workers.common.wire.forks import GROUP_FILE, Fork, Kind
from workers.common.wire.frames import read_frame, send_frame
from workers.common.wire.protocol import Cadence, Member, Plan, Restore, Work, decode, encode
from workers.common.wire.reports import RankReport, Record
from workers.host.forking import ForkServers, fork

ROOT = Path(__file__).parents[2]
SHAPES = ROOT / "tests/programs/scripts/shapes"
TIMEOUT_SECONDS = 300
ENVIRONMENT = {
    "PATH": f"{Path(sys.executable).parent}:{os.defpath}",
    "PYTHONPATH": str(ROOT),
    "GLOG_v": "3",
    "OMP_NUM_THREADS": "1",
    "OPENBLAS_NUM_THREADS": "1",
}


@contextlib.contextmanager
def fork_servers(folder):
    """MUSTER_TEST_PYTHON selects an interpreter with another MindSpore release."""
    python = os.environ.get("MUSTER_TEST_PYTHON", sys.executable)
    try:
        yield ForkServers(folder, kind=Kind("tests.resume.entry", "tests.resume.entry"), python=python)
    finally:
        for path in folder.glob(f"*/{GROUP_FILE}"):
            with contextlib.suppress(ProcessLookupError):
                os.kill(int(path.read_text()), signal.SIGKILL)


class Process:
    """A forked process and what it has reported."""

    def __init__(self, servers, folder, log, variables):
        folder.mkdir(parents=True, exist_ok=True)
        self.report = RankReport()
        self.records = list[Record]()
        self.channel, other = socket.socketpair()
        with other, log.open("ab") as output:
            request = Fork("MUSTER_TEST=resume", str(folder), variables, 0, os.getpid())
            environment = ENVIRONMENT | variables if DEVICE_VARIABLE in variables else ENVIRONMENT
            self.forked = fork(request, [other.fileno(), output.fileno()], environment, servers)
        self.reader = threading.Thread(target=self._read, daemon=True)
        self.reader.start()

    def _read(self):
        with contextlib.suppress(ConnectionError):
            while frame := read_frame(self.channel):
                if frame[:1] == b"R":
                    self.report = decode(RankReport, frame[1:])
                else:
                    self.records += decode(tuple[Record, ...], frame[1:])

    def send(self, message):
        with contextlib.suppress(ConnectionError):
            send_frame(self.channel, encode(message))

    def has_exited(self):
        return self.forked.wait(timedelta(0)) is not None

    def close(self):
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.forked.pid, signal.SIGKILL)
        self.forked.wait()
        self.reader.join()
        self.channel.close()
        self.forked.server.close()


def list_stopped(ranks):
    return [each for each in ranks if each.report.state == "stopped"]


def list_crashes(ranks):
    return [f"rank {n} exited with {code}" for n, each in enumerate(ranks) if (code := each.forked.wait(timedelta(0)))]


class Job:
    """One script shape with its storage. A checkpoint is saved after every second step."""

    def __init__(self, servers, folder, shape, ranks=1, name="j", variables=lambda rank: {}, **fields):
        self.servers = servers
        self.folder = folder
        self.shape = shape
        self.ranks = ranks
        self.name = name
        self.fields = fields
        self.variables = variables
        self.storage = FolderStorage(folder / "storage")
        self.workdir = self.storage.place(files_folder(name))
        shutil.copytree(SHAPES, self.workdir, dirs_exist_ok=True)
        self.generation = -1
        self.report = RankReport()
        self.events = list[Record]()
        self.notes = list[str]()

    @property
    def log(self):
        return self.folder / f"{self.name}-{self.generation}.log"

    @property
    def gate(self):
        """The directory that exists while the script waits at its interruption point."""
        return self.folder / f"gate-{self.name}-{self.generation}"

    def points(self):
        """Return the interruption points that the latest attempt passed."""
        return re.findall(r"POINT (\S+)", self.log.read_text())

    def files(self):
        """Return the written files. Graph dumps are left out: they contain node ids and absolute paths."""
        found = {}
        for path in self.workdir.rglob("*"):
            if path.is_file() and path.suffix not in (".py", ".pyc", ".meta"):
                content = hashlib.sha256(path.read_bytes()).hexdigest() if path.suffix == ".ckpt" else path.read_text()
                found[str(path.relative_to(self.workdir))] = content
        return found

    def run_plain(self):
        """Run the script without Muster."""
        if self.ranks > 1:
            self._run_msrun()
            return self
        with contextlib.closing(Process(self.servers, self.workdir, self.log, {"PLAIN_SHAPE": self.shape})) as process:
            assert process.forked.wait(timedelta(seconds=TIMEOUT_SECONDS)) == 0, self.log.read_text()
        return self

    def kill_plain(self, point):
        """Run the script without Muster, and kill it at a point."""
        gate = self.folder / "gate"
        variables = {"PLAIN_SHAPE": self.shape, "FAULT_POINT": point, "FAULT_GATE": str(gate)}
        with contextlib.closing(Process(self.servers, self.workdir, self.log, variables)):
            eventually(gate.exists, TIMEOUT_SECONDS)
        self.generation += 2  # the next run gets its own log
        return self

    def _run_msrun(self):
        self.msrun(f"--worker_num={self.ranks}", f"--local_worker_num={self.ranks}", "train.py", self.shape)
        shutil.copy(self.folder / "worker_0.log", self.log)

    def msrun(self, *arguments):
        """Run the real msrun in the working directory, and return the environment that it was given."""
        with socket.create_server(("127.0.0.1", 0)) as free:
            port = free.getsockname()[1]
        binaries = Path(self.servers.python).parent
        command = [binaries / "msrun", "--join=True", f"--master_port={port}", f"--log_dir={self.folder}", *arguments]
        variables = ENVIRONMENT | {"PATH": f"{binaries}:{os.defpath}"}
        subprocess.run(command, cwd=self.workdir, env=variables, check=True, timeout=TIMEOUT_SECONDS)
        return variables

    @contextlib.contextmanager
    def launch(self, point="", before_plan=lambda members: None):
        """Start an attempt, and yield its ranks and members."""
        self.generation += 2
        with contextlib.ExitStack() as stack:
            ranks = [stack.enter_context(contextlib.closing(self._start(n, point))) for n in range(self.ranks)]
            eventually(lambda: all(each.report.address for each in ranks), TIMEOUT_SECONDS)
            members = tuple(Member(n, n + 1, each.report.address, n, n + 1) for n, each in enumerate(ranks))
            restore = Restore(seal(self.storage, self.name, self.generation, self.report.step).number)
            before_plan(members)
            for each in ranks:
                each.send(Plan(self.name, self.generation, 1, members, "", restore))
            yield ranks, members

    def run(self, fault="", point=""):
        """Run one attempt under Muster, to its end or to a "kill", "pause" or "sigterm" at a point."""
        with self.launch(point) as (ranks, members):
            gate = self.gate
            eventually(lambda: gate.exists() or any(each.has_exited() for each in ranks), TIMEOUT_SECONDS)
            assert gate.exists() == bool(fault), self._explain(ranks, list_crashes(ranks))
            if fault in ("pause", "sigterm"):
                self._stop(ranks, Plan(self.name, self.generation + 1, 1, members, "", None, is_closing=True), fault)
                gate.rmdir()
            if fault != "kill":
                # Like the controller, end the attempt once any rank has stopped: the others may be waiting for it.
                eventually(
                    lambda: ranks[0].has_exited() or list_stopped(ranks[1:]) or list_crashes(ranks), TIMEOUT_SECONDS
                )
            crashes = list_crashes(ranks)
        self.report = (list_stopped(ranks) or ranks)[0].report
        self.events = [record for record in ranks[0].records if record.kind in ("resume", "rerun")]
        self.notes = [record.name for record in ranks[0].records if record.kind == "note"]
        assert self.report.state == {"": "finished", "kill": "training"}.get(fault, "stopped") or (
            fault == "pause" and self.report.state == "finished"
        ), self._explain(ranks, crashes)
        return self

    def _explain(self, ranks, crashes):
        failures = [each.report.failure.summary for each in ranks if each.report.failure]
        return "\n".join([*crashes, *failures, self.log.read_text()])

    def run_to_restart(self):
        """Run an attempt that asks for a new generation, and return the reason."""
        with self.launch() as (ranks, _):
            eventually(lambda: ranks[0].report.state in ("failed", "finished"), TIMEOUT_SECONDS)
        self.report = ranks[0].report
        assert self.report.failure is not None, (ranks[0].records, self.log.read_text())
        assert self.report.failure.kind == "restart", self.log.read_text()
        return self.report.failure.summary

    def _start(self, rank, point):
        variables = {"FAULT_POINT": point, "FAULT_GATE": str(self.gate)} | self.variables(rank)
        process = Process(self.servers, self.folder / f"rank-{rank}", self.log, variables)
        unused = {"entry": "", "params": {}, "seed": 0, "shards": 1, "shard_batch": 1, "steps": None, "epochs": None}
        fields = unused | {"threads": 1, "evaluate_every": 0, "pace_seconds": 0, "environment": {}}
        fields |= {"script": ("train.py", self.shape), "checkpoint": Cadence(2, 0), "listen": "127.0.0.1"}
        process.send(Work(job=self.name, host=rank + 1, **self.locate(rank) | fields | self.fields))
        return process

    def locate(self, rank):
        """Return the fields of Work that name a rank's files."""
        return {"code": str(self.workdir), "storage": str(self.folder / "storage")}

    def _stop(self, ranks, closing, fault):
        if fault == "sigterm":
            os.kill(ranks[0].forked.pid, signal.SIGTERM)
            eventually(lambda: ranks[0].report.notice, TIMEOUT_SECONDS)
        for each in ranks:
            each.send(closing)
        time.sleep(0.1)  # ranks do not acknowledge a plan; one that reads it late only stops a step later
