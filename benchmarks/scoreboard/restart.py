"""The time from SIGKILL of an unmodified script's rank to its next step, beside msrun in a retry loop.

As soon as msrun reports a lost worker, the loop kills the remaining processes, as Muster does, and launches it again.
Muster's disturbed job must have the weights of msrun's first, undisturbed attempt in every step.
"""

import tempfile
import time
from collections.abc import Callable, Iterator
from datetime import timedelta
from pathlib import Path
from threading import Event, Thread

from benchmarks.peers.msrun import RUN_MARK, msrun_command, msrun_environment, wait_for_report
from benchmarks.scoreboard.elasticity.jobs import Job, find_divergence, kill_rank, wait_until
from benchmarks.scoreboard.model import Request, Result
from benchmarks.service import running
from service.settings import ROOT
from workers.host.process import marked

SCRIPT = ROOT / "benchmarks" / "programs" / "restart" / "train.py"
RANKS = 2
KILLS = 2
STEPS_BETWEEN_KILLS = 25
IN_FLIGHT_SECONDS = 0.3
MSRUN_TIMEOUT = timedelta(minutes=10)


def measure(request: Request) -> Iterator[Result]:
    """Restart the script under both launchers."""
    our_log = request.scratch / "muster.log"
    their_log = request.scratch / "msrun.log"
    ours = time_muster(our_log)
    digests = {int(step): digest for _, step, digest in read_log(our_log)}
    theirs = time_msrun(their_log, max(digests))
    expected = {int(step): digest for _, step, digest in read_log(their_log)[: max(digests)]}
    yield Result("restart", ours, {"msrun": theirs}, find_divergence(digests, expected))


def read_log(log: Path) -> list[list[str]]:
    """Return the end time, number and weights digest of each step, across restarts."""
    return [line.split() for line in log.read_text().split("\n")[:-1]] if log.exists() else []


def wait_for_steps(log: Path, count: int) -> float:
    """Wait for `count` further steps, and return the end time of the last one."""
    total = len(read_log(log)) + count
    wait_until(lambda: len(read_log(log)) >= total, f"{total} steps in {log.name}", 0.1)
    return float(read_log(log)[total - 1][0])


def time_restart(log: Path, kill: Callable[[], float]) -> float:
    """Return the seconds from a kill to the next step, ignoring a step in flight."""
    wait_for_steps(log, STEPS_BETWEEN_KILLS)
    killed = kill()
    time.sleep(IN_FLIGHT_SECONDS)
    return wait_for_steps(log, 1) - killed


def time_muster(log: Path) -> list[float]:
    """Return Muster's restart times, in seconds."""
    with running(cpus=RANKS) as service:
        backoff = {"RANK_CRASH": {"initial": 0.2, "most": 0.2}}
        submitted = service.client.run(SCRIPT, str(log), ranks=RANKS, backoff=backoff, checkpoint={"every_seconds": 1})
        job = Job(service, submitted["id"])
        seconds = [time_restart(log, lambda: kill_rank(job.list_ranks()[-1])) for _ in range(KILLS)]
        service.client.cancel(job.id)
        service.client.wait(job.id, 60)
    return seconds


def time_msrun(log: Path, undisturbed_steps: int) -> list[float]:
    """Return msrun's restart times, in seconds."""
    is_over = Event()
    launcher = Thread(target=retry_msrun, args=[log, is_over], daemon=True)
    launcher.start()
    wait_for_steps(log, max(1, undisturbed_steps - STEPS_BETWEEN_KILLS))
    seconds = [time_restart(log, lambda: kill_worker(str(log))) for _ in range(KILLS)]
    is_over.set()
    kill_worker(str(log))
    launcher.join()
    return seconds


def retry_msrun(log: Path, is_over: Event) -> None:
    """Launch the script again whenever it loses a worker. The log's path marks its processes."""
    while not is_over.is_set():
        folder = Path(tempfile.mkdtemp(dir=log.parent))
        command = msrun_command(str(SCRIPT), RANKS, [str(log)], folder, MSRUN_TIMEOUT)
        wait_for_report(command, msrun_environment(None, str(log)), folder, MSRUN_TIMEOUT)


def kill_worker(mark: str) -> float:
    """Send SIGKILL to msrun's last rank, and return the Unix time."""
    workers = [each for each in marked(mark, name=RUN_MARK) if each.environ().get("MS_NODE_ID") == str(RANKS - 1)]
    min(workers, key=lambda worker: worker.create_time()).kill()
    return time.time()
