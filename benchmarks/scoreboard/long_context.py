"""A LoRA step on one document of 4,096 tokens, beside TRL's SFTTrainer.

The model has generated weights, one of Qwen3-0.6B's 28 layers and a 28th of its vocabulary, so that the head has about
the same share of the work as in the whole model. Both frameworks train on one thread without recomputation, and every
token has a label. TRL keeps freed memory in a heap of huge pages. The second step is timed.
"""

from collections.abc import Iterator

import numpy as np

from benchmarks import recipe_jobs as jobs
from benchmarks.peers.torch_run import PEERS, call_torch
from benchmarks.scoreboard.model import Request, Result

QWEN3 = {"vocab_size": 151936 // 28, "hidden_size": 1024, "intermediate_size": 3072, "num_hidden_layers": 1}
QWEN3 |= {"num_attention_heads": 16, "num_key_value_heads": 8, "head_dim": 128, "tie_word_embeddings": True}
LENGTH = 4096
STEPS = 2


def measure(request: Request) -> Iterator[Result]:
    """Run each framework once."""
    jobs.confine_to_cores()
    model = request.scratch / "model"
    data = request.scratch / "tokens.npy"
    np.save(data, np.random.default_rng(0).integers(0, QWEN3["vocab_size"], LENGTH + 1, np.int32))
    params = jobs.PLAIN_ADAMW | {"model": str(model), "data": str(data), "length": LENGTH, "lora": jobs.LORA_RANK}
    calls = ("save_random_model", model, "qwen3", QWEN3, "2GB"), ("train_document", params, STEPS)
    _, theirs = call_torch(PEERS / "trl_trainers.py", *calls, heap="huge pages")
    ours = jobs.train_recipe(jobs.choose_spec(params, 1, STEPS), request.scratch)
    yield jobs.compare_steps("long-context", ours, "TRL", jobs.Training(**theirs))
