"""A real Muster service for tests, started through the CLI and checked for leaks after shutdown."""

import os
import subprocess
import sys
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil
import yaml
from typer.testing import CliRunner

from api.client import Client
from service.install.commands import SERVICE
from service.settings import ROOT, load_settings, service_mark
from workers.common.jobfolder.aliases import resolve_aliases
from workers.common.wire.forks import MARK
from workers.host.process import marked

TINY = ROOT / "tests" / "programs" / "tiny"
DIGITS = ROOT / "examples" / "digits"
Json = dict[str, Any]


@dataclass(frozen=True, slots=True)
class Muster:
    """A running service, its home folder and its client."""

    home: Path
    client: Client

    def submit(self, code: Path = TINY, **changes: Any) -> str:
        """Submit a program of the tests or examples; return the job's id."""
        spec = resolve_aliases(yaml.safe_load((code / "job.yaml").read_text())) | changes
        job: str = self.client.submit(spec, code)["id"]
        return job

    def processes(self, part: str) -> list[psutil.Process]:
        """The service's processes that run `python -m service PART`."""
        return processes_of(self.home, part)

    def kinds(self, job: str) -> list[str]:
        """The kinds of a job's events, in order."""
        return [event["kind"] for event in self.client.rows(job, "events")]

    def rank_processes(self, job: str) -> list[psutil.Process]:
        """Return all processes that carry the marker of one of the job's hosts."""
        return [item for item in rank_trees() if _mark(item).startswith(f"{job}-h")]


def processes_of(home: Path, part: str) -> list[psutil.Process]:
    """Return the live processes that run `python -m service PART` for a home folder."""
    found = []
    for process in marked(service_mark(home), name=SERVICE):
        with suppress(psutil.Error):
            if process.cmdline()[1:4] == ["-m", "service", part]:
                found.append(process)
    return found


def has_ended(process: psutil.Process) -> bool:
    """Return whether a process has exited, whether or not it has been reaped."""
    try:
        return bool(process.status() == psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return True


def host_of(rank: int) -> psutil.Process:
    """The process that a rank's command names as its host."""
    return psutil.Process(int(" ".join(psutil.Process(rank).cmdline()).split()[-1]))


def rank_trees() -> list[psutil.Process]:
    """Every live process with a host's mark."""
    return [process for process in psutil.process_iter() if _mark(process) and not has_ended(process)]


def _mark(process: psutil.Process) -> str:
    """The mark of the host that a process belongs to; empty when there is none."""
    try:
        return str(process.environ().get(MARK, ""))
    except psutil.Error:
        return ""


def is_below(process: psutil.Process, home: Path) -> bool:
    """Return whether a process runs in a folder of this installation. Another one may be running on the machine."""
    try:
        return process.cwd().startswith(str(home))
    except psutil.Error:
        return False


def listening(of: Collection[int] | None = None) -> set[tuple[str, int]]:
    """Every address and port on which something listens, on this machine or of some processes."""
    found = (item for item in psutil.net_connections("tcp") if item.status == psutil.CONN_LISTEN)
    return {(str(item.laddr[0]), int(item.laddr[1])) for item in found if item.laddr and (of is None or item.pid in of)}


def cli(home: Path, *argv: str) -> subprocess.CompletedProcess[str]:
    """Run the CLI as a user would."""
    environment = os.environ | {"MUSTER_HOME": str(home), "PYTHONPATH": str(ROOT), "COLUMNS": "160"}
    return subprocess.run(
        [sys.executable, "-m", "api.cli", *argv], env=environment, text=True, capture_output=True, check=False
    )


def invoke(home: Path, *argv: str) -> subprocess.CompletedProcess[str]:
    """Run a CLI command in this process, which saves the second of CPU time that `cli` spends on imports."""
    from api.cli.__main__ import app  # only some users of this module need it

    environment = {"MUSTER_HOME": str(home), "COLUMNS": "160"}
    result = CliRunner().invoke(app, argv, env=environment, catch_exceptions=False, prog_name="muster")
    return subprocess.CompletedProcess(argv, result.exit_code, result.stdout, result.stderr)


def leftovers(home: Path) -> list[str]:
    """Return the processes, sockets and folders that a stopped installation has left behind."""
    settings = load_settings(home)
    left = [f"service {item}" for item in marked(service_mark(home), name=SERVICE)]
    left += [f"rank {item.pid}" for item in rank_trees() if is_below(item, home)]
    left += [str(path) for path in (settings.ray_folder, settings.scratch) if path.exists()]
    left += [str(path) for path in settings.storage.rglob("*.staging")]
    ports = {settings.api_port, int(settings.ray_address.partition(":")[2])}
    left += [f"port {port}" for _, port in listening() if port in ports]
    return left


def shared_memory() -> set[str]:
    """Named shared memory, without that of what other tests start: PostgreSQL, browsers, the simulation, its pool."""
    others = ("PostgreSQL.", ".org.chromium.", "muster-sim-", "sem.mp-")
    return {path.name for path in Path("/dev/shm").iterdir() if not path.name.startswith(others)}
