"""The acceptance checks that train jobs. Each returns what it showed, or raises CheckFailed or CheckSkipped."""

import math
import os
import re
import signal
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from functools import partial
from statistics import mean

from api.client import Job, Result
from api.doctor.errors import CheckFailed, CheckSkipped
from api.doctor.jobs import Launcher, Trial, has_code
from workers.common.messages.codes import Code
from workers.common.messages.reason import Json
from workers.recipes import finetune
from workers.tools import tiny_model
from workers.tools.workload import reference

TOLERANCES = {"fp32": 0.01, "fp16": 0.02, "bf16": 0.1}
"""Largest relative deviation of a loss from the reference. That of fp32 allows for matmuls in TF32 or HF32."""
LOSS_SCALE = 128
"""A fixed scale, because dynamic scaling may skip steps that the reference makes."""
NO_BF16 = (Code.DEVICE_NO_BF16, Code.DEVICE_NO_BF16_KERNELS)
ELASTIC = {"initial": 2, "min": 1, "max": 2}
TARGETS = {"cpu": "CPU", "npu": "Ascend", "gpu": "GPU"}
THROUGHPUT_WIDTHS = 256, 1024, 4096
FAST_STEP_SECONDS = 0.1
"""An accelerator that is faster gets the next width, which has 64 times the work. A slow one would take hours."""
THROUGHPUT_MICRO_BATCHES = 8
THROUGHPUT_SECONDS = 5.0
WARMUP_STEPS = 5
FINETUNE: Json = {"execution": "blocks", "steps": 6, "shards": 2, "shard_batch": 1}
FINETUNE_PARAMS: Json = {"lora": 8, "lora_targets": "all-linear", "learning_rate": 0.005, "validation": 0}
FINETUNE_PARAMS |= {"length": 2 * tiny_model.MAX_LENGTH, "pack": True}
"""The sequences are packed, so that attention must separate their documents."""


