"""With the default options, pretraining on real text keeps the experts in use, as transformers counts them."""

import json
import subprocess
from pathlib import Path

import numpy as np
import pytest

from benchmarks.peers.torch_run import FOR_EXPORTS, install_packages
from tests.numerics.training.test_export import open_checkpoint
from tests.support.datasets.real_texts import write_tokens
from tests.support.ranks.runs import train
from workers.recipes.finetune import FOLDER
from workers.weights.huggingface.folder import encode_folder
from workers.weights.reading import write_files

pytestmark = [pytest.mark.mindspore, pytest.mark.endurance]
COMMON = {"hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 3, "num_attention_heads": 1}
COMMON |= {"num_experts_per_tok": 2, "moe_intermediate_size": 32, "tie_word_embeddings": True, "vocab_size": 1024}
QWEN = {"model_type": "qwen3_moe", "num_key_value_heads": 1, "head_dim": 32, "num_experts": 8, "norm_topk_prob": True}
DEEPSEEK = {"model_type": "deepseek_v3", "q_lora_rank": None, "kv_lora_rank": 16, "first_k_dense_replace": 1}
DEEPSEEK |= {"qk_rope_head_dim": 16, "qk_nope_head_dim": 16, "v_head_dim": 32}
DEEPSEEK |= {"n_routed_experts": 16, "n_group": 4, "topk_group": 2}
STEPS = 500
LENGTH = 128
SOURCE_BYTES = 2 << 20
ROUTED_SAMPLES = 50
IDLE_SHARE = 0.1
"""An expert is idle if it gets less than this fraction of an even share."""
MAX_IDLE_FRACTION = 0.1


def count_routed_tokens(model, sources):
    """Return the tokens by layer and expert, for evenly spaced samples of each source."""
    samples = [part[:LENGTH].tolist() for file in sources for part in np.array_split(np.load(file), ROUTED_SAMPLES)]
    command = [install_packages(FOR_EXPORTS), "-I", Path(__file__).parents[1] / "finetune/expert_routing.py"]
    output = subprocess.check_output(command, input=json.dumps({"folder": str(model), "samples": samples}), text=True)
    return np.array(json.loads(output.splitlines()[-1]))


@pytest.mark.parametrize("config", [QWEN, DEEPSEEK], ids=["balancing loss", "router bias"])
def test_few_experts_are_idle_in_any_layer(config, tmp_path):
    params = {"objective": "pretrain", "config": COMMON | config, "length": LENGTH, "validation_samples": 0}
    params |= write_tokens(tmp_path, SOURCE_BYTES, COMMON["vocab_size"])
    spec = {"params": params, "epochs": None, "steps": STEPS, "shards": 1, "shard_batch": 4}
    run = train(FOLDER, 1, tmp_path, **spec)
    write_files(tmp_path / "hf", encode_folder(*open_checkpoint(tmp_path), spec, "hf"))
    counts = count_routed_tokens(tmp_path / "hf", params["sources"].values())
    is_idle = counts < IDLE_SHARE * counts.mean(1, keepdims=True)
    assert is_idle.mean(1).max() <= MAX_IDLE_FRACTION, counts
    assert "note_idle_experts" not in [record.name_parts["kind"] for record in run.records if record.name_parts]
