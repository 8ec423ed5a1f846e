"""On-policy distillation with SmolLM2-135M-Instruct, from a teacher that is fine-tuned on the shipped chats.

transformers samples each exported student on prompts that neither job has seen, and computes the KL divergence from
the teacher over the whole vocabulary.
"""

import json
import os
from datetime import timedelta
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.finetuning.workload import MODEL, PEERS
from benchmarks.peers.torch_run import run_torch
from benchmarks.report import Report
from tests.fork_servers import SERVERS
from workers.common.local_spec import read_spec
from workers.common.storage.folder import FolderStorage
from workers.common.storage.verifying import find
from workers.common.wire.hub_access import read_hub_access
from workers.local import run_local
from workers.recipes.finetune import FOLDER
from workers.weights.huggingface.folder import encode_folder
from workers.weights.pretrained.hub import ModelSource
from workers.weights.reading import write_files

Json = dict[str, Any]
HELD_OUT = 32
TEACHER_STEPS = 12
STUDENT_STEPS = 12
COMPLETION_TOKENS = 12
MAX_KL_RATIO = 0.75
"""Of the held-out KL divergence after distillation, to that before."""
SHARED = {"lora": 8, "lora_targets": "all-linear", "learning_rate": 1e-3, "warmup": 0, "validation": 0}


def train_and_export(folder: Path, params: Json, **fields: Any) -> list[float]:
    """Train on one rank, write the merged model to folder/model, and return the losses."""
    spec = read_spec(FOLDER) | {"params": SHARED | params, "epochs": None, "execution": "eager"} | fields
    run = run_local(spec, FOLDER, 1, folder, servers=SERVERS)
    storage = FolderStorage(folder / "storage")
    checkpoint = find(storage, "local", None)
    assert checkpoint is not None
    write_files(folder / "model", encode_folder(storage, checkpoint, {}, "hf"))
    return [record.value for record in run.records if record.name == "loss"]


def check_distillation(report: Report) -> None:
    """Fine-tune a teacher, distill it into its base model, and compare the held-out KL divergences."""
    base = str(ModelSource(read_hub_access(os.environ)).fetch(MODEL).folder)
    lines = (FOLDER / "chats.jsonl").read_text(encoding="utf-8").splitlines(keepends=True)
    with TemporaryDirectory(prefix="distillation-") as name:
        scratch = Path(name)
        (scratch / "chats.jsonl").write_text("".join(lines[HELD_OUT:]), encoding="utf-8")
        params: Json = {"model": base, "data": str(scratch / "chats.jsonl")}
        train_and_export(scratch / "teacher", params, steps=TEACHER_STEPS, shards=1, shard_batch=4)
        teacher = str(scratch / "teacher" / "model")
        params |= {"objective": "distill", "teacher": teacher, "max_completion_length": COMPLETION_TOKENS}
        batches = {"shards": 2, "shard_batch": 8}
        losses = train_and_export(scratch / "student", params, steps=STUDENT_STEPS, **batches)
        request: Json = {"student": base, "distilled": str(scratch / "student" / "model"), "teacher": teacher}
        request["prompts"] = [json.loads(line)["messages"][:-1] for line in lines[:HELD_OUT]]
        request["length"] = COMPLETION_TOKENS
        found = run_torch(str(PEERS / "distillation_reference.py"), 1, [json.dumps(request)], timedelta(minutes=30))
    ratio = found["after"] / found["before"]
    report.row("distillation: loss of the last and the first step", losses[-1], losses[0], losses[-1] / losses[0])
    report.row("distillation: held-out KL per token, after and before", found["after"], found["before"], ratio)
    goal = f"a distilled student's held-out KL to its teacher is at most {MAX_KL_RATIO} × the initial one"
    report.goal(goal, ratio, ratio <= MAX_KL_RATIO)
