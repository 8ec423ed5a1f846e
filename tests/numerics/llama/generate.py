"""Generates the fixtures in this folder with transformers: run it with .venv-torch/bin/python.

Each model is saved in bfloat16. NAME.npz holds its weights after three full-batch steps of AdamW.
"""

from pathlib import Path

import numpy as np
import torch
from transformers import LlamaConfig, LlamaForCausalLM

FOLDER = Path(__file__).parent
SIZES = {"vocab_size": 37, "hidden_size": 12, "head_dim": 4, "intermediate_size": 15, "num_hidden_layers": 2}
HEADS = {"num_attention_heads": 6, "num_key_value_heads": 3, "rope_theta": 500.0}

torch.manual_seed(0)
tokens = torch.randint(37, (6, 8))
np.save(FOLDER / "tokens.npy", tokens.numpy())
for name, shard_size in (("tied", "1GB"), ("untied", "5KB")):
    model = LlamaForCausalLM(LlamaConfig(**SIZES, **HEADS, tie_word_embeddings=name == "tied", initializer_range=0.3))
    for parameter in model.parameters():
        if parameter.ndim == 1:
            parameter.data.uniform_(0.5, 1.5)
    model.bfloat16().save_pretrained(FOLDER / name, max_shard_size=shard_size)
    (FOLDER / name / "generation_config.json").unlink()
    model = LlamaForCausalLM.from_pretrained(FOLDER / name, dtype=torch.float32)
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    for _ in range(3):
        model(tokens, labels=tokens).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    np.savez(FOLDER / name, **{key: value.detach().numpy() for key, value in model.named_parameters()})
