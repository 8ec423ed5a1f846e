"""The host's CPU time for a launch of the recipe, measured on narrow layers, and compared with a bare operator's."""

import json
import tempfile
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from statistics import median

from benchmarks.emulated.estimate import count_host_launches
from benchmarks.emulated.models import QWEN3
from benchmarks.emulated.training import LORA_RANK, MICRO_BATCHES, Run, train
from benchmarks.report import Report
from service.planning.assumptions import LAYER_LAUNCH_SECONDS, TENSOR_LAUNCH_FACTOR
from tests.cann.traces import Trace
from workers.common.spec.model import JobFields

NARROW = QWEN3.change(
    hidden_size=256, intermediate_size=256, num_attention_heads=2, num_key_value_heads=2, vocab_size=1024
)
"""The host's work does not depend on the sizes, as long as the executor treats no matrix as a small parameter."""
LENGTH = 16
TIMED_STEPS = range(1, 4)
"""From 0. The first step fills MindSpore's caches."""
MAX_RATIO = 1.5
MAX_PLANNER_FACTOR = 2
"""Hosts differ in speed by about this much."""


@dataclass(frozen=True)
class Workload:
    """What the host's time for a launch depends on."""

    is_full: bool = False
    recomputes: bool = False
    sharding: str = ""
    """The field of the layout that is 2, if any."""

    @classmethod
    def of(cls, spec: JobFields) -> "Workload":
        """Return the workload that is most like a job."""
        sharding = next((name for name in ("tensor", "weights") if getattr(spec.layout, name) > 1), "")
        return cls(not spec.params["lora"], spec.recompute == "all", sharding)

    @property
    def name(self) -> str:
        """Its description in goals and figures."""
        parts = "full" if self.is_full else "LoRA", self.recomputes and "recomputation"
        return ", ".join(filter(None, [*parts, self.sharding and f"{self.sharding} 2"]))


@dataclass(frozen=True)
class HostTime:
    """The medians of a job's steps. Times are CPU seconds outside the emulator."""

    launch_seconds: float
    bare_seconds: float
    """For a launch of the bare operator or of its gradient."""
    ratio: float
    layer_seconds: float
    """For one micro-batch, with a layer's share of all other work."""


@dataclass(frozen=True)
class Interval:
    """A line that `HostProbe` has written."""

    kind: str
    step: int
    began: float
    ended: float
    seconds: float


@cache
def measure_host(workload: Workload) -> HostTime:
    """Train the narrow model with all its layers, and time the first rank."""
    settings = {"params": {"lora": 0 if workload.is_full else LORA_RANK}}
    settings |= {"recompute": "all"} if workload.recomputes else {}
    settings |= {"layout": {workload.sharding: 2}} if workload.sharding else {}
    with tempfile.TemporaryDirectory(prefix="muster-host-") as folder:
        ranks = 2 if workload.sharding else 1
        run = train(NARROW, LENGTH, ranks, last_step=TIMED_STEPS.stop + 1, timings=folder, **settings)
        intervals = [Interval(*json.loads(line)) for line in Path(folder, "0").read_text("utf-8").splitlines()]
    steps = [_time_step(run, [each for each in intervals if each.step == step]) for step in TIMED_STEPS]
    return HostTime(*map(median, zip(*steps, strict=True)))


def _time_step(run: Run, intervals: list[Interval]) -> tuple[float, float, float, float]:
    """Return the fields of HostTime for one step."""
    seconds = {}
    per_launch = {}
    for kind in "job", "bare":
        own = [each for each in intervals if each.kind == kind]
        if len(own) != MICRO_BATCHES:
            raise RuntimeError(f"a step has {len(own)} intervals of the kind {kind}")
        events = [event for each in own for event in run.traces[0].between(each.began, each.ended).events]
        seconds[kind] = sum(each.seconds for each in own)
        per_launch[kind] = seconds[kind] / count_host_launches(Trace(events))
    job, bare = per_launch.values()
    return job, bare, job / bare, seconds["job"] / MICRO_BATCHES / NARROW.layers


def report_host(report: Report) -> None:
    """Judge the workloads of one rank, and the planner's launch times. Also time the other sections' workloads."""
    for workload in (Workload(is_full, recomputes) for is_full in (False, True) for recomputes in (False, True)):
        found = measure_host(workload)
        times = f"{1e6 * found.launch_seconds:.0f} and {1e6 * found.bare_seconds:.0f} µs"
        report.goal(
            f"{workload.name}: host CPU time per launch at most {MAX_RATIO} × a bare operator's",
            f"{found.ratio:.2f}; {times}, and {1e3 * found.layer_seconds:.1f} ms per layer",
            found.ratio <= MAX_RATIO,
        )
    measure_host(Workload(is_full=True, sharding="weights"))
    layer_seconds = measure_host(Workload(is_full=True, recomputes=True)).layer_seconds
    tensor_factor = measure_host(Workload(sharding="tensor")).layer_seconds / measure_host(Workload()).layer_seconds
    _report_assumption(report, "host time per layer, in ms,", 1e3 * LAYER_LAUNCH_SECONDS, 1e3 * layer_seconds)
    _report_assumption(report, "factor for tensor parallelism", TENSOR_LAUNCH_FACTOR, tensor_factor)


def _report_assumption(report: Report, name: str, assumed: float, measured: float) -> None:
    text = f"the planner's {name} within a factor of {MAX_PLANNER_FACTOR} of the measured one"
    is_met = 1 / MAX_PLANNER_FACTOR <= assumed / measured <= MAX_PLANNER_FACTOR
    report.goal(text, f"{assumed:.3g} and {measured:.3g}", is_met)
