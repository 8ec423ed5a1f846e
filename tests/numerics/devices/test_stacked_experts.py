"""Stacked experts on the CANN emulator. test_families.py compares them with transformers."""

import json
from contextlib import closing
from unittest.mock import patch

import pytest

from tests.cann.node import create_node
from tests.cann.traces import record
from tests.cann.worker import Worker
from tests.numerics.devices.device_rollouts import describe_batch, run_rollouts
from tests.numerics.layouts.test_weight_sharding import CODE
from tests.numerics.recipes.recipe_micro_batch import COMPARE_ONCE, RECIPE, start_runtime, summarize
from tests.numerics.recipes.recipe_runs import train_with_disruptions
from tests.numerics.recipes.test_adapters import export_both
from tests.numerics.recipes.test_dpo import list_values
from tests.numerics.recipes.test_finetune import FIXTURES, LORA, describe_job
from tests.support.ranks.runs import train
from workers.common.local_spec import checked, read_spec, work_of
from workers.common.wire.activity import ActivityPage
from workers.rank.preparation import prepare

pytestmark = [pytest.mark.mindspore, pytest.mark.timeout(900)]
ON_NPU = {"resources": {"npu": 1}, "precision": {"compute": "bf16"}}
STACKED = {"stack_experts": True}
SHARDED = {"program": "recipe:build", "layout": {"weights": 2}, "transport": "hccl", "recompute": "all"}
FEW_TOKENS = {"data": str(FIXTURES / "few_tokens.jsonl"), "pack": False}


@pytest.fixture(scope="module")
def worker(tmp_path_factory):
    with closing(Worker(create_node(tmp_path_factory.mktemp("node")))) as started:
        started.call(start_runtime)
        yield started


def record_step(spec, folder):
    """Return the traces of two micro-batches with their accumulation, and of the update."""
    with COMPARE_ONCE, patch("workers.rank.preparation.blocks.store_cost_profile"):
        step = prepare(work_of(checked(read_spec(RECIPE) | spec, 1), RECIPE, 0, "")).step
    with record() as passes:
        step.compute(0, (0, 2), ActivityPage(folder / "activity"), lambda: None)
    step.model.reduced[...] = 1
    with record() as update:
        step.apply(0)
    return summarize(passes), summarize(update)


def test_a_step_that_trains_all_experts_has_the_same_launches_for_4_and_16(worker, tmp_path):
    config = json.loads((FIXTURES / "qwen3_moe" / "config.json").read_bytes())
    config |= {"num_hidden_layers": 1, "mlp_only_layers": [], "moe_intermediate_size": 32}

    def record_for(count):
        params = STACKED | FEW_TOKENS | {"config": config | {"num_local_experts": count}, "parts": 2}
        return worker.call(record_step, describe_job(None, params, shards=2, shard_batch=1, **ON_NPU), tmp_path)

    few, many = map(record_for, (4, 16))
    for _, update in few, many:  # the norm halves the largest small tensor until one value is left
        assert update.kernels.pop("aclnnReduceSum") <= 20
    assert [each.kernels for each in few] == [each.kernels for each in many]
    passes, _ = many
    routing = {name: count for name, count in passes.kernels.items() if "Moe" in name}
    assert routing == {f"aclnnMoeToken{name}{grad}": 4 for name in ("Permute", "Unpermute") for grad in ("", "Grad")}
    assert passes.kernels["aclnnGroupedMatmulV4"] == 4 * 2 * 3
    assert not passes.compiled_kernels


def test_rollouts_sample_what_training_computes(worker, tmp_path):
    found = worker.call(run_rollouts, describe_batch(tmp_path, "qwen3_moe", STACKED | LORA, "bf16"))
    assert found.numeric_class["token_permutation"] == found.numeric_class["joined_swiglu"] == "fused"
    assert found.metrics["sampler_mismatch"] < 0.03
    assert max(found.layer_launches) <= 58
    gate_up = found.training.readers[5, 2 * 7 * 32, 12] | found.training.readers[5, 12, 2 * 7 * 32]
    assert gate_up == {"aclnnGroupedMatmulV4"}, "frozen experts are neither copied nor converted"
    assert (found.token.synchronizations, found.compiled_kernels) == (1, set())


@pytest.mark.endurance
@pytest.mark.parametrize("params", [{}, LORA], ids=["full", "lora"])
def test_layouts_transports_and_a_kill_keep_the_hash(tmp_path, params):
    params = params | STACKED | FEW_TOKENS | {"parts": 2, "learning_rate": 0.002}
    spec = describe_job("qwen3_moe", params, shards=2, shard_batch=1, epochs=None, steps=16, **ON_NPU)
    spec["environment"] = create_node(tmp_path, 2, tracing=False).variables
    alone = train(RECIPE, 1, tmp_path / "alone", conformance="on", **spec).result
    assert [each.outcome for each in alone.conformance] == ["passed"], alone.conformance
    for transport in "host", "hccl":
        assert train_with_disruptions(tmp_path / transport, spec | {"transport": transport}) == alone.weights_sha256
    sharded = train(CODE, 2, tmp_path / "sharded", **spec, **SHARDED)
    assert sharded.result.weights_sha256 == alone.weights_sha256


@pytest.mark.endurance
def test_an_exported_adapter_is_continued_with_and_without_stacks(tmp_path):
    """The continued jobs run portable code, because the fused kernels of experts are refused."""
    node = create_node(tmp_path, tracing=False)
    common = FEW_TOKENS | {"validation_data": FEW_TOKENS["data"], "parts": 2, "warmup": 0}
    spec = {"epochs": 2, "shards": 1, "shard_batch": 2, "resources": {"npu": 1}, "environment": node.variables}
    first = train(RECIPE, 1, tmp_path, **describe_job("qwen3_moe", common | STACKED | LORA, **spec))
    initial, *_, final = list_values(first, "eval_loss")
    assert final < initial - 0.01
    export_both(tmp_path)
    node.inject("wrong_results", 0, kernel="UnpermuteGrad|SplitK")
    losses = []
    for is_stacked in True, False:
        params = common | {"adapter": str(tmp_path / "peft"), "stack_experts": is_stacked}
        continued = train(RECIPE, 1, tmp_path / str(is_stacked), **describe_job("qwen3_moe", params, **spec))
        losses.append(list_values(continued, "eval_loss"))
        assert continued.reports[0].numeric_class["grouped_matmul"] == "portable"
        assert continued.reports[0].numeric_class.get("token_permutation") == ("portable" if is_stacked else None)
    assert losses[0][0] == pytest.approx(final, abs=1e-5)
    assert losses[0] == pytest.approx(losses[1], abs=1e-4)
