"""The rehearsal's Protocol level at a small size. As a module, it runs one of its functions with MindSpore."""

import json
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from benchmarks.studies.rehearsal import protocol
from benchmarks.studies.rehearsal.tensors import DEEPSEEK_V3, DeepSeek, Model, list_weights, place_weights
from tests.support.ranks.forked import run_module
from workers.common.local_spec import checked, read_spec, work_of
from workers.common.wire.protocol import Layout
from workers.recipes import finetune

MAX_STEP_BYTES = 1e6
"""The control traffic of a rank in a step, at 1,024 ranks."""
SMALL = Model(layers=2, experts=4, hidden=12, expert_width=6, heads=4, key_value_heads=2, head_size=8, vocabulary=38)


def compare_with_recipe(model, layout, position):
    from workers.rank.preparation import prepare

    config = {
        "model_type": "qwen3_moe",
        "num_hidden_layers": model.layers,
        "num_experts": model.experts,
        "num_experts_per_tok": 2,
        "hidden_size": model.hidden,
        "moe_intermediate_size": model.expert_width,
        "intermediate_size": model.expert_width,
        "num_attention_heads": model.heads,
        "num_key_value_heads": model.key_value_heads,
        "head_dim": model.head_size,
        "vocab_size": model.vocabulary,
    }
    if sizes := model.deepseek:
        config |= {"model_type": "deepseek_v3", "n_routed_experts": model.experts, "n_group": 1, "topk_group": 1}
        config |= {"first_k_dense_replace": sizes.dense_layers, "intermediate_size": sizes.dense_width}
        config |= {"q_lora_rank": sizes.query_rank, "kv_lora_rank": sizes.key_value_rank, "head_dim": None}
        config |= {"qk_rope_head_dim": sizes.rotary_size, "qk_nope_head_dim": model.head_size}
        config |= {"v_head_dim": model.head_size, "num_key_value_heads": model.heads}
    data = Path("data.jsonl").resolve()
    data.write_text(f"{json.dumps({'input_ids': [*range(16)]})}\n" * 4)
    params = {"model": None, "config": config, "data": str(data), "validation": 0, "length": 16, "parts": model.parts}
    params |= {"lora": model.lora, "lora_targets": model.lora_targets} if model.lora else {}
    params |= {"bias_update_rate": 0.001} if model.deepseek else {}
    fields = {"params": params, "execution": "eager", "layout": layout, "shards": 2, "shard_batch": 1}
    spec = checked(read_spec(finetune.FOLDER) | fields, Layout(**layout).ranks)
    prepared = prepare(work_of(spec, finetune.FOLDER, position, ""))
    share = place_weights(model, Layout(**layout))[position]
    scalars = "optimizer/learning_rate", "optimizer/global_step"
    shapes = {name: array.shape for name, array in prepared.state.arrays.items() if name not in scalars}
    assert shapes == share.shapes, sorted(shapes.items() ^ share.shapes.items())
    assert prepared.origins == {each.name: each.origin for each in share.weights}
    assert prepared.step.model.gradient_slots == {each.name for each in share.trained}
    assert prepared.step.model.buffers == {each.name: "sum" for each in share.weights if each.is_buffer}


def compare_tensors():
    compare_with_recipe(SMALL, {}, 0)
    compare_with_recipe(replace(SMALL, parts=2, lora=3, lora_targets=("q_proj", "o_proj", "up_proj")), {"tensor": 2}, 1)
    compare_with_recipe(replace(SMALL, parts=2, deepseek=DeepSeek(1, 10, 14, 18, 2)), {"tensor": 2}, 1)


def rehearse_lora():
    from benchmarks.studies.rehearsal.member_job import rehearse

    scenario = protocol.Scenario("LoRA", 34, Layout(tensor=2), Model(parts=2, lora=8), times_exchange=True, processes=2)
    outcome = rehearse(scenario)
    protocol.report_outcome(scenario, outcome)
    assert outcome.wrong == []
    assert 34 * 100 < outcome.costs["step"].traffic < 34 * MAX_STEP_BYTES / 1024
    assert outcome.costs["first step"].traffic < MAX_STEP_BYTES
    assert outcome.connections < 33


def test_the_model_has_the_tensors_of_its_published_files():
    weights = list_weights(Model())
    assert len(weights) == 18867
    assert sum(each.nbytes for each in weights) // 4 == 30_532_122_624


def test_deepseek_v3_has_the_parameters_that_transformers_counts_and_its_biases():
    weights = list_weights(DEEPSEEK_V3)
    assert (len(weights), sum(each.is_buffer for each in weights)) == (45395, 58)
    assert sum(each.nbytes for each in weights if each.is_trained) // 4 == 671_026_404_352


@pytest.mark.mindspore
def test_the_listed_tensors_are_those_of_the_recipe(tmp_path):
    run_module("tests.numerics.layouts.test_rehearsal_protocol", "compare_tensors", folder=tmp_path)


@pytest.mark.mindspore
@pytest.mark.timeout(300)
def test_34_members_train_lora_with_all_tensor_names_through_a_failure(tmp_path):
    """This is the smallest job whose headers would exceed the message limit if they named every tensor."""
    run_module("tests.numerics.layouts.test_rehearsal_protocol", "rehearse_lora", folder=tmp_path)


if __name__ == "__main__":
    globals()[sys.argv[1]]()
