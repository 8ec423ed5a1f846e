"""Experts and Gated DeltaNet on MindSpore's Ascend plugin and the CANN emulator, compared with the CPU in fp32."""

import json
import pickle
from functools import cache, partial
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import mindspore as ms
import numpy as np
import pytest
from mindspore import Parameter, Tensor, nn

from benchmarks.emulated.models import MOONLIGHT_IN_GROUPS
from tests.cann.node import create_node
from tests.cann.traces import record
from tests.cann.worker import Worker
from tests.numerics.recipes.recipe_micro_batch import COMPARE_ONCE, run_micro_batch, start_runtime, summarize
from tests.numerics.recipes.test_finetune import FIXTURES, LORA
from tests.numerics.recipes.test_sparse_layers import draw_delta_rule_case
from tests.support.ranks.forked import run_module
from tests.support.ranks.runs import list_selected
from workers.compute.cells.precision import COMPUTE_DTYPES
from workers.compute.device.arrays import LINK
from workers.compute.device.interface import get_target
from workers.compute.device.runtime import is_cpu_target
from workers.compute.operators import ascend, grouped, routing
from workers.compute.operators.fused import OperatorSelector, draw_tensors
from workers.program import Context
from workers.rank_hooks import RankHooks
from workers.recipes.finetune.models import read_config
from workers.recipes.finetune.models.backends import ascend_routing, select_backend
from workers.recipes.finetune.models.backends.ascend_delta_rule import CHUNK_SIZE, BatchedDeltaRule
from workers.recipes.finetune.models.delta_net import create_delta_net
from workers.recipes.finetune.models.experts import MixtureOfExperts, mark_tokens
from workers.recipes.finetune.models.scope import Scope
from workers.recipes.finetune.parsing import read_params

pytestmark = pytest.mark.mindspore


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    return create_node(tmp_path_factory.mktemp("node"))


@pytest.fixture(scope="module")
def worker(node):
    """Building a program changes MindSpore's settings, so these tests do not share the `npu` fixture's process."""
    worker = Worker(node)
    worker.call(start_runtime)
    yield worker
    worker.close()


class PlainSum(nn.CellList):
    def construct(self, *inputs):
        first, *others = (part(*inputs) for part in self)
        return sum(others, first)


@COMPARE_ONCE
def create_layer(kind, compute, params):
    """Return a layer of the Qwen3.5-MoE fixture with random weights, outside a rank."""
    selector = OperatorSelector(compute)
    hooks = RankHooks(
        make_sum=PlainSum,
        make_grouped_linear=partial(grouped.GroupedLinear, selector),
        make_stacked_linear=partial(grouped.StackedLinear, selector),
        select_routing=partial(routing.select_routing, selector),
        bind_stack=lambda *_, **__: None,
        select_operator=partial(ascend.select_operator, selector),
        operators=selector,
        bind_weight=lambda *_, **__: None,
        request_half_storage=lambda _: None,
    )
    params = read_params({"data": "unused.jsonl", "model": "unused"} | params)
    config = read_config(json.loads((FIXTURES / "qwen3_5_moe" / "config.json").read_bytes()), params)[1]
    scope = Scope(select_backend(Context(0, {}, Path(), hooks), params), config, params)
    layer = MixtureOfExperts(scope, config.experts) if kind == "experts" else create_delta_net(scope, config.delta_net)
    layer.update_parameters_name("layer.")
    rng = np.random.default_rng(0)
    for _, weight in sorted(layer.parameters_and_names()):
        weight.set_data(Tensor(rng.normal(0, 0.3, weight.shape).astype(np.float32)))
        weight.assign_value(weight.to(get_target()))
    return layer.set_train()


