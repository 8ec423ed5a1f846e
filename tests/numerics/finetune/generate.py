"""Generates the fixtures in this folder: run `.venv-torch/bin/python -m tests.numerics.finetune.generate`.

Each model is saved in bfloat16. MODEL-RANK.npz holds its weights after full-batch training with transformers and, for
a LoRA rank above 0, merged by peft. Each document runs separately, so the reference involves no packing or padding.
For the models in SLIDING_MODELS, it also holds the losses, and the initial logits of the first document's start.
"""

import json
from pathlib import Path
from unittest.mock import patch

import numpy as np
import torch

from benchmarks.peers.finetune_reference import create_optimizer, load_model, save_random_model

FOLDER = Path(__file__).parent
SIZES = {"vocab_size": 37, "hidden_size": 12, "intermediate_size": 17, "num_hidden_layers": 2, "head_dim": 6}
SIZES |= {"num_attention_heads": 6, "num_key_value_heads": 3, "initializer_range": 0.3}
LLAMA3 = {"rope_type": "llama3", "rope_theta": 50.0, "factor": 8.0, "low_freq_factor": 1.0, "high_freq_factor": 4.0}
LLAMA3 |= {"original_max_position_embeddings": 48}  # one frequency in each of the three bands
MODELS = {
    "llama": {"rope_parameters": LLAMA3, "attention_bias": True, "mlp_bias": True, "tie_word_embeddings": True},
    "qwen2": {"rope_parameters": {"rope_type": "linear", "rope_theta": 20.0, "factor": 2.0}},
    "qwen3": {"rope_theta": 500.0, "pad_token_id": 30},
}
YARN = {"rope_type": "yarn", "rope_theta": 50.0, "factor": 4.0, "original_max_position_embeddings": 64}
YARN_OPTIONS = {"beta_fast": 3.0, "beta_slow": 0.5, "mscale": 1.5, "mscale_all_dim": 0.5}
QWEN_WINDOW = {"use_sliding_window": True, "sliding_window": 7, "max_window_layers": 1}
GEMMA_ROPE = {"full_attention": {"rope_type": "linear", "rope_theta": 90.0, "factor": 8.0}}
GEMMA_ROPE |= {"sliding_attention": {"rope_type": "default", "rope_theta": 20.0}}
SLIDING_MODELS = {
    "mistral": {"sliding_window": 5, "rope_parameters": YARN},
    "gemma3_text": {"sliding_window": 9, "sliding_window_pattern": 2, "num_hidden_layers": 3}
    | {"query_pre_attn_scalar": 11, "rope_parameters": GEMMA_ROPE},
    "qwen2-sliding": QWEN_WINDOW | {"rope_parameters": YARN | {"attention_factor": 0.8}},
    "qwen3-sliding": QWEN_WINDOW
    | {"layer_types": ["sliding_attention", "full_attention"], "head_dim": 12, "rope_parameters": YARN | YARN_OPTIONS},
}
PARAMS = {"learning_rate": 0.01, "warmup": 1, "weight_decay": 0.1}
LOGITS_LENGTH = 24


def save_model(name, config):
    save_random_model(FOLDER / name, name.partition("-")[0], SIZES | config, "6KB" if name == "qwen2" else "1GB")
    (FOLDER / name / "generation_config.json").unlink()


def train(name, rank, steps, dtype=torch.float32, **options):
    """Return the final weights, and the losses and initial logits."""
    model = load_model(FOLDER / name, rank, "all-linear", **options).to(dtype)
    losses = np.zeros(steps)
    logits = model(documents[0][:, :LOGITS_LENGTH]).logits[0].detach().numpy()
    optimizer, schedule = create_optimizer(model, PARAMS, steps)
    for step in range(steps):
        for ids in documents:
            loss = model(ids, labels=ids, num_items_in_batch=sum(each.numel() - 1 for each in documents)).loss
            loss.backward()
            losses[step] += loss.item()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        schedule.step()
        optimizer.zero_grad()
    weights = (model.merge_and_unload() if rank else model).named_parameters()
    return {key: np.float32(value.detach().numpy()) for key, value in weights}, {"losses": losses, "logits": logits}


torch.set_num_threads(1)
torch.manual_seed(0)
documents = [torch.randint(37, (1, length)) for length in (131, 3, 70, 4, 90, 2, 60, 55)]
documents[0][0, 2] = MODELS["qwen3"]["pad_token_id"]
(FOLDER / "tokens.jsonl").write_text("".join(json.dumps({"input_ids": ids[0].tolist()}) + "\n" for ids in documents))
for name, config in (MODELS | SLIDING_MODELS).items():
    save_model(name, config)
for name, rank in (("llama", 0), ("llama", 3), ("qwen2", 0), ("qwen3", 0), ("qwen3", 3)):
    np.savez(FOLDER / f"{name}-{rank}", **train(name, rank, 4)[0])
for name, ranks in {"mistral": (0, 3), "gemma3_text": (3,), "qwen2-sliding": (3,), "qwen3-sliding": (0,)}.items():
    for rank in ranks:
        weights, outputs = train(name, rank, 20)
        np.savez_compressed(FOLDER / f"{name}-{rank}", **weights, **outputs)
np.savez(FOLDER / "llama-3-head", **train("llama", 3, 4, modules_to_save=["lm_head"], ensure_weight_tying=True)[0])
# In float32, merely reordering the documents moves these weights by more than the tests' tolerance.
with patch.object(torch.Tensor, "float", torch.Tensor.double):  # the norms and the loss cast their inputs
    weights, outputs = train("gemma3_text", 0, 20, torch.float64)
np.savez_compressed(FOLDER / "gemma3_text-0", **weights, **outputs)
