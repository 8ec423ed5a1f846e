"""The `throughput` check on NPUs: kernel times and the recipe's MFU, each beside what the estimates assume."""

import shutil
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from math import prod
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any

from api.client import Result as JobResult
from api.doctor.errors import CheckFailed
from api.doctor.jobs import Launcher
from api.doctor.report import Measurement, Report
from api.doctor.training import compare_results
from service.planning import assumptions as assumed
from service.planning.devices import devices
from service.planning.host_path import MESH_LINKS
from workers.common.messages.reason import Json, Reason
from workers.common.wire.devices import find_peak_flops
from workers.common.wire.findings import parse_findings
from workers.recipes import finetune
from workers.tools import tiny_model

MIN_DEVICE_BYTES = 16 * 10**9
MIN_DISK_BYTES = 8 * 10**9
"""The generated model, and each job's copy of its frozen weights."""
COPY_BYTES = 64 << 20
STEPS = 6
WARMUP_STEPS = 2
MICRO_BATCHES_PER_RANK = 4
"""As in the recipe's default batch, and in the estimates."""
FLOPS_PER_PARAMETER = 4
"""Of a token with LoRA. As in the estimates, the MFU does not count attention."""
ATTENTION_FLOPS = 4, 14
"""For each pair of tokens and each feature, in the forward pass and in both passes."""
RECIPE: Json = {"execution": "blocks", "conformance": "off", "precision": {"compute": "bf16"}, "steps": STEPS}
RECIPE |= {"resources": {"npu": 1}, "shard_batch": 1}
PARAMS: Json = {"validation": 0, "pack": False}
LORA_RANK = 8
NARROW_LAYERS = 12
NARROW_LENGTH = 32
RunTasks = Callable[..., tuple[int, str, str]]
"""Runs workers/compute/checks/speed.py with these arguments, and returns its exit code, output and log."""


@dataclass(frozen=True, slots=True)
class Scale:
    """The sizes of the measurements."""

    config: Mapping[str, Any]
    lengths: Sequence[int]
    document_lengths: Sequence[int]
    """Of attention alone. CANN has one deterministic kernel for its gradient below 1,024 tokens, and others above."""
    tensor_bytes: int
    """Of each operand that measures the memory's bandwidth. At full scale, it exceeds the L2 cache."""
    launches: int
    max_ranks: int


FULL = Scale(tiny_model.WIDE_CONFIG, tuple(assumed.ESTIMATED_MFU), (1000, 4096), 512 << 20, 200, 8)
REDUCED = Scale(tiny_model.CONFIG, (64,), (64,), 1 << 20, 4, 1)


@dataclass(frozen=True, slots=True)
class Timing:
    """A task of workers/compute/checks/speed.py, and how the report shows its seconds."""

    task: str
    label: Reason
    unit: str
    assumed: Sequence[float]
    work: float = 0
    """The bytes or FLOPs of a rate. Otherwise, the seconds are shown."""
    depends_on_determinism: bool = False
    """Whether CANN's reference says that the deterministic mode selects another kernel."""

    def convert(self, seconds: float) -> Measurement:
        """Return the row of the report."""
        return Measurement(self.label, self.unit, self.work / seconds if self.work else seconds, self.assumed)


def list_timings(scale: Scale, peak_flops: float) -> Iterator[Timing]:
    """Yield the kernel measurements, those that are most likely to fail last."""
    launch = assumed.LAUNCH_SECONDS
    yield Timing(f"launch,{scale.launches}", Reason.of("measured_launch"), "μs", launch)
    yield Timing(f"launch_with_gradient,{scale.launches}", Reason.of("measured_launch_with_gradient"), "μs", launch)
    yield Timing(f"wait,{scale.launches}", Reason.of("measured_wait"), "μs", [2 * each for each in launch])
    size = scale.tensor_bytes
    yield Timing(
        f"addition,{size}", Reason.of("measured_memory"), "GB/s", _derate(devices()["910B"].bandwidth), 3 * size
    )
    size = min(size, COPY_BYTES)
    yield Timing(f"upload,{size}", Reason.of("measured_upload"), "GB/s", [assumed.HOST_BYTES_PER_SECOND], size)
    yield Timing(f"download,{size}", Reason.of("measured_download"), "GB/s", [assumed.HOST_BYTES_PER_SECOND], size)
    for tokens in scale.lengths:
        shape = [str(each) for each in (tokens, scale.config["hidden_size"], scale.config["intermediate_size"])]
        label = Reason.of("measured_matmul", shape=" × ".join(shape))
        work = 2 * prod(map(int, shape))
        yield Timing(
            f"matmul,{','.join(shape)}", label, "TFLOPS", _derate(peak_flops), work, depends_on_determinism=True
        )
    yield from _list_attention_timings(scale, peak_flops)


def _list_attention_timings(scale: Scale, peak_flops: float) -> Iterator[Timing]:
    heads, groups, size = (scale.config[name] for name in ("num_attention_heads", "num_key_value_heads", "head_dim"))
    for tokens in scale.document_lengths:
        for has_gradient, flops in enumerate(ATTENTION_FLOPS):
            label = Reason.of("measured_attention_gradient" if has_gradient else "measured_attention", tokens=tokens)
            work = flops * tokens * (tokens + 1) / 2 * heads * size
            seconds = [work / rate for rate in _derate(peak_flops)]
            task = f"attention,{tokens},{heads},{groups},{size},{has_gradient}"
            yield Timing(task, label, "ms", seconds, depends_on_determinism=bool(has_gradient))