def run_layer(kind, compute, length, max_groups=grouped.MAX_FUSED_GROUPS, **params):
    """Return the outputs and gradients for two samples of packed documents, and on an NPU the trace of a second run."""
    with patch.object(LINK, "is_copying", not is_cpu_target()), patch.object(grouped, "MAX_FUSED_GROUPS", max_groups):
        layer = create_layer(kind, compute, params)
        tokens = np.arange(length, dtype=np.int32)
        positions = Tensor(np.stack([tokens % (length - 2), tokens % 50 * (tokens < length - 3)]))
        x, gradient = draw_tensors([(2 * length, 12)] * 2)
        positions, x, gradient = (each.to(get_target()) for each in (positions, x, gradient))
        if kind == "experts":
            positions = mark_tokens(positions) if is_cpu_target() else ascend_routing.mark_tokens(positions)

        def compute_loss(x):
            outputs = layer(x.astype(COMPUTE_DTYPES[compute]), positions)
            y, load = outputs if kind == "experts" else (outputs, gradient)
            return (y * gradient).sum() + (load * load).sum(), y

        if compute == "bf16":
            compute_loss = ms.amp.auto_mixed_precision(compute_loss, "auto", ms.bfloat16)
        weights = [weight for _, weight in sorted(layer.parameters_and_names()) if weight.requires_grad]
        differentiate = ms.value_and_grad(compute_loss, 0, weights, has_aux=True)
        outputs, (d_x, d_weights) = differentiate(x)
        values = [each.float().asnumpy() for each in (*outputs, d_x, *d_weights)]
        if not LINK.is_copying:
            return SimpleNamespace(values=values)
        with record() as trace:
            differentiate(x)
    return SimpleNamespace(values=values, trace=summarize(trace))


def assert_close(found, expected, tolerance):
    floor = 1e-2 * np.median([*map(np.linalg.norm, expected)])
    for index, (left, right) in enumerate(zip(found, expected, strict=True)):
        assert np.linalg.norm(left - right) <= tolerance * max(np.linalg.norm(right), floor), index


@pytest.mark.parametrize("max_groups", [grouped.MAX_FUSED_GROUPS, 0], ids=["fused", "portable"])
@pytest.mark.parametrize("params", [{}, LORA | {"parts": 2}], ids=["full", "lora in partitions"])
def test_experts_match_the_cpu_when_some_have_no_tokens(worker, params, max_groups):
    params = params | {"config": {"num_experts": 23}}  # more than the 20 choices
    found = worker.call(run_layer, "experts", "fp32", 5, max_groups, **params)
    assert_close(found.values, run_layer("experts", "fp32", 5, **params).values, 1e-4)
    assert ("aclnnGroupedMatmulV4" in found.trace.kernels) == bool(max_groups)


@pytest.mark.parametrize("params", [{}, LORA | {"parts": 2}], ids=["full", "lora in partitions"])
def test_an_expert_layer_has_the_same_kernels_for_4_and_16_experts_and_never_waits(worker, params):
    few, many = (
        worker.call(run_layer, "experts", "bf16", 9, config={"num_experts": n}, **params).trace for n in (4, 16)
    )
    assert few.kernels == many.kernels
    assert many.kernels["aclnnGroupedMatmulV4"] == (2 * 3 * (2 + 3 + 3) if params else 3 * 3)
    assert (many.synchronizations, many.transfers, many.compiled_kernels) == (0, 0, {})
    assert many.flops.keys() == {"bfloat16"}


def test_stacked_experts_match_the_cpu_without_the_grouped_kernel(worker):
    params = STACKED | {"config": {"num_experts": 23}, "parts": 2}
    found = worker.call(run_layer, "experts", "fp32", 5, 0, **params)
    assert_close(found.values, run_layer("experts", "fp32", 5, **params).values, 1e-4)
    assert "aclnnGroupedMatmulV4" not in found.trace.kernels


def test_the_portable_gradients_of_experts_follow_the_precision(worker):
    portable = worker.call(run_layer, "experts", "bf16", 9, 0)
    assert portable.trace.flops.keys() == {"bfloat16"}
    assert_close(portable.values, worker.call(run_layer, "experts", "bf16", 9).values, 1e-2)


