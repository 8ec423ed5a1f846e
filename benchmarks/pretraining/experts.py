"""The idle experts of a small mixture of experts from scratch, as transformers counts them with the export."""

import json
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.finetuning.workload import PEERS
from benchmarks.peers.torch_run import FOR_EXPORTS, install_packages
from benchmarks.pretraining.small_qwen import prepare_workload
from benchmarks.pretraining.texts import read_code, read_prose
from benchmarks.report import Json, Report
from benchmarks.service import run_cli, running
from workers.recipes.finetune.settings import read_params

CONFIG = {"model_type": "qwen3_moe", "hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 3}
CONFIG |= {"num_attention_heads": 1, "num_key_value_heads": 1, "head_dim": 32, "tie_word_embeddings": True}
CONFIG |= {"num_experts": 8, "num_experts_per_tok": 2, "moe_intermediate_size": 32, "norm_topk_prob": True}
VOCAB_SIZE = 1024
STEPS = 500
SMALL_BATCH = "--length", "128", "--global-batch-size", "4", "--micro-batch-size", "4"
"""`--full` takes the default batch, which has 16 times as many tokens."""
HELD_OUT_DOCUMENTS = 50
IDLE_SHARE = 0.1
MAX_IDLE_FRACTION = 0.1


@dataclass(frozen=True)
class Routed:
    """A job's validation losses and warnings about idle experts, and its export's tokens by layer and expert."""

    losses: list[float]
    warnings: int
    length: int
    counts: Any

    @property
    def shares(self) -> Any:
        """Each expert's tokens, relative to an even share."""
        return self.counts / self.counts.mean(1, keepdims=True)


def measure(report: Report) -> None:
    """Pretrain with the default options, and route held-out text through the export."""
    [run] = pretrain_and_route(CONFIG, [])
    first, *_, last = run.losses
    report.figures["experts"] = {"length": run.length, "tokens": run.counts.tolist()}
    report.row("validation loss with experts, at the end and at the start", last, first, last / first)
    report.row("tokens of the least used expert, relative to an even share", float(run.shares.min()), 1, "")
    report.row("tokens of the busiest expert, relative to an even share", float(run.shares.max()), 1, "")
    idle = find_idle_fraction(run)
    report.goal(f"at most 10 % idle experts in any layer after {STEPS} steps", f"{idle:.0%}", idle <= MAX_IDLE_FRACTION)
    report.goal("that job has no warning about idle experts", f"{run.warnings} warnings", not run.warnings)


def find_idle_fraction(run: Routed) -> float:
    """Return the largest fraction of idle experts in a layer."""
    return float((run.shares < IDLE_SHARE).mean(1).max())


def pretrain_and_route(config: Json, *variants: Sequence[str]) -> list[Routed]:
    """Run a job with each list of further options."""
    batch = () if "--full" in sys.argv else SMALL_BATCH
    runs = []
    with tempfile.TemporaryDirectory(prefix="muster-experts-") as name, running(2) as service:
        folder = Path(name)
        workload = prepare_workload(service, folder, config, VOCAB_SIZE)
        for options in variants:
            job = workload.pretrain("--steps", str(STEPS), *batch, *options)
            run_cli(service.home, "export", job, str(folder / job), "--format", "hf")
            length = read_params(service.client.job(job)["spec"]["params"]).length
            notes = [event["text_parts"] for event in service.client.rows(job, "events", kind="NOTE")]
            warnings = sum(parts["kind"] == "note_idle_experts" for parts in notes if parts)
            counts = route_texts(folder / job, list_held_out_texts(folder / "text"), length)
            runs.append(Routed([*workload.read_metric(job, "eval_loss").values()], warnings, length, counts))
    return runs


def list_held_out_texts(folder: Path) -> list[str]:
    """Return every fifth of the documents that follow those in the training files."""
    texts: list[str] = []
    for name, documents in ("prose", read_prose()), ("code", read_code()):
        trained = sum(len(path.read_bytes().splitlines()) for path in (folder / name).iterdir())
        texts += islice(documents, trained, trained + 5 * HELD_OUT_DOCUMENTS, 5)
    return texts


def route_texts(model: Path, texts: list[str], length: int) -> Any:
    """Return an array of the tokens that transformers routes to each expert of each layer."""
    command = [install_packages(FOR_EXPORTS), "-I", PEERS / "expert_routing.py"]
    request = json.dumps({"folder": str(model), "texts": texts, "length": length})
    done = subprocess.run(command, input=request, text=True, stdout=subprocess.PIPE, check=True)
    return np.array(json.loads(done.stdout.splitlines()[-1]))
