"""Step time and loss with fp32, bf16 and 1-bit gradients over a 100 Mbit/s link.

Four ranks train `examples/topics_gpt` with one micro-batch each. They run in two network namespaces, and share the
machine's cores. The loss does not depend on the link, so the link is limited only at the start. There the formats take
six turns each, during which the others are stopped, so that a drift in the machine's speed affects all alike. The step
time is the mean of the 30 timed steps. Bytes are the interfaces' counters, including TCP/IP headers.

All formats use the learning rate that gives fp32 its lowest held-out loss, out of four.

With half a core per rank, computation dominates the 1-bit step, so the speedup depends on the machine's speed.

`--digits` also compares bf16 with fp32 on `examples/digits`, averaged over 12 seeds. The study needs root.
"""

import argparse
import ctypes
import json
import os
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import fmean
from typing import Any
from unittest.mock import patch

import msgspec

from benchmarks.studies.output import print_header, print_row
from service.settings import ROOT
from tests.support.fork_servers import SERVERS
from tests.support.network import ip, slow_down, space_of, switched
from workers.common.jobfolder.jobfile import read_spec
from workers.common.local_spec import work_of
from workers.common.wire.forks import Kind
from workers.common.wire.protocol import Layout, Work
from workers.host.process import RankProcess
from workers.local import LocalRank, LocalRun, run_local

EXAMPLES = ROOT / "examples"
GPT = EXAMPLES / "topics_gpt"
FORMATS = ("fp32", "bf16", "1bit")
NODES = ("a", "b")
RANKS = 4
MEGABITS = 100
RATE_FACTORS = (0.25, 0.5, 1, 2)
"""The learning rates that are tried, relative to the example's."""
TURNS = 6
TURN_STEPS = 5
LIMITED_STEPS = 2 + TURNS * (TURN_STEPS + 3)
"""A bound on the steps of all turns, each with up to three untimed ones."""


@dataclass(frozen=True, slots=True)
class Measurement:
    """The results of one gradient format."""

    step_bytes: float
    step_seconds: float
    loss: float
    """The held-out loss after the last step."""


@contextmanager
def enter_namespace(space: str) -> Iterator[None]:
    """Move this thread, and the processes that it starts, to a network namespace."""

    def enter(descriptor: int) -> None:
        if ctypes.CDLL(None, use_errno=True).setns(descriptor, 0):
            raise OSError(ctypes.get_errno(), "setns failed")

    with Path("/proc/self/ns/net").open("rb") as own, Path("/run/netns", space).open("rb") as other:
        enter(other.fileno())
        try:
            yield
        finally:
            enter(own.fileno())


