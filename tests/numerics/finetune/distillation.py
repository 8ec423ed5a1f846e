"""The tiny distillation jobs of the tests. Run this module to regenerate distillation.safetensors with PyTorch."""

import json
from datetime import timedelta
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
from safetensors.numpy import load_file, save_file

from benchmarks.peers.torch_run import run_torch
from tests.numerics.finetune.preferences import ALPHABET, FOLDER, write_model
from tests.numerics.finetune.rollouts import PROMPTS, describe_job
from workers.common.storage.checkpoints.index import TensorSpec
from workers.weights.formats import LazyTensor, encode_safetensors
from workers.weights.pretrained.files import index_weights

FIXTURE = FOLDER / "distillation.safetensors"
TEMPERATURE = 0.7
STUDENT_ROWS = 37
"""The tokenizer has 32 tokens, and the other rows are padding."""
STOP_TOKENS = 0, 1, 2, len(ALPHABET)
"""Of the fixed step: two of the teacher, the student's, and the tokenizer's, which is in the other partition."""


def write_teacher(name, parent, rows=STUDENT_ROWS):
    """Copy a model of this folder, with another number of rows in its tables, and further stop tokens."""
    folder = write_model(name, parent / "teacher")
    tensors = {}
    for key, tensor in index_weights([folder]).items():
        data = b"".join(map(bytes, tensor.read_chunks()))
        shape = tensor.shape
        if key.endswith(("embed_tokens.weight", "lm_head.weight")):
            data = (2 * data)[: len(data) // shape[0] * rows]
            shape = rows, shape[1]
        tensors[key] = LazyTensor(TensorSpec(tensor.dtype, shape), lambda data=data: iter([data]))
    (folder / "model.safetensors").write_bytes(b"".join(encode_safetensors(tensors, {"format": "pt"})))
    config = json.loads((folder / "config.json").read_bytes())
    config.get("text_config", config)["vocab_size"] = rows
    (folder / "config.json").write_text(json.dumps(config))
    (folder / "generation_config.json").write_text(json.dumps({"eos_token_id": [0, 99]}))  # no model has row 99
    return folder


def describe_distillation(folder, student, teacher, params, prompts=PROMPTS, **spec):
    """Write a job's files, and return its spec."""
    own = {"objective": "distill", "teacher": str(teacher), "reward": None}
    return describe_job(folder, student, own | params, prompts, **spec)


def describe_fixed_step(folder):
    """Return the spec of one step, and its completions. One has a padding row that the teacher lacks."""
    rng = np.random.default_rng(0)
    completions = [[*rng.integers(3, len(ALPHABET), row % 10).tolist(), len(ALPHABET)] for row in range(2, 14)]
    completions[1][1] = STUDENT_ROWS - 1
    for row, token in enumerate(STOP_TOKENS):
        completions[row][-1] = token
    completions[5].pop()  # truncated
    teacher = write_teacher("gemma3_text", folder, 34)
    params = {"temperature": TEMPERATURE, "parts": 2}
    return describe_distillation(folder, "llama", teacher, params, PROMPTS[:4], steps=1, shuffle=False), completions


if __name__ == "__main__":
    with TemporaryDirectory() as scratch:
        job, fixed = describe_fixed_step(Path(scratch))
        request = {"student": job["params"]["model"], "teacher": job["params"]["teacher"], "completions": fixed}
        request |= {"prompts": [each for each in PROMPTS[:4] for _ in range(job["params"]["group_size"])]}
        request |= {"temperature": TEMPERATURE, "stop_tokens": STOP_TOKENS, "gradients": f"{scratch}/gradients"}
        script = str(FOLDER / "reference_distillation.py")
        result = run_torch(script, [json.dumps(request)], timedelta(minutes=10))
        save_file(load_file(request["gradients"]) | {"kl": np.array([result["kl"]])}, FIXTURE)