class TrainingChecks:
    """The checks, and the single-rank results that they share."""

    def __init__(self, launcher: Launcher, no_collectives: str, *, is_simulated: bool) -> None:
        """`no_collectives` is the reason if the devices have no library for a script's all-reduce."""
        self._launcher = launcher
        self._no_collectives = no_collectives
        self._target = TARGETS["cpu" if is_simulated else launcher.device]
        self._losses = reference.train()
        self._baselines: dict[tuple[str, str], Result | None] = {}
        """The result on one rank by execution mode and precision, or None if that job failed."""

    def check_one_rank(self, execution: str = "graph", precision: str = "fp32") -> str:
        """Train on one rank, and compare every step's loss with the reference."""
        self._baselines[execution, precision] = None
        with self._launcher.launch(f"{execution}_{precision}", 1, **_build_fields(execution, precision)) as trial:
            _skip_without_bf16(trial)
            result = trial.finish()
            self._baselines[execution, precision] = result
            deviation = compare_losses(_read_losses(trial), self._losses[:-1], TOLERANCES[precision])
        return f"{reference.STEPS} losses within {deviation:.1e} of NumPy's; weights {result['weights_sha256'][:12]}"

    def check_two_ranks(self, precision: str = "fp32") -> str:
        """Train with data parallelism."""
        baseline = self._ensure_baseline("graph", precision)
        with self._launcher.launch("two_ranks", 2, **_build_fields("graph", precision)) as trial:
            compare_results(trial.finish(), baseline)
        return "1 and 2 ranks produce identical weights"

    def check_kill(self) -> str:
        """Kill one of two ranks, and wait for its replacement."""
        baseline = self._ensure_baseline()
        with self._launcher.launch("kill", ELASTIC, is_held=True) as trial:
            generation = trial.wait_training(2)["generation"]
            survivor, victim = trial.list_pids()
            began = time.monotonic()
            os.kill(victim, signal.SIGKILL)
            trial.wait_training(2, generation)
            seconds = time.monotonic() - began
            if survivor not in trial.list_pids():
                raise CheckFailed("the surviving rank was restarted too")
            compare_results(trial.finish(faults=1), baseline)
        return f"identical weights after SIGKILL; the replacement trained after {seconds:.0f} s"

    def check_rescale(self) -> str:
        """Scale a running job down and up."""
        baseline = self._ensure_baseline()
        with self._launcher.launch("rescale", ELASTIC, is_held=True) as trial:
            trial.wait_training(2)
            for ranks in (1, 2):
                trial.client.scale(trial.id, ranks)
                trial.wait_training(ranks)
            compare_results(trial.finish(), baseline)
        return "identical weights after scaling from 2 ranks to 1 and back"

    def check_layout_change(self) -> str:
        """In blocks mode, change from tensor parallelism to pipeline parallelism within the rank processes."""
        baseline = self._ensure_baseline("blocks")
        with self._launcher.launch("layout_change", 2, is_held=True, execution="blocks", layout={"tensor": 2}) as trial:
            trial.wait_training(2, tensor=2)
            pids = set(trial.list_pids())
            trial.client.layout(trial.id, stages=2)
            trial.wait_training(2, stages=2)
            if set(trial.list_pids()) != pids:
                raise CheckFailed("the layout change restarted the ranks")
            compare_results(trial.finish(), baseline)
        return "identical weights with tensor=2 and a live change to stages=2"

    def check_precision(self, precision: str) -> str:
        """Train with mixed precision on one rank and on two."""
        if precision == "bf16" and self._launcher.device == "cpu":
            raise CheckSkipped("MindSpore has no bf16 kernels for CPUs")
        return f"{self.check_one_rank('graph', precision)}; {self.check_two_ranks(precision)}"

    def check_finetune(self) -> str:
        """Fine-tune a generated model with the recipe of `muster finetune`, in bf16 if the device has it."""
        model = tiny_model.write_model(self._launcher.scratch / "model")
        data = tiny_model.write_documents(self._launcher.scratch / "documents.jsonl")
        params = FINETUNE_PARAMS | {"model": str(model), "data": str(data)}
        if self._target == TARGETS["npu"]:
            with suppress(CheckSkipped):  # the chip has no bf16
                return self._fine_tune(params, "bf16")
        return self._fine_tune(params, "fp32")

    def _fine_tune(self, params: Json, precision: str) -> str:
        """Train on one rank, which the conformance check compares with the CPU, and then on two."""
        fields = FINETUNE | {"params": params, "precision": {"compute": precision}}
        with self._launcher.launch("finetune", 1, finetune.FOLDER, conformance="on", **fields) as trial:
            _skip_without_bf16(trial)
            baseline = trial.finish()
            losses = _read_losses(trial)
            check_learning(baseline, losses)
            kernels = trial.list_events(Code.FUSED_USED, Code.FUSED_UNUSED) or ["no fused kernel applies"]
        with self._launcher.launch("finetune_two_ranks", 2, finetune.FOLDER, conformance="off", **fields) as trial:
            compare_results(trial.finish(), baseline)
        training = f"LoRA in {precision} lowers the loss from {losses[0]:.2f} to {losses[-1]:.2f}"
        return "; ".join([training, "it agrees with the CPU", "1 and 2 ranks produce identical weights", *kernels])

    def check_script(self) -> str:
        """Run a data-parallel script, whose loss matches the reference only if its all-reduce is correct."""
        if self._no_collectives:
            raise CheckSkipped(f"{self._no_collectives}; scripts need HCCL, which is in the chip's ops package")
        ranks = min(2, self._launcher.device_count)
        environment = {"MUSTER_RENDEZVOUS": "scheduler"}  # as on accelerators
        with self._launcher.launch("script", ranks, script=["script.py"], environment=environment) as trial:
            trial.finish()
            targets, losses = zip(*_read_script_results(trial, ranks), strict=True)
            if set(targets) != {self._target}:
                raise CheckFailed(f"the script trained on {', '.join(targets)} instead of {self._target}")
            deviation = compare_losses(losses, self._losses[-1:] * ranks, TOLERANCES["fp32"])
        return f"ranks={ranks} on {self._target}: final loss within {deviation:.1e} of NumPy's"

    def check_throughput(self) -> str:
        """Measure a wider network on one device, and on all of them up to one per micro-batch. Any speed passes."""
        max_ranks = min(self._launcher.device_count, THROUGHPUT_MICRO_BATCHES)
        widths = THROUGHPUT_WIDTHS[:1] if self._target == "CPU" else THROUGHPUT_WIDTHS
        for width in widths:
            batch = THROUGHPUT_MICRO_BATCHES * width
            fields: Json = {"shards": THROUGHPUT_MICRO_BATCHES, "shard_batch": width, "steps": 1_000_000}
            fields |= {"params": {"width": width, "samples": 16 * batch}}
            with self._launcher.launch("throughput", {"initial": 1, "min": 1, "max": max_ranks}, **fields) as trial:
                seconds, text = _measure_throughput(trial, 1, batch)
                if seconds < FAST_STEP_SECONDS and width != widths[-1]:
                    continue
                others = [_measure_throughput(trial, max_ranks, batch)[1]] if max_ranks > 1 else []
                break
        return "; ".join([f"width {width}, global batch {batch}", text, *others])

    def _ensure_baseline(self, execution: str = "graph", precision: str = "fp32") -> Result:
        """Return the result on one rank, and train it first if its own check was not selected."""
        if (execution, precision) not in self._baselines:
            self.check_one_rank(execution, precision)
        baseline = self._baselines[execution, precision]
        if baseline is None:
            raise CheckSkipped(f"training on one rank in {execution} mode failed")
        return baseline


