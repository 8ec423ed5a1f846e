"""The fine-tuning recipe keeps its results with sharded weights: on CPUs, and with HCCL on the CANN emulator."""

import json

import numpy as np
import pytest

from tests.cann.node import create_node
from tests.numerics.devices.test_ascend_recipe import read_config
from tests.numerics.finetune.preferences import list_pairs, write_model
from tests.numerics.layouts.test_weight_sharding import CODE, summarize
from tests.numerics.recipes.test_finetune import FIXTURES, LORA
from tests.support.ranks.runs import train

pytestmark = [pytest.mark.mindspore, pytest.mark.timeout(900)]
EXPERT_ADAPTERS = {"lora": 3, "lora_targets": ["q_proj", "gate_proj", "down_proj"], "lora_dropout": 0.1}
TABLE = 37 * 32
MATRICES = 2 * 64 * 32 + 2 * 32 * 32 + 3 * 64 * 32


def longer(*values):
    return pytest.param(*values, marks=pytest.mark.endurance)


def describe_params(case, folder):
    rng = np.random.default_rng(0)
    documents = [{"input_ids": rng.integers(0, 37, 16).tolist()} for _ in range(20)]
    data = folder / "data.jsonl"
    data.write_text("".join(f"{json.dumps(each)}\n" for each in (list_pairs() if case == "dpo" else documents)))
    common = {"data": str(data), "validation": 0, "warmup": 0, "learning_rate": 0.01}
    if case == "dpo":
        return common | LORA | {"model": str(write_model("qwen3", folder)), "objective": "dpo"}
    common |= {"length": 16, "pack": True}
    config = read_config("qwen3") | {"tie_word_embeddings": False, "num_hidden_layers": 3, "layer_types": None}
    if case == "pretrain":
        sources = {name: str(folder / f"{name}.npy") for name in ("first", "second")}
        for path in sources.values():
            np.save(path, rng.integers(30, 37, 200))
        options = {"length": 16, "end_token": 36, "validation_samples": 0, "warmup": 0, "learning_rate": 0.01}
        return options | {"objective": "pretrain", "config": config, "sources": sources}
    if case == "full":
        return common | {"model": None, "config": config}
    return common | {"model": str(FIXTURES / "qwen3_moe")} | (EXPERT_ADAPTERS if case == "frozen experts" else {})


def compare(case, ranks, folder, kind="weights", **spec):
    """Return a run with sharded weights, or another `kind` of parallelism, after comparing it with one rank."""
    params = describe_params(case, folder) | ({"parts": ranks} if kind == "tensor" else {})
    spec |= {"program": "recipe:build", "params": params, "shard_batch": 1, "steps": 2}
    alone = train(CODE, 1, folder / "alone", **spec)
    sharded = train(CODE, ranks, folder / "sharded", layout={kind: ranks}, **spec)
    assert summarize(sharded.result, sharded.records) == summarize(alone.result, alone.records)
    return sharded


def compare_on_npus(case, ranks, folder, **spec):
    spec |= {"resources": {"npu": 1}, "precision": {"compute": "bf16"}, "transport": "hccl"}
    return compare(case, ranks, folder, environment=create_node(folder, ranks, tracing=False).variables, **spec)


@pytest.mark.parametrize(
    ("case", "execution"), [("dpo", "eager"), ("experts", "eager"), longer("frozen experts", "blocks")]
)
def test_cpus_keep_all_results(case, execution, tmp_path):
    compare(case, 2, tmp_path, execution=execution, shards=3)


def test_expert_parallelism_keeps_all_results(tmp_path):
    compare("experts", 2, tmp_path, "tensor", execution="eager", shards=2)


@pytest.mark.parametrize(("case", "ranks", "count"), [("full", 2, 4), ("pretrain", 2, 4), longer("full", 3, 7)])
def test_hccl_moves_bfloat16_and_keeps_all_results(case, ranks, count, tmp_path):
    records = compare_on_npus(case, ranks, tmp_path, shards=count).records
    last = [each for each in records if each.step == 2]
    assert max(each.value for each in last if each.name == "host_device_bytes") < 4 * MATRICES
    # The first and the last layer share buffers. The other layer and the tables are gathered once per step.
    rounds = -(-count // ranks)
    gradients = (3 * 2 * MATRICES + 6 * TABLE) * count * (ranks - 1) / ranks
    weights = (ranks - 1) * (6 * TABLE + 2 * MATRICES * (2 + 2 * rounds))
    sent = sum(each.value for each in last if each.name == "hccl_bytes")
    assert sent == pytest.approx(gradients + weights, rel=0.05)


@pytest.mark.endurance
@pytest.mark.parametrize("case", ["experts", "frozen experts"])
def test_hccl_keeps_the_results_of_experts(case, tmp_path):
    compare_on_npus(case, 2, tmp_path, shards=3, recompute="all" if case == "experts" else "none")
