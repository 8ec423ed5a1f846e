"""Startup, step time and step overhead, compared with the last two releases in the same run.

Each release has its own service, and runs the same job with one micro-batch per rank: the MLP of the `step` benchmark,
or `examples/topics_gpt`. The three jobs start one after another, and then take turns of eight steps while the others
wait, so that a drift in machine speed affects all alike. All releases must end with the same weights.

The program logs the time of each micro-batch, so startup and step times do not depend on what a release reports.
Startup lasts from the submission to the second step's backward pass; the first row's job is its service's first. A step
includes everything between two micro-batches. Overhead is the rank's own report, which all releases define as the
`step` benchmark does. It shrinks if work moves into the all-reduce, so read it together with the step time.

A ratio is the median of this tree's time divided by the release's, over the turns or, for startup, over the jobs.
Goals allow 5 % for noise in step times, and 10 % in startup and overhead.
"""

import shutil
import socket
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.repeats import alternate
from benchmarks.report import Report, median, options
from benchmarks.service import GPT, MLP, THIS_TREE, Json, Service, running_releases
from service.settings import ROOT
from tests.migrations.releases import LATEST, RELEASE_0_4

RELEASES = {"0.5.0": LATEST, "0.4.0": RELEASE_0_4}
TIMED = ROOT / "benchmarks" / "programs" / "timed" / "timed.py"
TURN_STEPS = 8
FULL_FACTOR = 5
"""The factor by which `--full` multiplies the rounds."""
STEP_NOISE = 0.05
NOISE = 0.1
TIMEOUT_SECONDS = 300
GPT_PARAMS = {"learning_rate": 0.005, "warmup": 40, "dropout": 0.02, "clip": 1.0, "parts": 2}


@dataclass(frozen=True, slots=True)
class Case:
    """A job that every release runs."""

    code: Path
    execution: str
    ranks: int
    micro_batch_size: int
    rounds: int
    """An even number, so that each release is first as often as last."""
    params: Json = field(default_factory=dict)


CASES = {
    "MLP, graph, 1 rank": Case(MLP, "graph", 1, 32, 12),
    "MLP, graph, 2 ranks": Case(MLP, "graph", 2, 32, 12),
    "GPT, blocks, 2 ranks": Case(GPT, "blocks", 2, 1, 8, GPT_PARAMS),
    "GPT, eager, 2 ranks": Case(GPT, "eager", 2, 1, 8, GPT_PARAMS),
}
OVERHEAD_CASE = "MLP, graph, 2 ranks"


@dataclass(frozen=True, slots=True)
class Timing:
    """One release's result of a case. Times are in seconds."""

    startup: float
    turns: list[float]
    """The median step time of each turn."""
    overhead: float
    weights_sha256: str


@dataclass(frozen=True, slots=True)
class GatedJob:
    """A job whose ranks wait for their next turn."""

    service: Service
    id: str
    submitted_at: float
    clocks: Path
    ranks: Sequence[socket.socket]

    def wait_at_gate(self) -> None:
        """Wait until all ranks have ended their turn."""
        if not all(rank.recv(1) for rank in self.ranks):
            raise RuntimeError(f"a rank exited during its turn: {self.service.client.job(self.id)['reason']}")

    def run_turn(self) -> None:
        """Run TURN_STEPS steps."""
        for rank in self.ranks:
            rank.send(b".")
        self.wait_at_gate()

    def open_gate(self) -> None:
        """Let the job run to its end."""
        for rank in self.ranks:
            rank.close()


def count_steps(rounds: int) -> int:
    """Return the length of a job: a turn that warms up, and one for each round."""
    return TURN_STEPS * (1 + rounds)


def submit_case(service: Service, case: Case, clocks: Path, rounds: int) -> tuple[str, float]:
    """Submit a case's program inside the one that times it. Return the job's id and the time of the submission."""
    code = shutil.copytree(case.code, clocks / "code", ignore=shutil.ignore_patterns("job.yaml", "__pycache__"))
    shutil.copy(TIMED, code)
    spec = {
        "program": "timed:build",
        "params": case.params | {"clocks": str(clocks), "turn": TURN_STEPS},
        "execution": case.execution,
        "ranks": dict.fromkeys(("initial", "min", "max"), case.ranks),
        "shards": case.ranks,
        "shard_batch": case.micro_batch_size,
        "steps": count_steps(rounds),
        "seed": 7,
        "limits": {"step": 3600},  # waiting for a turn is no hang
    }
    submitted_at = time.monotonic()
    return service.submit(code, **spec), submitted_at