def _measure(run_tasks: RunTasks, timings: Sequence[Timing]) -> Iterator[tuple[Timing, float]]:
    """Yield each timing with its seconds. Raises CheckFailed at the first one that the process has not measured."""
    pending = {timing.task: timing for timing in timings}
    code, output, log = run_tasks(*pending)
    for task, _, seconds in parse_findings(output):
        yield pending.pop(task), float(seconds)
    for timing in pending.values():
        raise CheckFailed(Reason.of("acceptance_not_measured", what=timing.label, code=code), log)


def _derate(peak: float) -> list[float]:
    return [peak * efficiency for efficiency in assumed.EFFICIENCIES]


def compare_all_to_all(bandwidth: float, ranks: int) -> Measurement:
    """Return the row for the bytes per second that `hccl_speed` has measured within a node."""
    expected = _derate(min(ranks - 1, MESH_LINKS) * assumed.LINK_BYTES_PER_SECOND)
    return Measurement(Reason.of("measured_all_to_all", ranks=ranks), "GB/s", bandwidth, expected)


class SpeedChecks:
    """Adds the measurements to a report. Any speed passes."""

    def __init__(self, report: Report, chip: str, device_bytes: int, scratch: Path) -> None:
        """`chip` is the name in `npu-smi`. An unknown one is compared with the chip of the estimates."""
        self._report = report
        self._scratch = scratch
        self._peak_flops = find_peak_flops(f"Ascend{chip}") or devices()["910B"].flops
        report.facts["Peak for the assumptions and the MFU"] = f"{self._peak_flops / 1e12:g} TFLOPS"
        self._scale = FULL
        if device_bytes < MIN_DEVICE_BYTES or shutil.disk_usage(scratch).free < MIN_DISK_BYTES:
            self._scale = REDUCED
            limits = {"memory": MIN_DEVICE_BYTES // 10**9, "disk": MIN_DISK_BYTES // 10**9}
            report.limits.append(Reason.of("acceptance_reduced", **limits))

    def check_kernels(self, run_tasks: RunTasks) -> str:
        """Time single kernels as ranks run them, and then some of them without the deterministic mode."""
        timings = list(list_timings(self._scale, self._peak_flops))
        deterministic = {}
        for timing, seconds in _measure(run_tasks, timings):
            self._report.measurements.append(timing.convert(seconds))
            deterministic[timing.task] = seconds
        compared = [timing for timing in timings if timing.depends_on_determinism]
        for timing, seconds in _measure(partial(run_tasks, "--nondeterministic"), compared):
            label = Reason.of("measured_determinism", what=timing.label)
            self._report.measurements.append(Measurement(label, "×", deterministic[timing.task] / seconds, ()))
        return Reason.of("acceptance_measured")

    def check_recipe(self, launcher: Launcher) -> str:
        """Fine-tune generated models. All devices together must end with the weights of one."""
        ranks = min(launcher.device_count, self._scale.max_ranks)
        with TemporaryDirectory(dir=self._scratch) as folder:
            model = tiny_model.write_tiled_model(Path(folder, "model"), self._scale.config)
            for length in self._scale.lengths:
                fields = _prepare_job(model, length, MICRO_BATCHES_PER_RANK * ranks, LORA_RANK)
                baseline = self._measure_mfu(launcher, 1, fields)
            if self._scale is FULL:
                self._measure_host(launcher, Path(folder, "narrow"))
            if ranks > 1:
                compare_results(self._measure_mfu(launcher, ranks, fields), baseline)
        return Reason.of("acceptance_measured")

    def _measure_mfu(self, launcher: Launcher, ranks: int, fields: Json) -> JobResult:
        result, tokens_per_second = _fine_tune(launcher, ranks, fields)
        parameters = sum(map(prod, tiny_model.list_shapes(self._scale.config).values()))
        mfu = FLOPS_PER_PARAMETER * parameters * tokens_per_second / (ranks * self._peak_flops)
        length = fields["params"]["length"]
        label = Reason.of("measured_mfu", tokens=length, ranks=ranks, rate=f"{tokens_per_second:,.0f}")
        self._report.measurements.append(Measurement(label, "%", mfu, assumed.ESTIMATED_MFU.get(length, ())))
        return result

    def _measure_host(self, launcher: Launcher, folder: Path) -> None:
        """Train all weights of a model that is too narrow to occupy the device."""
        model = tiny_model.write_tiled_model(folder, tiny_model.CONFIG | {"num_hidden_layers": NARROW_LAYERS})
        fields = _prepare_job(model, NARROW_LENGTH, MICRO_BATCHES_PER_RANK, 0) | {"recompute": "all"}
        seconds = NARROW_LENGTH / _fine_tune(launcher, 1, fields)[1] / NARROW_LAYERS
        label = Reason.of("measured_layer")
        self._report.measurements.append(Measurement(label, "ms", seconds, [assumed.LAYER_LAUNCH_SECONDS]))


def _prepare_job(model: Path, length: int, micro_batches: int, lora_rank: int) -> Json:
    """Write a job's data beside its model, and return the fields of its spec."""
    data = tiny_model.write_sequences(model.with_name(f"{length}.jsonl"), STEPS * micro_batches, length)
    params = PARAMS | {"model": str(model), "data": str(data), "length": length, "lora": lora_rank}
    return RECIPE | {"params": params, "shards": micro_batches}


def _fine_tune(launcher: Launcher, ranks: int, fields: Json) -> tuple[JobResult, float]:
    """Return a job's result, and its median tokens per second after the warmup."""
    with launcher.launch("throughput", ranks, finetune.FOLDER, **fields) as trial:
        result = trial.finish()
        points = trial.client.rows(trial.id, "metrics", name="tokens_per_second")
    return result, median(point["value"] or 0 for point in points if point["step"] > WARMUP_STEPS)
