"""Launcher for MindSpore baseline scripts under a local msrun."""

import contextlib
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Mapping, Sequence
from datetime import timedelta
from pathlib import Path
from typing import Any

from service.install.home import free_port
from workers.host.process import kill_marked

LOOPBACK = "127.0.0.1"
RUN_MARK = "MSRUN_PEER_RUN"
TRIES = 3
WORKER_FAILED = "exit with exception"
LOG_TAIL_LINES = 40


class MsrunError(RuntimeError):
    """An msrun job produced no report. The message includes the tail of its logs."""


def msrun_command(script: str, ranks: int, args: Sequence[str], folder: Path, timeout: timedelta) -> list[str]:
    """Return the msrun command that runs the script locally and waits for it."""
    options = {
        "--worker_num": str(ranks),
        "--local_worker_num": str(ranks),
        "--master_addr": LOOPBACK,
        "--master_port": str(free_port()),
        "--log_dir": str(folder / "logs"),
        "--cluster_time_out": str(max(1, int(timeout.total_seconds()))),
        "--join": "True",
        "--tail_worker_log": str(ranks),  # matches no worker, so msrun starts no `tail -f`
    }
    words = [word for pair in options.items() for word in pair]
    msrun = Path(sys.executable).with_name("msrun")
    return [str(msrun), *words, str(Path(script).resolve()), *args, "--out", str(folder / "report.json")]


def msrun_environment(env: Mapping[str, str] | None, mark: str) -> dict[str, str]:
    """Return the environment with this interpreter first on PATH, where msrun looks for `python`."""
    merged = {"GLOG_v": "3", **os.environ, **(env or {}), RUN_MARK: mark}
    merged["PATH"] = os.pathsep.join([str(Path(sys.executable).parent), merged.get("PATH", os.defpath)])
    return merged


def end_run(msrun: subprocess.Popen[bytes], mark: str) -> None:
    """Kill msrun's process group and its workers, which run in separate groups."""
    with contextlib.suppress(ProcessLookupError):
        os.killpg(msrun.pid, signal.SIGKILL)
    msrun.wait()
    kill_marked(mark, name=RUN_MARK)


def log_tail(folder: Path) -> str:
    """The last lines of every log of the run."""
    parts = []
    for path in [folder / "msrun.log", *sorted((folder / "logs").glob("*.log"))]:
        lines = path.read_text(encoding="utf-8", errors="replace").splitlines() if path.exists() else []
        parts.append("\n".join([f"--- {path.name}", *lines[-LOG_TAIL_LINES:]]))
    return "\n".join(parts)


def wait_for_report(command: Sequence[str], environment: Mapping[str, str], folder: Path, timeout: timedelta) -> str:
    """Run msrun until it exits or times out, clean up its processes, and describe the outcome."""
    work = folder / "work"
    work.mkdir()
    with (folder / "msrun.log").open("wb") as log:
        msrun = subprocess.Popen(
            command, cwd=work, env=environment, stdout=log, stderr=subprocess.STDOUT, start_new_session=True
        )
        until = time.monotonic() + timeout.total_seconds()
        try:
            while msrun.poll() is None:
                if WORKER_FAILED in (folder / "msrun.log").read_text(errors="replace"):
                    return "lost a worker"  # msrun would wait for the other workers until the timeout
                if time.monotonic() > until:
                    return f"did not end in {timeout.total_seconds():g} s"
                time.sleep(0.5)
            return f"ended with code {msrun.returncode}"
        finally:
            end_run(msrun, environment[RUN_MARK])


def run_with_retries(
    script: str, ranks: int, args: Sequence[str], timeout: timedelta, env: Mapping[str, str] | None = None
) -> dict[str, Any]:
    """Run the script with retries, because MCCL's first AllReduce occasionally times out."""
    for left in range(TRIES - 1, -1, -1):
        try:
            return run_msrun(script, ranks, args, timeout, env)
        except MsrunError:
            if left == 0:
                raise
    raise AssertionError("the last try returns or raises")


def run_msrun(
    script: str, ranks: int, args: Sequence[str], timeout: timedelta, env: Mapping[str, str] | None = None
) -> dict[str, Any]:
    """Run the script on `ranks` local ranks and return the JSON that rank 0 wrote to --out."""
    with tempfile.TemporaryDirectory(prefix="msrun-") as name:
        folder = Path(name)
        command = msrun_command(script, ranks, args, folder, timeout)
        environment = msrun_environment(env, uuid.uuid4().hex)
        ending = wait_for_report(command, environment, folder, timeout)
        report = folder / "report.json"
        if ending != "ended with code 0" or not report.exists():
            raise MsrunError(f"msrun of {script} on {ranks} ranks {ending}\n{log_tail(folder)}")
        parsed: dict[str, Any] = json.loads(report.read_text(encoding="utf-8"))
        return parsed
