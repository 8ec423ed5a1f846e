"""Restart time of an unmodified script after SIGKILL of a rank, compared with msrun in a retry loop.

The script logs the time of each step. As soon as msrun reports a lost worker, the loop kills the remaining processes,
as Muster does, and relaunches it. The launchers alternate for three runs (five with `--full`) of two kills each.
"""

import os
import signal
import sys
import tempfile
import threading
import time
from datetime import timedelta
from functools import partial
from itertools import chain
from pathlib import Path

import psutil

from benchmarks.peers.msrun import msrun_command, msrun_environment, wait_for_report
from benchmarks.repeats import alternate, count_rounds
from benchmarks.report import Report, format_runs, median, options
from benchmarks.service import Service, running
from service.settings import ROOT

SCRIPT = ROOT / "benchmarks" / "programs" / "restart" / "train.py"
RANKS = 2
STEPS_BEFORE = 20
KILLS = 2
LIMIT = 180.0


def steps(clock: Path) -> list[float]:
    """Return the completion times of all steps, across restarts."""
    return [float(line) for line in clock.read_text().split()] if clock.exists() else []


def wait_steps(clock: Path, count: int) -> float:
    """Wait for `count` steps and return the completion time of the last. Raises TimeoutError."""
    until = time.monotonic() + LIMIT
    while len(found := steps(clock)) < count:
        if time.monotonic() > until:
            raise TimeoutError(f"{len(found)} steps within {LIMIT:g} s, not {count}")
        time.sleep(0.02)
    return found[count - 1]


def kill_and_wait(clock: Path, pid: int) -> float:
    """Kill a rank and return the seconds until the next step, ignoring any step already in flight."""
    os.kill(pid, signal.SIGKILL)
    killed = time.time()
    time.sleep(0.3)
    return wait_steps(clock, len(steps(clock)) + 1) - killed


def under_muster(service: Service, scratch: Path) -> list[float]:
    """Return the restart times under Muster, in seconds."""
    clock = Path(tempfile.mkdtemp(dir=scratch), "steps")
    job = service.client.run(
        SCRIPT,
        str(clock),
        ranks=RANKS,
        budgets={"RANK_CRASH": None},
        backoff={"RANK_CRASH": {"initial": 0.2, "most": 0.2}},
        checkpoint={"every_seconds": 1},
    )["id"]
    found = []
    for _ in range(KILLS):
        wait_steps(clock, len(steps(clock)) + STEPS_BEFORE)
        found.append(kill_and_wait(clock, service.client.rows(job, "ranks")[-1]["pid"]))
    service.client.cancel(job)
    service.client.wait(job, 60)
    return found


def under_msrun(scratch: Path) -> list[float]:
    """Return the restart times under msrun, in seconds."""
    folder = Path(tempfile.mkdtemp(dir=scratch))
    clock = folder / "steps"
    mark = folder.name
    found = list[float]()
    is_over = threading.Event()

    def loop() -> None:
        while not is_over.is_set():
            place = Path(tempfile.mkdtemp(dir=folder))
            command = msrun_command(str(SCRIPT), RANKS, [str(clock)], place, timedelta(minutes=10))[:-2]
            wait_for_report(command, msrun_environment(None, mark), place, timedelta(minutes=10))

    thread = threading.Thread(target=loop)
    thread.start()
    for _ in range(KILLS):
        wait_steps(clock, len(steps(clock)) + STEPS_BEFORE)
        found.append(kill_and_wait(clock, _last_worker(mark)))
    is_over.set()
    os.kill(_last_worker(mark), signal.SIGKILL)
    thread.join()
    return found


def _last_worker(mark: str) -> int:
    """Return the PID of msrun's last rank."""
    for process in psutil.process_iter():
        try:
            environment = process.environ()
        except psutil.Error:
            continue
        if environment.get("MSRUN_PEER_RUN") == mark and environment.get("MS_NODE_ID") == str(RANKS - 1):
            return int(process.pid)
    raise RuntimeError("msrun has no such worker")


def main() -> int:
    """Compare the restart times of both launchers."""
    chosen = options(__doc__)
    report = Report("restart", ("launcher", "kills", "restart, s"))
    with tempfile.TemporaryDirectory(prefix="muster-restart-") as name, running(cpus=RANKS) as service:
        sides = {"Muster": partial(under_muster, service, Path(name)), "msrun": partial(under_msrun, Path(name))}
        mine, theirs = ([*chain(*runs)] for runs in alternate(sides, count_rounds(chosen.full)).values())
    for who, found in (("Muster", mine), ("msrun in a loop", theirs)):
        report.row(who, len(found), format_runs(found))
    report.compare("Script restart after a rank is killed", "s", mine, {"MindSpore msrun": theirs})
    share = median(mine) / median(theirs)
    report.goal("restart time below 0.5 × msrun's", share, share < 0.5)
    return report.end(chosen.check)


if __name__ == "__main__":
    sys.exit(main())
