"""Creates the random models in this folder: run `.venv-torch/bin/python -m tests.numerics.finetune.generate`.

Each is saved in bfloat16. Existing models are kept, because the references of the other generators depend on them.
"""

from pathlib import Path

import torch

from benchmarks.peers.finetune_reference import save_random_model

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

for name, config in (MODELS | SLIDING_MODELS).items():
    if not (FOLDER / name).exists():
        torch.manual_seed(0)
        save_random_model(FOLDER / name, name.partition("-")[0], SIZES | config, "6KB" if name == "qwen2" else "1GB")
        (FOLDER / name / "generation_config.json").unlink()
