"""Small jobs on the CPU kernels, and their hashes on every CPU.

`kernel_jobs FOLDER` trains them and prints their hashes. `kernel_jobs FOLDER NAME` resumes one instead.
"""

import json
import sys
from pathlib import Path

import numpy as np

from tests.fork_servers import SERVERS
from workers.common.local_spec import read_spec
from workers.local import LocalRun, run_local
from workers.recipes.finetune import FOLDER as RECIPE

FIXTURES = Path(__file__).with_name("finetune")
HASHES = {
    "LoRA": "e11ef33941e66ec482c7a45d072a1b3370de0a059999eea28bd90b443406ec83",
    "full": "b79f5e5bb3b2a9350f6ec34c4021c85f63dd9fd109ace9149287b141aec35774",
    "pretraining": "ba1352c6df3719e5b2ee8a9f29c8d24753f6488a0db029d0a51c46db69246216",
}
"""The weights of kernel version 1. If a machine gets others, the guarantee does not hold on it: do not record them."""
WIDE = {"model_type": "qwen3", "vocab_size": 1201, "hidden_size": 70, "intermediate_size": 601, "num_hidden_layers": 2}
WIDE |= {"num_attention_heads": 4, "num_key_value_heads": 2, "head_dim": 18, "tie_word_embeddings": True}
STEPS = 4


def write_records(path):
    """Write 17 records of different lengths that begin with the same nine tokens, as chats with a system prompt do."""
    rng = np.random.default_rng(0)
    rows = [[*range(9), *rng.integers(0, 37, rng.integers(20, 45)).tolist()] for _ in range(17)]
    records = ({"input_ids": ids, "labels": [-100] * 12 + ids[12:]} for ids in rows)
    path.write_text("".join(f"{json.dumps(record)}\n" for record in records))
    return str(path)


def describe_job(name, folder, **params):
    """Return a job with clipping, a cosine schedule and weight decay. An epoch's third step is partial."""
    folder.mkdir(parents=True, exist_ok=True)
    common = {"kernels": 1, "learning_rate": 0.01, "warmup": 1, "weight_decay": 0.1, "clip_norm": 0.5}
    if name == "pretraining":
        np.save(folder / "tokens.npy", np.random.default_rng(0).integers(0, 1201, 4000, np.uint16))
        own = {"objective": "pretrain", "config": WIDE, "sources": {"drawn": str(folder / "tokens.npy")}}
        own |= {"length": 99, "end_token": 7, "z_loss": 0.01, "validation_samples": 0}
    else:
        own = {"model": str(FIXTURES / ("llama" if name == "LoRA" else "gemma3_text"))}
        own |= {"data": write_records(folder / "records.jsonl"), "validation": 0}
        own |= {"lora": 3, "lora_targets": "all-linear"} if name == "LoRA" else {}
    spec = {"params": common | own | params, "steps": STEPS, "epochs": None, "eval_on_start": False}
    return spec | {"shards": 7, "shard_batch": 1}


def train_job(name, folder, ranks=1, code=RECIPE, **spec):
    return run_local(read_spec(code) | describe_job(name, folder) | spec, code, ranks, folder, servers=SERVERS)


def pause_job(name, folder):
    """Train a job, and keep the checkpoint of its second step for `resume_job`."""
    train_job(name, folder, checkpoint={"keep_every": 2})


def resume_job(name, folder, ranks=1, **spec):
    """Train the last steps again, and return the hash."""
    run = LocalRun(read_spec(RECIPE) | describe_job(name, folder) | spec, RECIPE, ranks, folder, SERVERS)
    run.below = 2
    try:
        run.wait_all(("ready",))
        run.send_plan(1)
        run.wait_all(("finished",), 1)
    finally:
        run.end()
    assert {record.step for record in run.ranks[0].records if record.name == "loss"} == {3, 4}
    return run.ranks[0].report.result.weights_sha256


if __name__ == "__main__":
    root = Path(sys.argv[1])
    hashes = {name: resume_job(name, root / name) for name in sys.argv[2:]}
    hashes = hashes or {name: train_job(name, root / name).result.weights_sha256 for name in HASHES}
    sys.stdout.write(json.dumps(hashes))
