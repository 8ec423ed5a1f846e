"""The host's CPU time for a launch of the recipe, measured on narrow layers, and compared with a bare operator's."""

import json
import tempfile
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from statistics import median

from benchmarks.emulated.estimate import count_host_launches
from benchmarks.emulated.models import QWEN3
from benchmarks.emulated.training import MICRO_BATCHES, Run, train
from benchmarks.recipe_jobs import LORA_RANK
from benchmarks.report import Json
from tests.cann.traces import Trace
from workers.common.spec.model import JobFields

NARROW = QWEN3.change(
    hidden_size=256, intermediate_size=256, num_attention_heads=2, num_key_value_heads=2, vocab_size=1024
)
"""The host's work does not depend on the sizes, as long as the executor treats no matrix as a small parameter."""
LENGTH = 16
TIMED_STEPS = range(1, 4)
"""From 0. The first step fills MindSpore's caches."""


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
        """Its description in a table."""
        parts = "full" if self.is_full else "LoRA", "recomputation" if self.recomputes else ""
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
    settings: Json = {"params": {"lora": 0 if workload.is_full else LORA_RANK}}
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
        events = [event for each in own for event in run.traces[0].between(each.began, each.ended).events]  # type: ignore[no-untyped-call]
        seconds[kind] = sum(each.seconds for each in own)
        per_launch[kind] = seconds[kind] / count_host_launches(Trace(events))
    job, bare = per_launch.values()
    return job, bare, job / bare, seconds["job"] / MICRO_BATCHES / NARROW.layers
