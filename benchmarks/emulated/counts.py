"""A model's counts and estimated MFU on the emulator, extrapolated to all its layers."""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np

from benchmarks.emulated.estimate import PEAK_FLOPS, Assumptions, estimate_seconds, list_assumptions
from benchmarks.emulated.host import Workload, measure_host
from benchmarks.emulated.models import Model
from benchmarks.emulated.training import Run, train
from benchmarks.recipe_jobs import LORA_RANK, preview_job, write_records
from workers.common.local_spec import validate
from workers.common.spec.model import JobFields
from workers.recipes.finetune.objectives import select_objective
from workers.recipes.finetune.parsing import read_params
from workers.text.dataset import TextOptions, preview

CHAT_LENGTHS = range(64, 193)


@dataclass(frozen=True)
class Measurement:
    """Runs of a model at two depths, or one with all its layers."""

    model: Model
    sample_tokens: float
    """The mean tokens of a sample, without padding."""
    runs: dict[int, Run]

    @property
    def deepest(self) -> Run:
        """The run with the most layers."""
        return self.runs[max(self.runs)]

    @property
    def step_tokens(self) -> float:
        """The mean tokens of a step."""
        return self.sample_tokens * self.deepest.spec.micro_batch_count * self.deepest.spec.shard_batch

    def count_per_layer(self, count: Callable[[Run], float]) -> float:
        """Return the increase of a figure with each layer."""
        (shallow, first), (deep, second) = self.runs.items()
        return (count(second) - count(first)) / (deep - shallow)

    def extrapolate(self, count: Callable[[Run], float]) -> float:
        """Return a figure for all layers."""
        depth = max(self.runs)
        missing = self.model.layers - depth
        return count(self.runs[depth]) + (missing * self.count_per_layer(count) if missing else 0)

    def estimate_mfu(self) -> tuple[float, float]:
        """Return the pessimistic and the optimistic model FLOPs utilization, in percent."""
        optimistic, pessimistic = list_assumptions(measure_host(Workload.of(self.deepest.spec)).launch_seconds)
        return self._compute_mfu(pessimistic), self._compute_mfu(optimistic)

    def _compute_mfu(self, assumed: Assumptions) -> float:
        seconds = self.extrapolate(lambda run: estimate_seconds(run.steps, assumed))
        per_weight = 4 if self.deepest.spec.params["lora"] else 6  # frozen weights need no gradient
        flops = per_weight * self.model.active_parameters * self.step_tokens
        return 100 * flops / (PEAK_FLOPS * len(self.deepest.traces) * seconds)


def count_kernels(run: Run) -> int:
    """Return the launches of a micro-batch."""
    return int(run.micro_batch.kernels.total())


def measure(model: Model, length: int, ranks: int = 1, **settings: Any) -> Measurement:
    """Train the model at its two depths."""
    runs = {depth: train(model.change(num_hidden_layers=depth), length, ranks, **settings) for depth in model.depths}
    return Measurement(model, length, runs)


def write_chats(folder: Path, model: Model, count: int) -> Path:
    """Write records of random tokens, whose lengths are spread evenly over CHAT_LENGTHS. Return their file."""
    rng = np.random.default_rng(0)
    lengths = rng.permutation(np.linspace(min(CHAT_LENGTHS), max(CHAT_LENGTHS), count).round().astype(int))
    records = [{"input_ids": rng.integers(0, model.config["vocab_size"], length).tolist()} for length in lengths]
    return write_records(folder / "chats.jsonl", records)


def measure_defaults(model: Model, data: Path, *options: str) -> Measurement:
    """Train adapters at two depths, with the batches that `muster finetune` chooses for the whole model on one NPU."""
    with TemporaryDirectory(prefix="muster-npu-") as scratch:
        params = {"model": str(model.write(Path(scratch, "model"))), "data": str(data), "lora": LORA_RANK}
        job = preview_job(params, "--device=npu", *options)
    spec = validate(job["spec"])
    chosen: dict[str, Any] = {"shards": spec.micro_batch_count, "shard_batch": spec.shard_batch}
    chosen["recompute"] = spec.recompute
    chosen["params"] = {name: value for name, value in spec.params.items() if name != "model"}
    chosen["params"]["validation"] = read_params(spec.params).validation  # the packs depend on the training records
    runs = {depth: train(model.change(num_hidden_layers=depth), data, **chosen) for depth in model.depths}
    return Measurement(model, count_sample_tokens(model, data, spec), runs)


def count_sample_tokens(model: Model, data: Path, spec: JobFields) -> float:
    """Return the mean tokens of a job's samples. Packs grow with the data, of which a dry run reads only the start."""
    objective = select_objective(read_params(spec.params))
    options = objective.select_text_options(model.config["vocab_size"], spec.micro_batch_count * spec.shard_batch)
    counts = preview([data], None, TextOptions(**options)).counts
    return counts.tokens / (counts.train_samples + counts.validation_samples)