def multiply_with_a_list_of_sizes():
    x, *weights = draw_tensors([(9, 5), *[(7, 5)] * 3])
    with COMPARE_ONCE, patch.object(LINK, "is_copying", not is_cpu_target()):
        cell = grouped.GroupedLinear(OperatorSelector("bf16"), [*map(Parameter, weights)])
        return cell.is_fused, cell(x, [3, 0, 4]).asnumpy()


def test_a_list_of_sizes_gives_float32_and_zeros_after_the_last_group(worker):
    is_fused, found = worker.call(multiply_with_a_list_of_sizes)
    assert is_fused
    assert found.dtype == np.float32
    assert not found[7:].any()
    assert_close([found], [multiply_with_a_list_of_sizes()[1]], 1e-2)


def choose_three(probabilities):
    return ascend_routing.TopChoices(3)(Tensor(probabilities))[1].tolist()


def test_ties_go_to_the_lower_expert(worker):
    probabilities = np.zeros((2, 64), np.float32)
    probabilities[1, [50, 7, 33, 20]] = 2, 1, 1, 1
    assert worker.call(choose_three, probabilities) == [[0, 1, 2], [50, 7, 20]]


@pytest.mark.parametrize(("length", "params"), [(2 * CHUNK_SIZE + 11, {}), (3, LORA | {"parts": 2})])
def test_a_delta_net_layer_matches_the_cpu(worker, length, params):
    found = worker.call(run_layer, "delta", "fp32", length, **params)
    assert_close(found.values, run_layer("delta", "fp32", length, **params).values, 2e-4)


def test_a_delta_net_layer_has_two_kernels_per_chunk_and_never_waits(worker):
    short, long = (worker.call(run_layer, "delta", "bf16", chunks * CHUNK_SIZE).trace for chunks in (2, 4))
    assert long.kernels.total() - short.kernels.total() == 2 * 2
    assert short.kernels.total() <= 300
    assert (long.synchronizations, long.transfers, long.compiled_kernels) == (0, 0, {})


def run_rule_in_mixed_precision(inputs):
    rule = BatchedDeltaRule(inputs[0].shape[3])
    run = ms.amp.auto_mixed_precision(lambda *heads: rule(*heads), "auto", ms.bfloat16)  # noqa: PLW0108
    return run(*(Tensor(each.swapaxes(1, 2).copy()) for each in inputs)).asnumpy().swapaxes(1, 2)


@pytest.mark.parametrize("spread", [1, 1e-3], ids=["random keys", "repeated keys"])
def test_the_delta_rule_follows_the_recurrence_in_float32_under_bf16(worker, spread):
    inputs, expected = draw_delta_rule_case(spread)
    np.testing.assert_allclose(worker.call(run_rule_in_mixed_precision, inputs), expected, atol=2e-5)


ALL_EXPERTS = {"config": {"num_experts_per_tok": 5}}
"""Otherwise, bf16 would decide near ties differently."""
ALL_GROUPS = {"config": {"num_experts_per_tok": 6, "n_group": 3, "topk_group": 3}}
STACKED = {"stack_experts": True}
TOLERANCES = {"fp32": 2e-4, "fp16": 0.04, "bf16": 0.1}
MODELS = {
    "qwen3_moe": ("qwen3_moe", "fp32", {"parts": 3}),
    "qwen3_moe-bf16": ("qwen3_moe", "bf16", ALL_EXPERTS | STACKED),
    "qwen3_5": ("qwen3_5_text", "fp32", {}),
    "qwen3_5-fp16": ("qwen3_5_text", "fp16", LORA),
    "qwen3_5_moe": ("qwen3_5_moe", "fp32", LORA | {"parts": 2}),
    "deepseek_v3": ("deepseek_v3", "fp32", {"parts": 2, "bias_update_rate": 0.01}),
    "deepseek_v3-bf16": ("deepseek_v3", "bf16", ALL_GROUPS | LORA | STACKED),
    "glm4-bf16": ("glm4", "bf16", LORA | {"parts": 2}),
    "glm4_moe": ("glm4_moe", "fp32", LORA),
    "glm4_moe-bf16": ("glm4_moe", "bf16", ALL_GROUPS),
    "glm4_moe_lite-bf16": ("glm4_moe_lite", "bf16", ALL_GROUPS),
    "frozen-experts": ("qwen3_5_moe", "bf16", ALL_EXPERTS | {"lora": 3}),
}


