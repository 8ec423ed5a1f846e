"""A model's row in the NPU benchmark: its counts and estimates, extrapolated to all layers."""

from collections.abc import Callable
from dataclasses import asdict, dataclass
from statistics import mean

from benchmarks.emulated.estimate import PEAK_FLOPS, estimate_seconds, list_assumptions
from benchmarks.emulated.host import Workload, measure_host
from benchmarks.emulated.models import Model
from benchmarks.emulated.training import Run, train
from benchmarks.report import Report, format_cell
from workers.common.spec.model import JobFields

COLUMNS = (
    *("model", "tokens", "kernels per layer", "kernels per micro-batch", "synchronizations per micro-batch"),
    *("synchronizations per step", "compiled kinds", "bf16 FLOPs, %", "host time per launch, µs"),
    *("estimated step, s", "estimated MFU, %"),
)


@dataclass(frozen=True)
class Measurement:
    """Runs of a model at two depths, or one with all its layers."""

    model: Model
    length: int | range
    runs: dict[int, Run]

    @property
    def spec(self) -> JobFields:
        """The spec of the deepest run."""
        return self.runs[max(self.runs)].spec

    @property
    def sample_tokens(self) -> int:
        """The mean tokens of a sample, without padding."""
        return self.length if isinstance(self.length, int) else round(mean(self.length))

    def count_per_layer(self, count: Callable[[Run], float]) -> float:
        """Return the increase of a figure with each layer."""
        (shallow, first), (deep, second) = self.runs.items()
        return (count(second) - count(first)) / (deep - shallow)

    def extrapolate(self, count: Callable[[Run], float]) -> float:
        """Return a figure for all layers."""
        depth = max(self.runs)
        missing = self.model.layers - depth
        return count(self.runs[depth]) + (missing * self.count_per_layer(count) if missing else 0)

    def compute_mfu(self, seconds: float) -> float:
        """Return the model FLOPs utilization of a step, in percent. Frozen weights need no gradient."""
        run = self.runs[max(self.runs)]
        tokens = self.sample_tokens * run.spec.shards * run.spec.shard_batch
        flops = (4 if run.spec.params["lora"] else 6) * self.model.active_parameters * tokens
        return 100 * flops / (PEAK_FLOPS * len(run.traces) * seconds)


@dataclass(frozen=True)
class Counts:
    """The figures of a measurement that have goals."""

    kernels_per_layer: float | None
    synchronizations: float
    compiled: list[str]
    bf16_percent: float
    lowest_mfu: float


def count_kernels(run: Run) -> int:
    """Return the launches of a micro-batch."""
    return run.micro_batch.kernels.total()


def measure(model: Model, length: int | range, ranks: int = 1, **settings: object) -> Measurement:
    """Train the model at its two depths."""
    runs = {depth: train(model.change(num_hidden_layers=depth), length, ranks, **settings) for depth in model.depths}
    return Measurement(model, length, runs)


def report_counts(report: Report, name: str, measured: Measurement) -> Counts:
    """Add a measurement's row."""
    extrapolate = measured.extrapolate
    per_layer = measured.count_per_layer(count_kernels) if len(measured.runs) > 1 else None
    synchronizations = extrapolate(lambda run: run.micro_batch.synchronizations)
    compiled = sorted({kernel for run in measured.runs.values() for kernel in run.steps[0].compiled_kernels})
    bf16 = (
        100
        * extrapolate(lambda run: run.steps[0].flops["bfloat16"])
        / extrapolate(lambda run: run.steps[0].flops.total())
    )
    workload = Workload.of(measured.spec)
    host = measure_host(workload)
    report.figures[f"host time, {workload.name}"] = asdict(host)
    optimistic, pessimistic = list_assumptions(host.launch_seconds)
    fastest = extrapolate(lambda run: estimate_seconds(run.steps, optimistic))
    slowest = extrapolate(lambda run: estimate_seconds(run.steps, pessimistic))
    report.row(
        name,
        measured.sample_tokens * measured.spec.shard_batch,
        "" if per_layer is None else per_layer,
        round(extrapolate(count_kernels)),
        round(synchronizations),
        round(extrapolate(lambda run: run.steps[0].synchronizations)),
        ", ".join(compiled) or "none",
        bf16,
        round(1e6 * host.launch_seconds),
        f"{format_cell(fastest)}–{format_cell(slowest)}",
        f"{measured.compute_mfu(slowest):.0f}–{measured.compute_mfu(fastest):.0f}",
    )
    return Counts(per_layer, synchronizations, compiled, bf16, measured.compute_mfu(slowest))
