"""Cost of the copying mode, which accelerators use, compared with the in-place mode on the same CPUs.

SmolLM2-135M runs the throughput job of the `llm` benchmark in blocks mode, with the same global batch on two ranks.
Each rank has two micro-batches instead of one, so that both modes fit into 24 GB together. The MLP of the `step`
benchmark runs in graph mode with 1 and 16 micro-batches per rank. Traffic is the bytes that one rank copies per step in
both directions, divided by the size of its gradient buffer, where SmolLM2's tied embedding has one gradient per use. On
a CPU, the cores that compute also do the copying, and nothing overlaps.

A machine's speed drifts by more than the modes differ. Both jobs therefore exist at once and take turns of half a
second, during which the other is stopped. A step time is the mean wall time of a job's own turns, after a warmup.
"""

import os
import signal
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import pairwise
from math import prod
from pathlib import Path

from benchmarks.finetuning.throughput import BATCH, CORES, MICRO_BATCH
from benchmarks.finetuning.workload import PROGRAM, create_model_parser, prepare_workload
from benchmarks.pausing import signal_ranks
from benchmarks.report import Json, Report
from benchmarks.service import MLP, environment_of
from workers.common.wire.reports import RankReport
from workers.local import LocalRun
from workers.weights.pretrained.files import index_weights

MAX_SLOWDOWN = 1.1
MAX_TRAFFIC = 2.1
MODES = ("", "copied")
TURN_SECONDS = 0.5
MLP_GRADIENT_BYTES = 4 * sum((inputs + 1) * outputs for inputs, outputs in pairwise((256, 1512, 1512, 1512, 10)))


@dataclass(frozen=True, slots=True)
class Case:
    """A job to run in both modes."""

    name: str
    code: Path
    fields: Json
    gradient_bytes: int


class TimedRun(LocalRun):
    """A local run whose clock advances only during its turns."""

    def __init__(self, case: Case, mode: str, scratch: Path) -> None:
        environment = environment_of(case.code) | {"MUSTER_ROAD": mode}
        fields = {"program": "program:build", "environment": environment} | case.fields
        super().__init__(fields, case.code, CORES, scratch)
        self._steps = case.fields["steps"]
        self._clock = 0.0
        self._reported_at = dict[int, float]()

    @property
    def is_measured(self) -> bool:
        """Whether all steps are timed. A step is reported after the next one's backward pass, except for the last."""
        return self.ranks[0].report.step >= self._steps - 1

    def take_turn(self) -> None:
        """Let the ranks run for one turn, and record when they report a step."""
        began = time.perf_counter()
        signal_ranks(self, signal.SIGCONT)
        with self.changed:
            while (left := began + TURN_SECONDS - time.perf_counter()) > 0 and not self.is_measured:
                self.changed.wait(left)
                self._reported_at.setdefault(self.ranks[0].report.step, self._clock + time.perf_counter() - began)
        if any(rank.exit is not None or rank.report.failure is not None for rank in self.ranks):
            self.finish()  # raises the failure
            return
        signal_ranks(self, signal.SIGSTOP)
        self._clock += time.perf_counter() - began

    def compute_step_seconds(self) -> float:
        """Return the mean step time, without the first tenth of the steps, and at least without the first two."""
        first, *_, last = (step for step in self._reported_at if max(1, self._steps // 10) <= step < self._steps)
        return (self._reported_at[last] - self._reported_at[first]) / (last - first)

    def finish(self) -> RankReport:
        """Let the ranks run to the end, and return rank 0's report. Raises LocalFailed."""
        signal_ranks(self, signal.SIGCONT)
        self.wait_all(("finished",), 1)
        return self.ranks[0].report


def alternate_runs(runs: Sequence[TimedRun]) -> None:
    """Start the training of all runs, and let them take turns until each is measured."""
    for run in runs:
        run.wait_all(("ready",))
    for run in runs:
        signal_ranks(run, signal.SIGSTOP)
        run.send_plan(1)
    while unmeasured := [run for run in runs if not run.is_measured]:
        for run in unmeasured:
            run.take_turn()


def compare_modes(case: Case, report: Report) -> float:
    """Run a job in both modes, and return the ratio of their step times."""
    with tempfile.TemporaryDirectory(prefix="muster-transfer-") as scratch, ExitStack() as stack:
        runs = list[TimedRun]()
        for mode in MODES:
            runs.append(TimedRun(case, mode, Path(scratch, mode or "in-place")))
            stack.callback(runs[-1].end)
        alternate_runs(runs)
        ends = [run.finish() for run in runs]
    name = case.name
    (in_place, copied) = (run.compute_step_seconds() for run in runs)
    moved = ends[1].seconds["step_transferred"]
    hashes = {end.result.weights_sha256[:8] for end in ends if end.result}
    traffic = moved / case.gradient_bytes
    report.row(name, 1000 * in_place, 1000 * copied, copied / in_place, moved / 1e6, traffic)
    report.goal(f"{name}: same weights in both modes", ", ".join(sorted(hashes)), len(hashes) == 1)
    report.goal(f"{name}: traffic at most {MAX_TRAFFIC} × the gradient size", traffic, 0 < traffic <= MAX_TRAFFIC)
    return copied / in_place


def create_mlp_case(micro_batches: int, steps: int) -> Case:
    """Return the MLP job with this number of micro-batches per rank."""
    fields = {"shards": CORES * micro_batches, "shard_batch": 32, "seed": 7, "steps": steps}
    return Case(f"MLP, {micro_batches} × 32 samples per rank", MLP, fields, MLP_GRADIENT_BYTES)


def count_gradient_bytes(model: Path) -> int:
    """Return the size of a Llama model's gradient buffer. Without an output head of its own, the embedding is tied."""
    sizes = {name: 4 * prod(tensor.shape) for name, tensor in index_weights([model]).items()}
    return sum(sizes.values()) + (0 if "lm_head.weight" in sizes else sizes["model.embed_tokens.weight"])


def main() -> int:
    """Run both models."""
    options = create_model_parser(__doc__).parse_args()
    os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[:CORES])
    columns = ("model", "in-place step, ms", "copying step, ms", "ratio", "traffic, MB", "× gradient size")
    report = Report("transfer", columns)
    scale = 3 if options.full else 1
    with prepare_workload(options) as workload:
        name = workload.source.rpartition("/")[2]
        fields = workload.build_spec(BATCH, MICRO_BATCH // 2) | {"steps": 2 + 3 * scale}
        ratio = compare_modes(Case(name, PROGRAM, fields, count_gradient_bytes(workload.model)), report)
    report.goal(f"{name}: step time at most {MAX_SLOWDOWN} × the in-place mode's", ratio, ratio <= MAX_SLOWDOWN)
    for micro_batches, steps in ((1, 200), (16, 20)):
        compare_modes(create_mlp_case(micro_batches, scale * steps), report)
    return report.end(options.check)


if __name__ == "__main__":
    sys.exit(main())