CHECKS: Mapping[str, Callable[[TrainingChecks], str]] = {
    "one_rank": TrainingChecks.check_one_rank,
    "two_ranks": TrainingChecks.check_two_ranks,
    "kill": TrainingChecks.check_kill,
    "rescale": TrainingChecks.check_rescale,
    "blocks": partial(TrainingChecks.check_one_rank, execution="blocks"),
    "layout_change": TrainingChecks.check_layout_change,
    "fp16": partial(TrainingChecks.check_precision, precision="fp16"),
    "bf16": partial(TrainingChecks.check_precision, precision="bf16"),
    "finetune": TrainingChecks.check_finetune,
    "script": TrainingChecks.check_script,
    "throughput": TrainingChecks.check_throughput,
}


def compare_losses(found: Sequence[float], expected: Sequence[float], tolerance: float) -> float:
    """Return the largest relative deviation. Raises CheckFailed if it exceeds `tolerance`."""
    if len(found) != len(expected):
        raise CheckFailed(f"the job reported {len(found)} losses instead of {len(expected)}")
    deviations = [abs(loss / reference_loss - 1) for loss, reference_loss in zip(found, expected, strict=True)]
    for number, deviation in enumerate(deviations):
        if not deviation <= tolerance:  # also true for NaN
            raise CheckFailed(f"loss {number + 1} is {found[number]:.6g}, but {expected[number]:.6g} in NumPy")
    return max(deviations)


def compare_results(found: Result, baseline: Result) -> None:
    """Raise CheckFailed unless a job consumed the same samples and has the same weights as the baseline."""
    if found["ledger"] != baseline["ledger"]:
        raise CheckFailed("the job consumed other samples than on one rank")
    if found["weights_sha256"] != baseline["weights_sha256"]:
        found_hash = found["weights_sha256"][:12]
        baseline_hash = baseline["weights_sha256"][:12]
        raise CheckFailed(f"the weights are {found_hash}, but {baseline_hash} on one rank")


def check_learning(result: Result, losses: Sequence[float]) -> None:
    """Raise CheckFailed unless a job passed the conformance check and lowered its loss."""
    for verdict in result["conformance"]:
        if verdict["outcome"] != "passed":
            raise CheckFailed(f"the job was not compared with the CPU: {verdict['text']}")
    if not losses[-1] < losses[0]:  # also true for NaN
        raise CheckFailed(f"the loss went from {losses[0]:.6g} to {losses[-1]:.6g} instead of falling")


def _build_fields(execution: str, precision: str) -> Json:
    scale = {"loss_scale": LOSS_SCALE} if precision == "fp16" else {}
    return {"execution": execution, "precision": {"compute": precision, **scale}}


def _skip_without_bf16(trial: Trial) -> None:
    job = trial.wait_for(lambda job: job["phase"] in ("SUCCEEDED", "FAILED"), "the result")
    if job["phase"] == "FAILED" and has_code(job["reason_parts"], NO_BF16):
        raise CheckSkipped(job["reason"])


def _read_losses(trial: Trial) -> list[float]:
    points = sorted(trial.client.rows(trial.id, "metrics", name="loss"), key=lambda point: point["step"])
    return [math.nan if point["value"] is None else point["value"] for point in points]


def _read_script_results(trial: Trial, ranks: int) -> list[tuple[str, float]]:
    """Return each rank's device target and final loss."""
    text = "\n".join(line["text"] for line in trial.client.rows(trial.id, "logs", tail=True))
    found = {rank: (target, float(loss)) for rank, target, loss in re.findall(r"final: (\d+) (\w+) (\S+)", text)}
    if len(found) != ranks:
        raise CheckFailed(f"{len(found)} of {ranks} ranks printed their final loss")
    return list(found.values())


def _measure_throughput(trial: Trial, ranks: int, batch: int) -> tuple[float, str]:
    """Scale a job, and return its step time and the description of its throughput."""
    trial.client.scale(trial.id, ranks)
    seconds = _measure_step(trial, ranks)
    share = mean(rank["reduce_share"] for rank in trial.client.rows(trial.id, "ranks"))
    return seconds, f"ranks={ranks}: {batch / seconds:,.0f} samples/s, {share:.0%} in all-reduce"


def _measure_step(trial: Trial, ranks: int) -> float:
    """Return the mean step time in seconds, after a warmup."""
    start = trial.wait_training(ranks)["step"]
    first = trial.wait_for(lambda job: job["step"] >= start + WARMUP_STEPS, "the warmup")

    def measure_seconds(job: Job) -> float:
        return (datetime.fromisoformat(job["as_of"]) - datetime.fromisoformat(first["as_of"])).total_seconds()

    def has_measured(job: Job) -> bool:
        return measure_seconds(job) >= THROUGHPUT_SECONDS and job["step"] >= first["step"] + 4 * WARMUP_STEPS

    last = trial.wait_for(has_measured, "the measurement")
    return measure_seconds(last) / (last["step"] - first["step"])
