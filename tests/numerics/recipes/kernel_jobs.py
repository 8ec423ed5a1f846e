"""Small jobs on the CPU kernels, and their hashes on every CPU.

`kernel_jobs FOLDER` trains them and prints their hashes. `kernel_jobs FOLDER NAME` resumes one instead. A last
argument `--bf16` selects that precision.
"""

import json
import sys
from pathlib import Path

import numpy as np

from tests.numerics.finetune import distillation, preferences, rollouts
from tests.support.ranks.runs import resume_run, train
from workers.recipes.finetune import FOLDER as RECIPE

FIXTURES = Path(__file__).parents[1] / "finetune"
HASHES = {
    "LoRA": "e11ef33941e66ec482c7a45d072a1b3370de0a059999eea28bd90b443406ec83",
    "full": "b79f5e5bb3b2a9350f6ec34c4021c85f63dd9fd109ace9149287b141aec35774",
    "pretraining": "ba1352c6df3719e5b2ee8a9f29c8d24753f6488a0db029d0a51c46db69246216",
    "DPO": "8ff97c63570b7a358fb7de825cf2a2684d424134d3e8e0eac652b1d4c95fc12d",
    "GRPO": "c71191b0a57f8cf392b2c72b41240cb0c78d634dc371772235bf4b98428a14e0",
    "GRPO with latent attention": "c213dfa75f949f8a411cd469bbdeec3b08bb30e3d2ba42a105d6f575b3bfb96a",
    "distillation": "a91bfe2d9d5d383050d0da6b5cc099d61febba44d3bf1a792c07694abdb77639",
    "pretraining with experts": "a3bea6b0b93d5b3e2a6f4c798b9f44dfe078452c39a7a1e0c6c15acd6dc61127",
    "pretraining with DeltaNet": "6d93d82ee8aa38117cf9102a27de27c16d838d3a6a0196c69c714cbceac50f00",
}
"""The weights of kernel version 1. If a machine gets others, the guarantee does not hold on it: do not record them."""
BF16_HASHES = {
    "LoRA": "029e4e4acb419b388f5918d5b97aa9219cf8a5280aafd282de68ab1be369fc0f",
    "full": "c19da2a2e5fd09afffd6d419b8a45292432856b9895d27156e673b56422e4ffa",
    "pretraining": "3b4e5aeebcdbb4579131a9393b45a583ea322166989c39557cdd8b83e4409bb5",
    "DPO": "59380242d335a9542eebf12ac709bd0a1468867d1c3d94d31ac3ac5d37a69584",
    "GRPO": "a96c430db12d6baa1ddeb81a226cf10cc11c7e2559b2f5630f7f7640e3e704a0",
    "GRPO with latent attention": "ce179b7f602e372b80a54f9c6b015277317bcf7ec0f86c2c964717a647a9b9cc",
    "distillation": "499cc1324579df204aa49b332385c361f7e9fc20d9d271bb4585d3856d2112f8",
    "pretraining with experts": "cff3158b94f9321b8de38e8c80029de95edd877429d9bda5e16a6636f2ec2cdf",
    "pretraining with DeltaNet": "bfd87c9dead6a5bdab882632f2e59c47590f77591ee2d10905296d293ab5c112",
}
"""The same in bf16. They were recorded on one rank: those with a sigmoid router with AVX2, others with AVX512-BF16."""
BF16 = {"precision": {"compute": "bf16"}}
JOINT = "LoRA", "full", "pretraining"
"""The jobs whose micro-batches share a pass."""
WIDE = {"model_type": "qwen3", "vocab_size": 1201, "hidden_size": 70, "intermediate_size": 601, "num_hidden_layers": 2}
WIDE |= {"num_attention_heads": 4, "num_key_value_heads": 2, "head_dim": 18, "tie_word_embeddings": True}
SMALL = {"vocab_size": 1201, "hidden_size": 38, "intermediate_size": 41, "num_hidden_layers": 2}
SMALL |= {"num_attention_heads": 9, "num_key_value_heads": 9, "moe_intermediate_size": 37, "num_experts_per_tok": 9}
LATENT = {"model_type": "deepseek_v3", "q_lora_rank": 9, "kv_lora_rank": 7, "qk_nope_head_dim": 6, "v_head_dim": 6}
LATENT |= {"qk_rope_head_dim": 18, "n_routed_experts": 36, "n_group": 3, "topk_group": 2, "first_k_dense_replace": 1}
LATENT |= {"num_nextn_predict_layers": 1, "router_aux_loss_coef": 0.3}
DELTA_NET = {"model_type": "qwen3_5_moe_text", "layer_types": ["linear_attention", "full_attention"], "head_dim": 8}
DELTA_NET |= {"linear_num_key_heads": 9, "linear_num_value_heads": 18, "linear_key_head_dim": 5}
DELTA_NET |= {"linear_value_head_dim": 7, "num_experts": 35, "shared_expert_intermediate_size": 9}
CONFIGS = {
    "pretraining": WIDE,
    "pretraining with experts": SMALL | LATENT,
    "pretraining with DeltaNet": SMALL | DELTA_NET,
}
"""The summed axes are longer than a vector register, so that a sum of MindSpore would depend on the CPU."""
STEPS = 4


