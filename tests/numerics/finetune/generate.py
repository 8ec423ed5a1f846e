"""Generates the fixtures in this folder: run `.venv-torch/bin/python -m tests.numerics.finetune.generate`.

Each model is saved in bfloat16. MODEL-RANK.npz holds its weights after full-batch training with transformers and, for
a LoRA rank above 0, merged by peft. Each document runs separately, so the reference involves no packing or padding.
"""

import json
from pathlib import Path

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
PARAMS, STEPS = {"learning_rate": 0.01, "warmup": 1, "weight_decay": 0.1}, 4

torch.set_num_threads(1)
torch.manual_seed(0)
documents = [torch.randint(37, (1, length)) for length in (131, 3, 70, 4, 90, 2, 60, 55)]
documents[0][0, 2] = MODELS["qwen3"]["pad_token_id"]
(FOLDER / "tokens.jsonl").write_text("".join(json.dumps({"input_ids": ids[0].tolist()}) + "\n" for ids in documents))
for name, config in MODELS.items():
    save_random_model(FOLDER / name, name, SIZES | config, "6KB" if name == "qwen2" else "1GB")
    (FOLDER / name / "generation_config.json").unlink()
for name, rank in (("llama", 0), ("llama", 3), ("qwen2", 0), ("qwen3", 0), ("qwen3", 3)):
    model = load_model(FOLDER / name, rank, "all-linear")
    optimizer, schedule = create_optimizer(model, PARAMS, STEPS)
    for _ in range(STEPS):
        for ids in documents:
            model(ids, labels=ids, num_items_in_batch=sum(each.numel() - 1 for each in documents)).loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        schedule.step()
        optimizer.zero_grad()
    weights = (model.merge_and_unload() if rank else model).named_parameters()
    np.savez(FOLDER / f"{name}-{rank}", **{key: value.detach().numpy() for key, value in weights})
