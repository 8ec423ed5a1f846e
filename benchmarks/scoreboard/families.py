"""Steps of a mixture of experts and of Qwen3.5, beside transformers and peft.

The models have two layers of width 1,024 and generated weights. Their vocabulary is small, so the layers take nearly
all the time. The Qwen3-MoE has 64 experts of width 384 and top-4 routing; transformers runs it with grouped products,
which are faster than its loop. The Qwen3.5 has one Gated DeltaNet layer and one attention layer. Both frameworks train
on one thread, on one document of 1,024 tokens. PyTorch has glibc's default heap.
"""

from collections.abc import Iterator

import numpy as np

from benchmarks import recipe_jobs as jobs
from benchmarks.peers.torch_run import PEERS, call_torch
from benchmarks.report import Json
from benchmarks.scoreboard.model import Request, Result

SIZES: Json = {"vocab_size": 2048, "hidden_size": 1024, "num_hidden_layers": 2}
SIZES |= {"num_attention_heads": 8, "num_key_value_heads": 2, "intermediate_size": 3584}
MODELS: dict[str, Json] = {
    "qwen3_moe": {"num_experts": 64, "num_experts_per_tok": 4, "moe_intermediate_size": 384, "norm_topk_prob": True},
    "qwen3_5_text": {"linear_num_value_heads": 16, "layer_types": ["linear_attention", "full_attention"]},
}
CASES: dict[str, tuple[str, Json]] = {
    "qwen3.5": ("qwen3_5_text", {"lora": jobs.LORA_RANK, "lora_targets": ["q_proj", "v_proj", "in_proj_qkv"]}),
    "experts-lora": ("qwen3_moe", {"lora": jobs.LORA_RANK, "lora_targets": ["q_proj", "v_proj"]}),
    "experts-full": ("qwen3_moe", {"lora": 0}),
}
"""Each row's model and params, by rising memory, since the peer's runs share a process and its peak RSS."""
LENGTH = 1024
STEPS = 4


def measure(request: Request) -> Iterator[Result]:
    """Run the selected cases in transformers, and then in Muster."""
    jobs.confine_to_cores()
    scratch = request.scratch
    tokens = np.random.default_rng(0).integers(0, SIZES["vocab_size"], LENGTH + 1, np.int32)
    np.save(data := scratch / "tokens.npy", tokens)
    batches = jobs.write_batches(scratch, [{"input_ids": tokens.tolist()}] * STEPS, 1)
    shared = jobs.PLAIN_ADAMW | {"data": str(data), "length": LENGTH}
    cases = {row: case for row, case in CASES.items() if row in request.rows}
    params = {row: shared | own | {"model": str(scratch / model)} for row, (model, own) in cases.items()}
    calls = list[tuple[object, ...]]()
    for row, (model, _) in cases.items():
        save = "save_random_model", scratch / model, model, SIZES | MODELS[model], "2GB"
        calls += [] if save in calls else [save]
        calls.append(("train_model", params[row], batches, 1))
    runs = filter(None, call_torch(PEERS / "transformers_step.py", *calls))
    for row, theirs in zip(cases, runs, strict=True):
        ours = jobs.train_recipe(jobs.choose_spec(params[row], 1, STEPS), scratch)
        has_experts = row.startswith("experts")
        yield jobs.compare_steps(row, ours, "transformers", jobs.Training(**theirs), has_experts=has_experts)