def write_records(path):
    """Write 17 records of different lengths that begin with the same nine tokens, as chats with a system prompt do."""
    rng = np.random.default_rng(0)
    rows = [[*range(9), *rng.integers(0, 37, rng.integers(20, 45)).tolist()] for _ in range(17)]
    records = ({"input_ids": ids, "labels": [-100] * 12 + ids[12:]} for ids in rows)
    path.write_text("".join(f"{json.dumps(record)}\n" for record in records))
    return str(path)


def describe_pairs(folder):
    """Return the options of DPO. Its model has a dense layer, and a load-balancing loss."""
    (path := folder / "pairs.jsonl").write_text("".join(f"{json.dumps(each)}\n" for each in preferences.list_pairs()))
    model = {"model": str(preferences.write_model("qwen3_moe", folder)), "config": {"norm_topk_prob": True}}
    return model | {"objective": "dpo", "data": str(path), "validation": 0}


def describe_rollouts(name, folder):
    """Return the spec of an on-policy job. The teacher has fewer rows than its student, and further stop tokens."""
    params = {"temperature": 0.7, "max_completion_length": 6}
    if name == "distillation":
        teacher = distillation.write_teacher("gemma3_text", folder, 34)
        return distillation.describe_distillation(folder, "qwen3", teacher, params | {"parts": 2})
    if name == "GRPO":
        return rollouts.describe_job(folder, "qwen3_5_moe", params | {"kl_beta": 0.1})
    return rollouts.describe_job(folder, "deepseek_v3", params | {"lora": 3, "lora_targets": "all-linear"})


def describe_job(name, folder, **params):
    """Return a job with clipping, a cosine schedule and weight decay. An epoch's third step is partial."""
    folder.mkdir(parents=True, exist_ok=True)
    common = {"kernels": 1, "learning_rate": 0.01, "warmup": 1, "weight_decay": 0.1, "clip_norm": 0.5}
    batches = {"shards": 7, "shard_batch": 1} if name in JOINT else {"shards": 2, "shard_batch": 3}
    if name in CONFIGS:
        np.save(folder / "tokens.npy", np.random.default_rng(0).integers(0, 1201, 4000, np.uint16))
        own = {"objective": "pretrain", "config": CONFIGS[name], "sources": {"drawn": str(folder / "tokens.npy")}}
        own |= {"length": 99, "end_token": 7, "z_loss": 0.01, "validation_samples": 0}
    elif name == "DPO":
        own = describe_pairs(folder)
    elif name not in JOINT:
        own = describe_rollouts(name, folder)["params"]
    else:
        own = {"model": str(FIXTURES / ("llama" if name == "LoRA" else "gemma3_text"))}
        own |= {"data": write_records(folder / "records.jsonl"), "validation": 0}
        own |= {"lora": 3, "lora_targets": "all-linear"} if name == "LoRA" else {}
    spec = {"params": common | own | params, "steps": STEPS, "epochs": None, "eval_on_start": False}
    return spec | batches


def train_job(name, folder, ranks=1, code=RECIPE, **spec):
    return train(code, ranks, folder, **describe_job(name, folder) | spec)


def pause_job(name, folder, **spec):
    """Train a job, and keep the checkpoint of its second step for `resume_job`."""
    train_job(name, folder, checkpoint={"keep_every": 2}, **spec)


def resume_job(name, folder, ranks=1, **spec):
    """Train the last steps again, and return the hash."""
    run = resume_run(RECIPE, ranks, folder, 2, **describe_job(name, folder) | spec)
    assert {record.step for record in run.ranks[0].records if record.name == "loss"} == {3, 4}
    return run.ranks[0].report.result.weights_sha256


if __name__ == "__main__":
    root = Path(sys.argv[1])
    precision = BF16 if sys.argv[-1] == "--bf16" else {}
    hashes = {name: resume_job(name, root / name, **precision) for name in sys.argv[2:] if name != "--bf16"}
    hashes = hashes or {name: train_job(name, root / name, **precision).result.weights_sha256 for name in HASHES}
    sys.stdout.write(json.dumps(hashes))
