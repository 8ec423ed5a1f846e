"""The README's fine-tune: its time beside TRL's, and the same job with a kill, a rescale and a layout change."""

import json
import os
import shutil
import signal
import time
from dataclasses import dataclass
from functools import partial
from itertools import pairwise

import yaml

from benchmarks.finetuning.throughput import CORES
from benchmarks.finetuning.workload import PEERS, PROGRAM, TIMEOUT, Workload, call_reference
from benchmarks.peers.torch_run import run_torch
from benchmarks.repeats import alternate
from benchmarks.report import Report, format_runs, median
from benchmarks.service import Service, run_cli, running
from workers.common.storage.folder import FolderStorage
from workers.common.storage.lineage import read_lineage, select_valid_checkpoints
from workers.recipes.finetune.models.config import QUERIES_AND_VALUES
from workers.recipes.finetune.settings import read_params
from workers.text.packing import select_training, select_validation

CHATS = PROGRAM / "chats.jsonl"
LORA_RANK = 8
SERVICE_CPUS = 4
TRL_RANKS = {"threads": 1, "DDP": CORES}
"""The ways in which TRL can use the cores."""
MAX_LOSS_DIFFERENCE = 0.15
"""Relative. The frameworks shuffle differently, and start from different random adapters."""
MAX_SECONDS = 600
MAX_CHECKPOINT_MB = 10
CHANGES = {"checkpoint": {"every_steps": 5, "keep": 100}}
OPENING = "Ahoy!"
CLOSING = "Fair winds!"
HELD_OUT = (
    "What is the capital of Japan?",
    "How many wheels does a bicycle have?",
    "Who wrote Oliver Twist?",
    "Name a yellow flower.",
    "Why do birds migrate?",
    "Is the moon a planet?",
    "How do I make tea?",
    "I lost my keys.",
)


@dataclass(frozen=True, slots=True)
class Run:
    """A timed fine-tune."""

    seconds: float
    steps: int
    losses: list[float]
    """The validation loss before and after training."""


def run_commands(service: Service, workload: Workload) -> str:
    """Fine-tune and export as the README does. Return the job's id."""
    run_cli(service.home, "finetune", workload.source, str(CHATS), "--lora", str(LORA_RANK), "--ranks", str(CORES))
    service.finish(job := service.client.jobs()[0]["id"])
    run_cli(service.home, "export", job, str(workload.scratch / "my-model"), "--format", "hf")
    return job


def time_muster(workload: Workload) -> Run:
    """Time the commands on a new service, which has no warm process."""
    with running(SERVICE_CPUS) as service:
        began = time.monotonic()
        job = run_commands(service, workload)
        seconds = time.monotonic() - began
        losses = [point["value"] for point in service.client.rows(job, "metrics", name="eval_loss")]
        steps = service.client.job(job)["result"]["steps"]
    shutil.rmtree(workload.scratch / "my-model")
    return Run(seconds, steps, losses)


def list_trl_arguments(workload: Workload, ranks: int) -> list[str]:
    """Save the recipe's split of the chats, and return the arguments that give TRL the recipe's defaults."""
    spec = yaml.safe_load((PROGRAM / "job.yaml").read_bytes())
    params = read_params(spec["params"] | {"lora": LORA_RANK})
    chats = [json.loads(line)["messages"] for line in CHATS.read_text("utf-8").splitlines()]
    selectors = {"train": select_training, "validation": select_validation}
    split = {name: [chats[i] for i in select(len(chats), params.validation)] for name, select in selectors.items()}
    (path := workload.scratch / "chats.json").write_text(json.dumps(split), "utf-8")
    lora = {"r": params.lora, "lora_alpha": params.lora_alpha, "target_modules": QUERIES_AND_VALUES}
    settings = {
        "num_train_epochs": spec["epochs"],
        "per_device_train_batch_size": spec["global_batch_size"] // ranks,
        "eval_on_start": spec["eval_on_start"],
        "learning_rate": params.learning_rate,
        "lr_scheduler_type": params.schedule,
        "warmup_steps": params.warmup,
        "weight_decay": params.weight_decay,
        "max_grad_norm": params.clip_norm,
        "padding_free": True,
        "max_length": None,
    }
    inputs = [f"--model={workload.model}", f"--chats={path}", f"--threads={CORES // ranks}"]
    return [*inputs, f"--lora={json.dumps(lora)}", f"--settings={json.dumps(settings)}"]


def time_trl(workload: Workload, ranks: int) -> Run:
    """Time TRL from the start of its processes to their exit."""
    arguments = list_trl_arguments(workload, ranks)
    began = time.monotonic()
    found = run_torch(str(PEERS / "trl_finetune.py"), ranks, arguments, TIMEOUT)
    return Run(time.monotonic() - began, found["steps"], found["losses"])