class TwoNodeRun(LocalRun):
    """A local run with half of its ranks in each namespace."""

    def __init__(self, fields: dict[str, Any], folder: Path, scratch: Path, addresses: Mapping[str, str]) -> None:
        self._addresses = addresses
        kind = Kind("tests.support.namespaced_rank", SERVERS.kind.loads)
        super().__init__(fields, folder, RANKS, scratch, replace(SERVERS, kind=kind))

    def _start(self, host: int, layout: Layout, mesh_position: int) -> RankProcess:
        node = NODES[host * len(NODES) // RANKS]

        def listen_on_node(*arguments: Any) -> Work:
            return msgspec.structs.replace(work_of(*arguments), listen=self._addresses[node])

        with enter_namespace(space_of(node)), patch("workers.local.work_of", listen_on_node):
            return super()._start(host, layout, mesh_position)


def count_sent_bytes() -> int:
    """Return the bytes that both nodes have sent."""
    commands = (["ip", "-n", space_of(node), "-json", "-stats", "link", "show", "eth0"] for node in NODES)
    links = (json.loads(subprocess.check_output(command))[0] for command in commands)
    return sum(link["stats64"]["tx"]["bytes"] for link in links)


@contextmanager
def limit_link() -> Iterator[None]:
    """Limit the bandwidth in each direction."""
    for node in NODES:
        slow_down(space_of(node), "eth0", MEGABITS)
    yield
    for node in NODES:
        ip("netns", "exec", space_of(node), "tc", "qdisc", "del", "dev", "eth0", "root")


def wait_for_step(run: LocalRun, step: int) -> tuple[int, float]:
    """Return the first committed step that is reported at or after `step`, and its time."""
    with run.changed:
        run.changed.wait_for(lambda: run.ranks[0].report.step >= step or any(map(has_stopped, run.ranks)))
        if stopped := next(filter(has_stopped, run.ranks), None):
            raise ConnectionError(f"a rank stopped before step {step}: {stopped.report.failure or stopped.exit}")
        return run.ranks[0].report.step, time.perf_counter()


def has_stopped(rank: LocalRank) -> bool:
    """Return whether a rank has failed or lost its peers."""
    return rank.exit is not None or rank.report.failure is not None or rank.report.state == "parked"


def build_spec(steps: int, rate: float, gradients: str = "fp32") -> dict[str, Any]:
    """Return the spec of the GPT, which is evaluated only at its end."""
    fields = read_spec(GPT)[0] | {"steps": steps, "evaluate_every": steps, "compress": {"gradients": gradients}}
    return fields | {"params": fields["params"] | {"learning_rate": rate}}


def train_locally(fields: dict[str, Any], folder: Path, ranks: int) -> float:
    """Return a program's final held-out loss, which does not depend on the rank count."""
    with tempfile.TemporaryDirectory(prefix="muster-compress-") as scratch:
        return run_local(fields, folder, ranks, Path(scratch), servers=SERVERS).result.evaluation["eval_loss"]


def sweep_rates(steps: int) -> dict[float, float]:
    """Return the held-out loss of fp32 by learning rate."""
    rates = [factor * read_spec(GPT)[0]["params"]["learning_rate"] for factor in RATE_FACTORS]
    return {rate: train_locally(build_spec(steps, rate), GPT, 2) for rate in rates}


def signal_ranks(run: LocalRun, number: signal.Signals) -> None:
    """Send a signal to all running ranks."""
    for rank in run.ranks:
        if rank.exit is None:
            os.kill(rank.process.pid, number)


def take_turn(run: LocalRun) -> tuple[int, float]:
    """Let a stopped run take a few steps, and return the number and total duration of those that are timed."""
    interrupted = run.ranks[0].report.step + 1
    signal_ranks(run, signal.SIGCONT)
    # The link kept transmitting the interrupted step's data while the ranks were stopped.
    first, began = wait_for_step(run, interrupted + 1)
    last, ended = wait_for_step(run, first + TURN_STEPS)
    signal_ranks(run, signal.SIGSTOP)
    return last - first, ended - began


def time_steps(runs: Sequence[LocalRun]) -> list[float]:
    """Start the training, and return each run's mean step time over the limited link. The runs are left stopped."""
    for run in runs:
        run.wait_all(("ready",))
    for run in runs:
        run.send_plan(1)
        wait_for_step(run, 1)
        signal_ranks(run, signal.SIGSTOP)
    with limit_link():
        rounds = [[take_turn(run) for run in runs] for _ in range(TURNS)]
    return [
        sum(seconds for _, seconds in turns) / sum(steps for steps, _ in turns) for turns in zip(*rounds, strict=True)
    ]


def finish_run(run: LocalRun, step_seconds: float) -> Measurement:
    """Train a stopped run to its end, and count its bytes."""
    first = run.ranks[0].report.step
    sent = count_sent_bytes()
    signal_ranks(run, signal.SIGCONT)
    if run.wait_all(("finished", "parked"), 1) != "finished":
        raise ConnectionError("the ranks lost their connections")
    step_bytes = (count_sent_bytes() - sent) / (run.ranks[0].report.step - first)
    result = run.ranks[0].report.result
    assert result is not None, "a finished rank has a result"
    return Measurement(step_bytes, step_seconds, result.evaluation["eval_loss"])


def measure_formats(steps: int, rate: float) -> dict[str, Measurement]:
    """Train the GPT with each format."""
    with (
        switched(NODES) as addresses,
        tempfile.TemporaryDirectory(prefix="muster-compress-") as scratch,
        ExitStack() as stack,
    ):
        runs = list[LocalRun]()
        for name in FORMATS:
            runs.append(TwoNodeRun(build_spec(steps, rate, name), GPT, Path(scratch, name), addresses))
            stack.callback(runs[-1].end)
        return dict(zip(FORMATS, map(finish_run, runs, time_steps(runs)), strict=True))


def train_digits(seed: int, gradients: str) -> float:
    """Return the final held-out loss of `examples/digits`."""
    fields = read_spec(EXAMPLES / "digits")[0] | {"seed": seed, "compress": {"gradients": gradients}}
    return train_locally(fields, EXAMPLES / "digits", 1)


def main() -> None:
    """Measure each format."""
    parser = argparse.ArgumentParser(description=__doc__)
    steps = read_spec(GPT)[0]["steps"]
    parser.add_argument("--steps", type=int, default=steps, help="training steps (default: the example's)")
    parser.add_argument("--digits", action="store_true", help="also compare bf16 with fp32 on examples/digits")
    chosen = parser.parse_args()
    if chosen.steps < 2 * LIMITED_STEPS:
        parser.error(f"--steps is {chosen.steps}; use at least {2 * LIMITED_STEPS}")
    losses = sweep_rates(chosen.steps)
    print_header("Learning rate", "Held-out loss with fp32")
    for rate, loss in losses.items():
        print_row(rate, f"{loss:.3f}")
    print_header("Gradients", "kB per step", "Step, ms", "Held-out loss")
    for name, found in measure_formats(chosen.steps, min(losses, key=losses.__getitem__)).items():
        print_row(name, found.step_bytes / 1e3, 1e3 * found.step_seconds, f"{found.loss:.3f}")
    if chosen.digits:
        print_header("Gradients", "Mean held-out loss on digits")
        for name in ("fp32", "bf16"):
            print_row(name, fmean(train_digits(seed, name) for seed in range(12)))


if __name__ == "__main__":
    main()
