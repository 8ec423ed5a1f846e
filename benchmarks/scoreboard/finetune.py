"""The README's LoRA fine-tune on two cores, beside TRL's SFTTrainer with peft.

Muster is timed from `muster finetune` on a new, running service to the end of `muster export`, and TRL from the start
of its process to a merged and saved model. The model is already downloaded. Both use fp32, the same split, epochs,
global batch, schedule, LoRA rank and targets, and evaluate before and after training. Only Muster saves checkpoints.
TRL runs on two threads, which is faster than DDP, without padding, and keeps freed memory in its heap. It also trains
the newline after each answer.

The memory is the peak of all processes together, with shared pages once (see benchmarks/memory.py). For Muster, these
are the commands, the service with Ray, the fork server and the ranks.
"""

import json
import time
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import yaml

from benchmarks.memory import watch_memory
from benchmarks.peers.torch_run import PEERS, call_torch, prepare_torch
from benchmarks.recipe_jobs import CORES, LORA_RANK, MODEL, confine_to_cores, fetch_model
from benchmarks.repeats import alternate
from benchmarks.report import Json
from benchmarks.scoreboard.model import Request, Result
from benchmarks.service import Service, run_cli, running
from workers.recipes.finetune import FOLDER
from workers.recipes.finetune.models.config import QUERIES_AND_VALUES
from workers.recipes.finetune.parsing import read_params
from workers.text.packing import select_training, select_validation

CHATS = FOLDER / "chats.jsonl"
SERVICE_CPUS = 4
ROUNDS = 2
MAX_LOSS_DIFFERENCE = 0.15
"""Relative. The frameworks shuffle differently, and start from different random adapters."""


@dataclass(frozen=True, slots=True)
class Run:
    """A timed fine-tune."""

    seconds: float
    peak_bytes: int
    steps: int
    losses: list[float]
    """The validation loss before and after training."""


def time_commands(service: Service, scratch: Path) -> float:
    """Fine-tune and export as the README does, and return the seconds."""
    began = time.monotonic()
    run_cli(service.home, "finetune", MODEL, str(CHATS), "--lora", str(LORA_RANK), "--ranks", str(CORES))
    run_cli(service.home, "export", service.client.jobs()[0]["id"], str(scratch / "my-model"), "--format", "hf")
    return time.monotonic() - began


def run_muster(scratch: Path) -> Run:
    """Run the commands on a new service, which has no warm process."""
    with TemporaryDirectory(dir=scratch) as folder, running(SERVICE_CPUS) as service:
        seconds, peak_bytes = watch_memory(partial(time_commands, service, Path(folder)), service.home)
        [job] = service.client.jobs()
        return Run(seconds, peak_bytes, job["step"], service.list_values(job["id"], "eval_loss"))


def convert_defaults(scratch: Path) -> tuple[Path, Json, Json]:
    """Return a file with the recipe's split of the chats, and its defaults as fields of LoraConfig and SFTConfig."""
    spec = yaml.safe_load((FOLDER / "job.yaml").read_bytes())
    params = read_params(spec["params"] | {"lora": LORA_RANK})
    chats = [json.loads(line)["messages"] for line in CHATS.read_text("utf-8").splitlines()]
    selectors = {"train": select_training, "validation": select_validation}
    split = {name: [chats[i] for i in select(len(chats), params.validation)] for name, select in selectors.items()}
    (path := scratch / "chats.json").write_text(json.dumps(split), "utf-8")
    settings = {
        "num_train_epochs": spec["epochs"],
        "per_device_train_batch_size": spec["global_batch_size"],
        "eval_on_start": spec["eval_on_start"],
        "learning_rate": params.learning_rate,
        "lr_scheduler_type": params.schedule,
        "warmup_steps": params.warmup,
        "weight_decay": params.weight_decay,
        "max_grad_norm": params.clip_norm,
        "padding_free": True,
        "max_length": None,
    }
    return path, {"r": params.lora, "lora_alpha": params.lora_alpha, "target_modules": QUERIES_AND_VALUES}, settings


def run_trl(scratch: Path) -> Run:
    """Time TRL from the start of its process to its exit."""
    call = "finetune_chats", fetch_model(), *convert_defaults(scratch)
    prepare_torch()
    began = time.monotonic()
    [found], peak_bytes = watch_memory(partial(call_torch, PEERS / "trl_trainers.py", call, threads=CORES, heap="kept"))
    return Run(time.monotonic() - began, peak_bytes, len(found["seconds"]), found["metrics"]["eval_loss"])


def explain_difference(ours: Run, theirs: Run) -> str:
    """Return how the runs differ in their work or in what they learned, or ""."""
    work = [f"{run.steps} steps and {len(run.losses)} evaluations" for run in (ours, theirs)]
    if work[0] != work[1]:
        return f"Muster ran {work[0]}, and TRL {work[1]}"
    is_close = abs(ours.losses[-1] / theirs.losses[-1] - 1) <= MAX_LOSS_DIFFERENCE
    return "" if is_close else f"the validation loss is {ours.losses[-1]:.3g}, and TRL's is {theirs.losses[-1]:.3g}"


def measure(request: Request) -> Iterator[Result]:
    """Run the frameworks in turns."""
    confine_to_cores()
    runs = {"TRL": partial(run_trl, request.scratch), "Muster": partial(run_muster, request.scratch)}
    theirs, ours = alternate(runs, ROUNDS).values()
    wrong = "; ".join(filter(None, map(explain_difference, ours, theirs)))
    losses = {"validation loss": ours[0].losses[-1], "validation loss of TRL": theirs[0].losses[-1]}
    yield Result("finetune", [run.seconds for run in ours], {"TRL": [run.seconds for run in theirs]}, wrong, losses)
    our_peaks, their_peaks = ([run.peak_bytes / 1e9 for run in each] for each in (ours, theirs))
    yield Result("finetune-memory", our_peaks, {"TRL": their_peaks}, wrong)