def compare_trl(workload: Workload, report: Report) -> None:
    """Run Muster between TRL's two settings, and compare it with the faster one."""
    threads, ddp = ({name: partial(time_trl, workload, ranks)} for name, ranks in TRL_RANKS.items())
    runs = alternate(threads | {"Muster": partial(time_muster, workload)} | ddp, 3 if workload.is_full else 1)
    seconds = {name: [run.seconds for run in each] for name, each in runs.items()}
    for name in TRL_RANKS:
        ratio = median(seconds["Muster"]) / median(seconds[name])
        cells = format_runs(seconds["Muster"]), format_runs(seconds[name]), ratio
        report.row(f"command to export, s (TRL with {name})", *cells)
    best = min(TRL_RANKS, key=lambda name: median(seconds[name]))
    report.compare("The README's fine-tune, command to export", "s", seconds["Muster"], {"TRL": seconds[best]})
    check_same_training(runs["Muster"][0], runs[best][0], report)


def check_same_training(ours: Run, theirs: Run, report: Report) -> None:
    """Check that both frameworks did the same work, and learned about as much."""
    report.row("validation loss before training", ours.losses[0], theirs.losses[0], "")
    report.row("validation loss after training", ours.losses[-1], theirs.losses[-1], "")
    work = [f"{run.steps} steps and {len(run.losses)} evaluations" for run in (ours, theirs)]
    report.goal("the same steps and evaluations as TRL", work[0], work[0] == work[1])
    difference = abs(ours.losses[-1] / theirs.losses[-1] - 1)
    goal = f"final validation loss within {MAX_LOSS_DIFFERENCE:.0%} of TRL's"
    report.goal(goal, f"{difference:.1%}", difference <= MAX_LOSS_DIFFERENCE)


def compare_quickstart(service: Service, workload: Workload, report: Report) -> None:
    """Time the commands, then repeat their job with faults and examine its checkpoints and exports."""
    began = time.monotonic()
    client = service.client
    job = run_commands(service, workload)
    seconds = time.monotonic() - began
    report.row("muster finetune and muster export, s", seconds, "", "")
    report.goal(f"the two commands finish within {MAX_SECONDS} s", seconds, seconds <= MAX_SECONDS)

    inject_faults(service, disturbed := client.clone(job, CHANGES)["id"])
    found, expected = (client.job(each)["result"]["weights_sha256"] for each in (disturbed, job))
    report.row("weights hash with and without faults", found[:8], expected[:8], "")
    report.goal("same weights after a kill, a rescale and a layout change", found[:8], found == expected)
    size = max(measure_checkpoints(service, disturbed)) / 1e6
    report.goal(f"each LoRA checkpoint after the first at most {MAX_CHECKPOINT_MB} MB", size, size <= MAX_CHECKPOINT_MB)
    compare_answers(service, workload, disturbed, report)


def inject_faults(service: Service, job: str) -> None:
    """Kill a rank, scale to one rank and back, switch to a pipeline, and wait for the job to finish."""
    client = service.client
    generation = wait_for_step(service, job, after=0, ranks=2, stages=1)
    for inject, ranks, stages in (
        (lambda: os.kill(client.rows(job, "ranks")[-1]["pid"], signal.SIGKILL), 2, 1),
        (lambda: client.scale(job, 1), 1, 1),
        (lambda: client.scale(job, 2), 2, 1),
        (lambda: client.layout(job, stages=2), 2, 2),
    ):
        inject()
        generation = wait_for_step(service, job, generation, ranks, stages)
    service.finish(job)


def wait_for_step(service: Service, job: str, after: int, ranks: int, stages: int) -> int:
    """Wait until a generation later than `after` has completed a step in this configuration. Return its number."""
    for status in service.client.watch(job, TIMEOUT.total_seconds(), every=0.2):
        for row in service.client.rows(job, "generations")[-1:]:
            has_trained = row["state"] == "LIVE" and row["number"] > after and status["step"] > row["from_step"]
            if has_trained and (len(row["hosts"]), (row["layout"] or {}).get("stages", 1)) == (ranks, stages):
                return row["number"]
    raise RuntimeError(f"the job ended before all faults were injected: {service.client.job(job)['reason']}")


def measure_checkpoints(service: Service, job: str) -> list[int]:
    """Return the bytes that each checkpoint adds to the files of the one before."""
    checkpoints = select_valid_checkpoints(read_lineage(FolderStorage(service.home / "storage"), job))
    files = [{piece["key"]: piece["size"] for piece in each.manifest["pieces"]} for each in checkpoints]
    return [sum(later[key] for key in later.keys() - earlier.keys()) for earlier, later in pairwise(files)]


def compare_answers(service: Service, workload: Workload, job: str, report: Report) -> None:
    """Count the answers in the sample's style, from the base model and from both export formats."""
    merged = workload.scratch / "merged"
    adapter = workload.scratch / "adapter"
    service.client.export_model(job, merged, format="hf")
    service.client.export_model(job, adapter, format="peft")
    models = {
        "base model": (workload.model, None),
        "hf export": (merged, None),
        "peft export": (workload.model, adapter),
    }
    results = call_reference(*(("generate_completions", folder, HELD_OUT, extra) for folder, extra in models.values()))
    report.figures["answers"] = dict(zip(models, results, strict=True))
    for name, answers in report.figures["answers"].items():
        count = sum(answer.startswith(OPENING) and answer.endswith(CLOSING) for answer in answers)
        expected = 0 if name == "base model" else len(HELD_OUT)
        report.goal(f"{name}: {expected} of {len(HELD_OUT)} held-out answers in style", count, count == expected)
