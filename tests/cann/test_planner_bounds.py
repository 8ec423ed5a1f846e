"""The sizes that `muster plan --device` and the checks at submission derive from config.json, beside the recipe's."""

import json
from collections import Counter
from dataclasses import replace
from pathlib import Path

import pytest

from service.planning.configs import parse_config
from service.planning.parallel_config import count_cache_bytes
from tests.cann.node import create_node
from tests.cann.worker import Worker
from tests.numerics.finetune.rollouts import describe_job
from workers.common.local_spec import checked, read_spec, work_of
from workers.recipes.finetune import FOLDER as RECIPE

pytestmark = [pytest.mark.mindspore, pytest.mark.endurance]
ON_NPU = {"resources": {"npu": 1}, "precision": {"compute": "bf16"}}


@pytest.fixture(scope="module")
def rank(tmp_path_factory):
    worker = Worker(create_node(tmp_path_factory.mktemp("bounds"), shapes_only=True))
    yield worker
    worker.close()


def measure_cache(spec, capacity):
    from workers.collectives.tensor_parallel import TensorParallelGroup
    from workers.rank.preparation.loading import load_program

    work = work_of(checked(read_spec(RECIPE) | spec, 1), RECIPE, 0, "")
    policy = load_program(work, TensorParallelGroup()).program.dataset.policy
    return [(weight.name, size) for weight, size in policy.create_cache(0, capacity).count_bytes(policy.decoder, 2)]


@pytest.mark.parametrize("family", ["deepseek_v3", "glm4_moe", "qwen3_5_moe"])
def test_the_planned_cache_is_that_of_the_recipe(rank, family, tmp_path):
    spec = describe_job(tmp_path, family, {"parts": 2}, steps=1, **ON_NPU)
    config = json.loads(Path(spec["params"]["model"], "config.json").read_bytes())
    model = replace(parse_config(config, length=128).model, rollout_batch_size=1)
    by_rank = Counter()
    for name, size in rank.call(measure_cache, spec, 128):
        for index in (0, 1):  # a replicated layer has no numbered partition
            by_rank[index] += size * (f"partitions.{1 - index}." not in name)
    assert model.layers * count_cache_bytes(model, 2) == pytest.approx(max(by_rank.values()))