def describe_model(case, is_npu):
    """Return a spec whose micro-batch has two samples of 71 tokens, with several documents and padding."""
    model, compute, params = MODELS[case]
    params = {"model": str(FIXTURES / model), "data": str(FIXTURES / "tokens.jsonl"), "validation": 0} | params
    spec = {"params": params | {"length": 71, "pack": True}, "shards": 1, "shard_batch": 2, "eval_on_start": False}
    precision = {"compute": compute} | ({"loss_scale": 1} if compute == "fp16" else {})
    return spec | ({"resources": {"npu": 1}, "precision": precision} if is_npu else {"execution": "eager"})


def run_without_profile(spec):
    with patch("workers.rank.preparation.blocks.store_cost_profile"):
        return run_micro_batch(spec)


@pytest.fixture(scope="module")
def run_model(worker):
    return cache(lambda case: worker.call(run_without_profile, describe_model(case, is_npu=True)))


@pytest.fixture(scope="module")
def expected(request, tmp_path_factory):
    cases = [case for case in MODELS if case in list_selected(request, "expected")]
    folder = tmp_path_factory.mktemp("cpu")
    specs = json.dumps([describe_model(case, is_npu=False) for case in cases])
    run_module("tests.numerics.recipes.recipe_micro_batch", specs, folder=folder)
    return dict(zip(cases, pickle.loads((folder / "results.pickle").read_bytes()), strict=True))


@pytest.mark.parametrize(
    "case", [pytest.param(case, marks=[] if case == "frozen-experts" else pytest.mark.sample(1)) for case in MODELS]
)
def test_a_models_loss_and_gradients_match_the_cpu(run_model, expected, case):
    found = run_model(case)
    tolerance = TOLERANCES[MODELS[case][1]]
    gradients = expected[case].gradients
    assert found.loss == pytest.approx(expected[case].loss, rel=tolerance / 20)
    assert found.gradients.keys() == gradients.keys()
    assert_close([found.gradients[name] for name in gradients], [*gradients.values()], tolerance)
    assert not found.trace.compiled_kernels


def test_frozen_experts_are_neither_copied_nor_converted(run_model):
    readers = run_model("frozen-experts").trace.readers
    assert readers[5, 12, 7] == readers[5, 7, 12] == {"aclnnGroupedMatmulV4"}


def test_a_deepseek_layer_has_at_most_180_kernels_and_float32_logits(worker, tmp_path):
    sizes = {"vocab_size": 37, "hidden_size": 24, "num_attention_heads": 2, "num_key_value_heads": 2}
    sizes |= {"q_lora_rank": 9, "kv_lora_rank": 5, "head_dim": 8, "qk_rope_head_dim": 8, "qk_nope_head_dim": 8}
    sizes |= {"v_head_dim": 8, "n_routed_experts": 16, "moe_intermediate_size": 32}
    model = MOONLIGHT_IN_GROUPS.change(**sizes, num_hidden_layers=2, first_k_dense_replace=0).write(tmp_path / "model")
    spec = describe_model("frozen-experts", is_npu=True)
    spec["params"] |= {"model": str(model), "config": {}, "length": 16}
    spec["params"]["lora_targets"] = "q_proj,v_proj"  # so that the first attention has a backward pass
    trace = worker.call(run_without_profile, spec).trace
    # From one layer's attention to the next, in each pass.
    first, second, third, fourth = (at for at, name in enumerate(trace.launches) if "FlashAttention" in name)
    assert second - first + fourth - third <= 180
    assert (trace.synchronizations, trace.compiled_kernels) == (4, {})
    assert trace.flops["float32"] == 2 * 2 * 2 * (2 * 16) * 24 * 16  # two layers' routers, in both passes
