"""GRPO beside a running TRL, with many kills, and in every family and layout on emulated NPUs."""

from contextlib import closing

import pytest

from tests.cann.node import create_node
from tests.cann.worker import Worker
from tests.numerics.devices.device_rollouts import describe_batch, describe_device_job, run_rollouts
from tests.numerics.finetune import grpo_gradients as gradients
from tests.numerics.finetune.rollouts import FAMILIES, describe_job
from tests.numerics.recipes.recipe_micro_batch import start_runtime
from tests.numerics.recipes.rollout_runs import LAYOUTS, run_disturbed, run_undisturbed

pytestmark = [pytest.mark.mindspore, pytest.mark.endurance]
KILLS = 20
LAST_LAYOUT = 2, {"stages": 2}
DENSE_LAUNCHES = 40
LAUNCHES = {"deepseek_v3": 93, "glm4_moe": 81, "glm4_moe_lite": 82, "qwen3_moe": 57}
LAUNCHES |= {"qwen3_5_moe": 100, "qwen3_5_text": 64}
"""The most for one layer and token, with LoRA on all projections."""


def describe_npu_job(folder, devices, transport):
    params = {"lora": 3, "lora_targets": ["q_proj", "down_proj"], "parts": 2, "max_completion_length": 4}
    environment = create_node(folder, devices, tracing=False).variables
    return describe_device_job(folder, "qwen3", params, steps=3, environment=environment) | {"transport": transport}


@pytest.mark.parametrize("case", gradients.CASES)
def test_gradients_match_those_of_a_running_trl(case):
    whole, worst = gradients.measure_errors(*gradients.run_case(case))
    assert whole <= gradients.TOLERANCE
    assert worst <= gradients.TENSOR_TOLERANCE


def test_twenty_kills_change_neither_weights_nor_sampler(tmp_path):
    params = {"lora": 3, "parts": 2, "kl_beta": 0.1, "validation": 0.2}
    found = run_disturbed(describe_job(tmp_path, "qwen3", params, evaluate_every=10), tmp_path, KILLS, LAST_LAYOUT)
    assert found["with faults"] == found["undisturbed"]


@pytest.mark.parametrize("transport", ["host", "hccl"])
def test_twenty_kills_on_npus_change_neither_weights_nor_sampler(tmp_path, transport):
    job = describe_npu_job(tmp_path, KILLS + 2, transport)  # each new process takes another device
    found = run_disturbed(job, tmp_path, KILLS, LAST_LAYOUT)
    assert found["with faults"] == found["undisturbed"]


@pytest.mark.parametrize("transport", ["host", "hccl"])
def test_weights_and_sampler_are_equal_in_any_layout_of_npus(tmp_path, transport):
    job = describe_npu_job(tmp_path, 4, transport)
    found = {
        name: run_undisturbed(job | {"layout": layout}, ranks, tmp_path / str(index))
        for index, (name, (ranks, layout)) in enumerate(LAYOUTS.items())
    }
    assert len(set(found.values())) == 1, found


@pytest.fixture(scope="module")
def worker(tmp_path_factory):
    with closing(Worker(create_node(tmp_path_factory.mktemp("node")))) as started:
        started.call(start_runtime)
        yield started


@pytest.mark.parametrize("model", [name for name in FAMILIES if "-" not in name])
def test_a_decoded_layer_has_few_launches(worker, tmp_path, model):
    found = worker.call(run_rollouts, describe_batch(tmp_path, model, gradients.LORA, "bf16"))
    assert max(found.layer_launches) <= LAUNCHES.get(model, DENSE_LAUNCHES)
    assert (found.token.synchronizations, found.compiled_kernels) == (1, set())


def test_the_partitions_of_latent_attention_share_one_compressed_cache(worker, tmp_path):
    found = worker.call(run_rollouts, describe_batch(tmp_path, "deepseek_v3", gradients.LORA | {"parts": 2}, "bf16"))
    assert found.numeric_class["cache_attention"] == "fused"
    assert found.metrics["sampler_mismatch"] < 0.03
    assert found.cache_bytes == 2 * 4 * 192 * 128 * 2, "layers × sequences × columns × features × bytes"
    assert found.estimated_bytes == pytest.approx(found.held_bytes, rel=0.2)
