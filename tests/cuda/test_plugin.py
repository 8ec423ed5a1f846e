"""Programs start and run a step on MindSpore's real GPU plugin, whose registry must have each of their kernels.

No kernel computes anything (toolkit.py), so these tests show neither results nor determinism, and code that depends on
computed values, such as the routing to experts, sees only zeros.
"""

import json

import numpy as np
import pytest
import safetensors

from tests.cann.worker import Worker, WorkerError
from tests.cuda import ranks
from tests.cuda.toolkit import build_toolkit
from tests.numerics.finetune import preferences
from tests.numerics.recipes.test_finetune import FIXTURES, LORA, PROGRAM, describe_job
from tests.numerics.training.test_export import slow
from tests.support.messages import pattern
from tests.support.ranks.runs import DIGITS
from workers.numerics.upcasting import upcast

pytestmark = pytest.mark.mindspore
SAMPLED = pytest.mark.sample(1, group="programs on a GPU")
FP16 = {"precision": {"compute": "fp16"}}
ONE_MICRO_BATCH = {"shards": 1, "shard_batch": 1}
EAGER = {"execution": "eager"}


@pytest.fixture(scope="module")
def gpu(tmp_path_factory):
    worker = Worker(build_toolkit(tmp_path_factory.mktemp("cuda")), target="")
    entries, memory = worker.call(ranks.select_gpu)
    assert entries.items() >= {"device": "GPU A100 without kernels", "cuda": "11060", "multiprocessors": "108"}.items()
    assert memory == 16 << 30
    yield worker
    worker.close()


@pytest.mark.parametrize("size", [3, 100_000])
@pytest.mark.parametrize("dtype", [np.float32, np.float16, np.int32, np.bool_])
def test_copies_keep_every_bit(gpu, dtype, size):
    values = np.random.default_rng(0).integers(0, 3, size).astype(dtype)
    assert [each.tobytes() for each in gpu.call(ranks.copy_there_and_back, values)] == [values.tobytes()] * 2


@SAMPLED
def test_the_digits_example_runs_in_graph_mode(gpu):
    assert "dense2.weight" in gpu.call(ranks.run_step, DIGITS, {"shards": 2})


@pytest.mark.parametrize(
    ("model", "params", "spec"),
    [
        pytest.param("qwen3", LORA | {"lora_dropout": 0.1, "validation": 0.25}, FP16 | EAGER, marks=SAMPLED),
        pytest.param("qwen3_5_moe", LORA | {"blockwise_above": 16}, EAGER, marks=SAMPLED),
        slow("qwen3", LORA, FP16),
        slow("gemma3_text", {"blockwise_above": 16}, {"recompute": "all"}),
        slow("qwen3_moe", {"parts": 2}, FP16),
        slow("qwen3_5_text", {}, FP16 | EAGER),
        slow("qwen2-sliding", {"parts": 2}, {"compress": {"gradients": "bf16"}}),
    ],
)
def test_the_registry_has_the_kernels_of_the_recipe(gpu, model, params, spec):
    weights = gpu.call(ranks.run_step, PROGRAM, describe_job(model, params, **spec) | ONE_MICRO_BATCH)
    assert {array.dtype.name for array in weights.values()} == {"float32"}


@pytest.mark.endurance
def test_the_registry_has_the_kernels_of_dpo(gpu, tmp_path):
    data = tmp_path / "pairs.jsonl"
    data.write_text("".join(f"{json.dumps(pair)}\n" for pair in preferences.list_pairs()))
    params = preferences.PARAMS | LORA | {"model": str(preferences.write_model("qwen3", tmp_path)), "data": str(data)}
    assert gpu.call(ranks.run_step, PROGRAM, {"params": params, "shards": 2, "shard_batch": 2} | EAGER)


def test_published_bf16_weights_are_widened_on_the_host(gpu):
    weights = gpu.call(ranks.run_step, PROGRAM, describe_job("llama", LORA, **EAGER) | ONE_MICRO_BATCH)
    stored = dict(safetensors.deserialize((FIXTURES / "llama/model.safetensors").read_bytes()))
    table = stored["model.embed_tokens.weight"]
    assert table["dtype"] == "BF16"
    expected = upcast(np.frombuffer(table["data"], np.uint16), "bfloat16").reshape(table["shape"])
    assert np.array_equal(weights["embed_tokens.partitions.0.weight"], expected)


def test_bf16_is_refused(gpu):
    with pytest.raises(WorkerError, match=pattern("device_no_bf16_kernels")):
        gpu.call(ranks.run_step, DIGITS, {"precision": {"compute": "bf16"}})


def test_an_operator_that_the_registry_lacks_fails(gpu):
    with pytest.raises(WorkerError, match="RmsNorm"):
        gpu.call(ranks.run_ascend_operator)
