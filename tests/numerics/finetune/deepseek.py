"""The job that pretrains a tiny DeepSeek with multi-token prediction, while the routers' bias changes."""

import json

import numpy as np

from tests.numerics.finetune.pretraining import END_TOKEN, FOLDER, draw_tokens


def describe_job(folder, **spec):
    """Return the spec. Two replicas share its three micro-batches unevenly."""
    folder.mkdir(parents=True, exist_ok=True)
    np.save(folder / "tokens.npy", draw_tokens())
    config = json.loads((FOLDER / "deepseek_v3" / "config.json").read_bytes()) | {"num_nextn_predict_layers": 1}
    params = {"objective": "pretrain", "config": config, "sources": {"all": str(folder / "tokens.npy")}}
    params |= {"length": 12, "end_token": END_TOKEN, "validation_samples": 1, "parts": 2}
    params |= {"learning_rate": 0.003, "bias_update_rate": 0.02}
    return {"params": params, "epochs": None, "steps": 12, "shards": 3, "shard_batch": 1} | spec
