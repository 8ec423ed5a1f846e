"""Jobs whose steps are timed from outside, through their activity pages, and compared by their fingerprints."""

import os
import signal
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from threading import Event, Thread

from api.responses import Generation, Rank
from benchmarks.scoreboard.model import Result
from benchmarks.service import THIS_TREE, Json, Service
from service.settings import load_settings
from workers.common.wire.activity import read_page
from workers.host.process import folder_of

TIMEOUT_SECONDS = 300.0
NORMAL_STEPS = 4
"""The steps after a regroup whose median time counts as normal."""
MAX_FINGERPRINTS = 10_000

Services = Mapping[str, Service]
"""This tree's service, and then the release's, by name."""
StepTimes = dict[int, float]
"""By step, the Unix time at which a rank had applied it."""


def wait_until(is_done: Callable[[], object], subject: str, interval: float = 0.02) -> None:
    """Poll a condition at a fixed interval. Raises TimeoutError."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not is_done():
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {TIMEOUT_SECONDS:g} s for {subject}")
        time.sleep(interval)


@dataclass(frozen=True, slots=True)
class Job:
    """A submitted job. Its first rank is never disturbed, and is the one whose steps are timed."""

    service: Service
    id: str

    def list_ranks(self) -> list[Rank]:
        """Return the current ranks in order."""
        return self.service.client.rows(self.id, "ranks")

    def list_generations(self) -> list[Generation]:
        """Return the generations that have begun to train."""
        return [row for row in self.service.client.rows(self.id, "generations") if row["live_at"]]

    def wait_for_ranks(self, count: int, after: int = 0) -> int:
        """Wait until a generation above `after` trains on `count` ranks, and return its number."""

        def is_training() -> bool:
            status = self.service.client.job(self.id)
            if status["phase"] == "FAILED":
                raise RuntimeError(f"job {self.id} failed: {status['reason']}")
            is_ready = status["phase"] == "RUNNING" and status["generation"] > after and status["ranks"] == count
            return is_ready and [rank["generation"] for rank in self.list_ranks()] == [status["generation"]] * count

        wait_until(is_training, f"{count} ranks of job {self.id}", 0.2)  # frequent requests slow down starting ranks
        return self.service.client.job(self.id)["generation"]

    def find_page(self) -> Path:
        """Return the first rank's activity page."""
        return folder_of(load_settings(self.service.home).scratch, self.id, self.list_ranks()[0]["host"]) / "phase"

    def read_fingerprints(self, steps: int) -> dict[int, str]:
        """Wait until this many steps are committed, and return their gradient digests by step."""
        client = self.service.client
        wait_until(lambda: client.fingerprints(self.id, steps - 1, 1), f"step {steps} of job {self.id}", 0.2)
        pages = (client.fingerprints(self.id, after, MAX_FINGERPRINTS) for after in range(0, steps, MAX_FINGERPRINTS))
        return {row["step"]: row["gradients"] for page in pages for row in page if row["step"] <= steps}

    def count_redone_steps(self) -> int:
        """Return the number of committed steps that were computed again."""
        return self.service.client.job(self.id)["steps_redone"]


@contextmanager
def run_job(service: Service, code: Path, **spec: Json) -> Iterator[Job]:
    """Submit a job, by default without an end, and cancel it on exit."""
    job = service.submit(code, **{"steps": 1_000_000, "seed": 7} | spec)
    try:
        yield Job(service, job)
    finally:
        if service.client.job(job)["phase"] not in ("SUCCEEDED", "FAILED"):
            service.client.cancel(job)
            service.client.wait(job, TIMEOUT_SECONDS)


@contextmanager
def run_jobs(services: Services, code: Path, ranks: int, **spec: Json) -> Iterator[dict[str, Job]]:
    """Run the same job on each service, and yield the jobs once all their ranks train."""
    spec |= {"ranks": {"initial": ranks, "min": 1, "max": ranks}}
    with ExitStack() as stack:
        jobs = {name: stack.enter_context(run_job(service, code, **spec)) for name, service in services.items()}
        for job in jobs.values():
            job.wait_for_ranks(ranks)
        yield jobs


@contextmanager
def record_steps(page: Path, interval: float) -> Iterator[StepTimes]:
    """Poll an activity page in the background, and add each step that ends meanwhile to the yielded times."""
    times = StepTimes()
    is_over = Event()

    def poll(newest: int) -> None:
        while not is_over.wait(interval):
            if (step := read_page(page)[1]) > newest:
                times.update(dict.fromkeys(range(newest + 1, step + 1), time.time()))
                newest = step

    thread = Thread(target=poll, args=[read_page(page)[1]], daemon=True)
    thread.start()
    try:
        yield times
    finally:
        is_over.set()
        thread.join()


def wait_for_steps(times: StepTimes, count: int) -> None:
    """Wait until `count` further steps are recorded."""
    total = len(times) + count
    wait_until(lambda: len(times) >= total, f"{count} further steps")


def kill_rank(rank: Rank) -> float:
    """Send SIGKILL to a rank, and return the Unix time."""
    if not rank["pid"]:
        raise RuntimeError(f"rank {rank['rank']} has no process")
    killed = time.time()
    os.kill(rank["pid"], signal.SIGKILL)
    return killed


def get_first_step(generation: Generation) -> int:
    """Return the first step that a generation has computed."""
    return (generation["from_step"] or 0) + 1


def compute_normal_step(times: StepTimes, after: int) -> float:
    """Return the median seconds of the steps that follow a step."""
    return median(times[step + 1] - times[step] for step in range(after, after + NORMAL_STEPS))


def find_divergence(ours: Mapping[int, str], theirs: Mapping[int, str], redone: int = 0) -> str:
    """Return how a disturbed run has left a trace, given both runs' digests by step, or "" if it has left none."""
    for step in range(1, max(ours, default=1) + 1):
        if step not in ours or ours[step] != theirs.get(step):
            return f"the digest of step {step} is {ours.get(step)}, and that of the reference {theirs.get(step)}"
    return f"{redone} committed steps were redone" if redone else ""


def compare_jobs(jobs: Mapping[str, Job]) -> str:
    """Compare the gradients of two running jobs in every step so far. They were disturbed at different steps."""
    steps = read_page(jobs[THIS_TREE].find_page())[1]
    ours, theirs = (job.read_fingerprints(steps) for job in jobs.values())
    return find_divergence(ours, theirs, jobs[THIS_TREE].count_redone_steps())


def create_result(row: str, figures: Mapping[str, Sequence[float]], wrong: str, **details: float) -> Result:
    """Return a row's result, given the figures of this tree and of the release by name."""
    references = {name: each for name, each in figures.items() if name != THIS_TREE}
    return Result(row, figures[THIS_TREE], references, wrong, details)
