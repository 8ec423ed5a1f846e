"""Routing, grouped products and the chunked delta rule, compared with dense and token-by-token computations."""

import json

import numpy as np
import pytest
from mindspore import Parameter, Tensor, grad, ops

from service.settings import ROOT
from tests.numerics.recipes.test_finetune import fine_tune
from tests.numerics.runtime.test_long_context import assert_close, draw
from tests.support.messages import pattern
from tests.support.ranks.forked import run_module
from workers.common.errors import ProgramError
from workers.compute.device.arrays import LINK
from workers.compute.operators.fused import OperatorSelector
from workers.compute.operators.grouped import GroupedLinear
from workers.recipes.finetune.models.delta_net import RESET, DeltaRule
from workers.recipes.finetune.models.experts import mark_tokens, measure_load, round_rows, select_top, sort_choices

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("is_copying", [False, True])
@pytest.mark.parametrize("sizes", [[3, 0, 6], [0, 1, 4], [0, 0, 4]])
def test_grouped_products_and_gradients_match_masked_products(monkeypatch, sizes, is_copying):
    monkeypatch.setattr(LINK, "is_copying", is_copying)
    x, gradient, *weights = draw((9, 5), (9, 7), *[(7, 5)] * 3)
    cell = GroupedLinear(OperatorSelector("fp32"), weights := [*map(Parameter, weights)])
    groups = Tensor(np.repeat(range(4), [*sizes, 9 - sum(sizes)])[:, None])

    def differentiate(function):
        of_input, of_weights = grad(lambda x: (function(x) * gradient).sum(), 0, weights)(x)
        return function(x), of_input, *of_weights

    expected = differentiate(lambda x: sum(ops.matmul(x, each.T) * (groups == at) for at, each in enumerate(weights)))
    assert_close(differentiate(lambda x: cell(x, sizes)), expected)


def test_direct_grouped_products_have_the_bits_of_the_operator():
    run_module("tests.numerics.runtime.direct_products", folder=ROOT)


@pytest.mark.parametrize("sizes", [[2], [2, 3], [-1, 2], [1.0, 1.0], 2])
def test_invalid_group_sizes_are_refused(sizes):
    x, *weights = draw((4, 5), (7, 5), (7, 5))
    with pytest.raises(ProgramError, match=pattern("grouped_sizes")):
        GroupedLinear(OperatorSelector("fp32"), [*map(Parameter, weights)])(x, sizes)


def test_weights_of_different_shapes_are_refused():
    with pytest.raises(ProgramError, match=pattern("grouped_weights")):
        GroupedLinear(OperatorSelector("fp32"), [*map(Parameter, draw((7, 5), (5, 7)))])


def test_ties_go_to_the_lower_expert():
    logits = np.zeros((2, 64), np.float32)
    logits[1, [50, 7, 33, 20]] = 2, 1, 1, 1
    _, choices = select_top(3, Tensor(logits))
    assert choices.tolist() == [[0, 1, 2], [50, 7, 20]]


def test_every_local_choice_gets_a_row_in_one_of_few_shapes():
    choices = np.random.default_rng(0).choice([-2, 0, 2, 3, 4], 5000, p=[0.05, 0.01, 0.8, 0.04, 0.1])
    (sizes, sources, rows) = sort_choices(choices, 4)
    is_local = (choices >= 0) & (choices < 4)
    np.testing.assert_equal(np.repeat(range(4), sizes)[rows[is_local]], choices[is_local])
    np.testing.assert_equal(sources[rows[is_local]], np.flatnonzero(is_local))
    assert set(rows[~is_local]) == {len(sources)}
    assert sizes[1] == 0
    assert sum(sizes) <= 1.125 * is_local.sum()
    assert len(set(map(round_rows, range(1, 4097)))) <= 80


def test_the_load_counts_packed_documents_but_no_padding():
    choices = np.array([[0], [0], [1], [0], [2], [2]], np.int32)
    is_token = mark_tokens(Tensor([[0, 1, 0, 1, 0, 0]]))
    load = measure_load(Tensor(choices), Tensor(np.eye(3, dtype=np.float32)[choices[:, 0]]), is_token)
    assert load.tolist() == [[0.75, 0.25, 0]] * 2


def test_an_even_load_gives_its_known_metrics_and_no_validation_penalty(tmp_path):
    (data := tmp_path / "tokens.jsonl").write_text(json.dumps({"input_ids": [1, 2, 3, 4]}))
    params = {"data": str(data), "validation_data": str(data), "config": {"num_experts_per_tok": 5}}
    run = fine_tune(
        tmp_path, "qwen3_moe", params, 2, epochs=1, execution="eager", layout={"stages": 2}, recompute="all"
    )
    first = {record.name: record.value for record in reversed(run.records)}
    assert [first["aux_loss"], first["expert_imbalance"], first["idle_experts"]] == pytest.approx([5, 1, 0])
    assert first["loss"] == pytest.approx(first["eval_loss"] + 0.3 * 5)


def draw_delta_rule_case(spread):
    """Return the rule's inputs, and the result of the recurrence in float64."""
    rng = np.random.default_rng(0)
    length = 193
    (q, k) = rng.normal(0.1, spread, (2, 2, 3, length, 5))
    v = rng.normal(size=(2, 6, length, 7))
    k /= np.linalg.norm(k, axis=3, keepdims=True)
    log_alpha = -rng.random((2, 6, length, 1)) / 100
    beta = 1 - rng.random((2, 6, length, 1)) * spread
    log_alpha[0, :, [64, 100, 101]] = RESET
    state = np.zeros((2, 6, 5, 7))
    expected = []
    for at in range(length):
        query, key = (each[:, :, [at]].repeat(2, 1) for each in (q, k))
        state *= np.exp(log_alpha[:, :, [at]])
        state += beta[:, :, [at]] * key.swapaxes(2, 3) @ (v[:, :, [at]] - key @ state)
        expected.append(query @ state)
    return [each.astype(np.float32) for each in (q, k, v, log_alpha, beta)], np.concatenate(expected, 2)


@pytest.mark.parametrize("spread", [1, 1e-3], ids=["random keys", "repeated keys"])
def test_the_chunked_delta_rule_follows_the_recurrence(spread):
    inputs, expected = draw_delta_rule_case(spread)
    np.testing.assert_allclose(DeltaRule()(*map(Tensor, inputs)).asnumpy(), expected, atol=2e-5)