@contextmanager
def starting(service: Service, case: Case, rounds: int) -> Iterator[GatedJob]:
    """Start a job, and run it up to its first timed turn."""
    with TemporaryDirectory(prefix="muster-clocks-") as folder, ExitStack() as sockets:
        gate = sockets.enter_context(socket.socket(socket.AF_UNIX))
        gate.bind(f"{folder}/gate")
        gate.listen()
        gate.settimeout(TIMEOUT_SECONDS)
        job_id, submitted_at = submit_case(service, case, Path(folder), rounds)
        try:
            ranks = [sockets.enter_context(gate.accept()[0]) for _ in range(case.ranks)]
        except TimeoutError:
            raise RuntimeError(f"the job did not start: {service.client.job(job_id)['reason']}") from None
        for rank in ranks:
            rank.settimeout(TIMEOUT_SECONDS)
        job = GatedJob(service, job_id, submitted_at, Path(folder), ranks)
        job.wait_at_gate()
        yield job


def list_turn_times(times: Sequence[float], rounds: int) -> list[float]:
    """Return each turn's median step time, given the time of each micro-batch. A turn begins when the gate opens."""
    begins = range(TURN_STEPS - 1, TURN_STEPS * rounds, TURN_STEPS)
    turns = (times[begin : begin + TURN_STEPS] for begin in begins)
    return [median([later - earlier for earlier, later in pairwise(turn)]) for turn in turns]


def read_timing(job: GatedJob, rounds: int) -> Timing:
    """Wait for a job's end, and return its times."""
    overhead = job.service.finish(job.id)["seconds"]["step_over"]
    times = [float(line) for line in min(job.clocks.glob("*.log")).read_text().split()]
    steps = times[-count_steps(rounds) :]  # the startup probe also runs micro-batches
    assert steps[1] < times[TURN_STEPS - 1], "the startup must end before the first wait at the gate"
    weights_sha256 = job.service.client.job(job.id)["result"]["weights_sha256"]
    return Timing(steps[1] - job.submitted_at, list_turn_times(times, rounds), overhead, weights_sha256)


def measure_case(services: Mapping[str, Service], case: Case, rounds: int) -> dict[str, Timing]:
    """Run a case on all services, of which only one works at a time."""
    with ExitStack() as stack:
        jobs = {name: stack.enter_context(starting(service, case, rounds)) for name, service in services.items()}
        alternate({name: job.run_turn for name, job in jobs.items()}, rounds)
        for job in jobs.values():
            job.open_gate()
        return {name: read_timing(job, rounds) for name, job in jobs.items()}


def judge_ratio(report: Report, subject: str, ours: Sequence[float], theirs: Sequence[float], noise: float) -> None:
    """Record the goal that paired times are no longer in this tree."""
    ratio = median([our / their for our, their in zip(ours, theirs, strict=True)])
    report.goal(f"{subject}, ratio at most {1 + noise:g}", ratio, ratio <= 1 + noise)


def judge_release(report: Report, release: str, timings: Mapping[str, Mapping[str, Timing]]) -> None:
    """Record the goals against one release. `timings` is by case and then by release."""
    pairs = {name: (found[THIS_TREE], found[release]) for name, found in timings.items()}
    differing = [name for name, (ours, theirs) in pairs.items() if ours.weights_sha256 != theirs.weights_sha256]
    report.goal(f"{release}: same weights", f"differ: {'; '.join(differing)}" if differing else "equal", not differing)
    our_startups, their_startups = zip(
        *((ours.startup, theirs.startup) for ours, theirs in pairs.values()), strict=True
    )
    judge_ratio(report, f"{release}: startup", our_startups, their_startups, NOISE)
    for name, (ours, theirs) in pairs.items():
        judge_ratio(report, f"{release}: step of {name}", ours.turns, theirs.turns, STEP_NOISE)
    ours, theirs = pairs[OVERHEAD_CASE]
    judge_ratio(report, f"{release}: overhead of {OVERHEAD_CASE}", [ours.overhead], [theirs.overhead], NOISE)


def main() -> int:
    """Compare this tree with each release."""
    chosen = options(__doc__)
    report = Report("releases", ("job", "release", "startup, s", "step, ms", "overhead, ms", "weights"))
    timings = {}
    with running_releases(RELEASES) as services:
        for number, (name, case) in enumerate(CASES.items()):
            rounds = case.rounds * (FULL_FACTOR if chosen.full else 1)
            order = reversed(services) if number % 2 else iter(services)
            timings[name] = measure_case({release: services[release] for release in order}, case, rounds)
            for release in services:
                found = timings[name][release]
                step = median(found.turns)
                report.row(name, release, found.startup, 1000 * step, 1000 * found.overhead, found.weights_sha256[:8])
    for release in RELEASES:
        judge_release(report, release, timings)
    return report.end(chosen.check)


if __name__ == "__main__":
    sys.exit(main())
