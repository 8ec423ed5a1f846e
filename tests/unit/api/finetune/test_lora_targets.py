"""The default LoRA targets of latent attention, in estimates and in the continuations of earlier jobs."""

import shutil
from dataclasses import replace

import pytest

from api.finetune.checkpoint_size import STATE_BYTES, estimate_checkpoint
from service.planning.configs import parse_config
from tests.unit.workers.recipes.test_published_configs import CONFIGS
from workers.common.jobfolder import packing
from workers.recipes.finetune import FOLDER
from workers.recipes.finetune.models import read_config
from workers.recipes.finetune.models.config import select_lora_targets
from workers.recipes.finetune.parsing import read_params

DEEPSEEK = CONFIGS["DeepSeek-V3"] | {"num_nextn_predict_layers": 0}
DEFAULT = ("up_proj", "down_proj")
REQUEST = {"model": "/base", "data": ["/chats.jsonl"], "lora": 8}
RELEASED = """
def select_lora_targets(config, params):
    if config.latent and params.lora_targets == Params.lora_targets:
        return "q_proj" if config.latent.query_rank is None else "q_b_proj", "kv_b_proj"
    return params.lora_targets
"""


def read_job(given):
    params = read_params(given)
    return read_config(DEEPSEEK, params)[1], params


def count_adapter(**given):
    return estimate_checkpoint(*read_job(REQUEST | given), 0, "blocks")[0] / STATE_BYTES


def test_estimates_count_routed_experts_only_if_they_are_targets():
    dense = 2 * 8 * (7168 + 18432)
    expert = 2 * 8 * (7168 + 2048)
    assert count_adapter() == 3 * dense + 58 * expert
    assert count_adapter(lora_targets=DEFAULT) == 3 * dense + 58 * 257 * expert
    assert count_adapter(lora_targets="q_proj,v_proj") == 61 * 8 * (1536 + 128 * 192 + 512 + 128 * 256)
    assert 61 * replace(parse_config(DEEPSEEK).model, lora=8).adapter == pytest.approx(count_adapter())


@pytest.mark.parametrize(("is_released", "expected"), [(True, ("q_b_proj", "kv_b_proj")), (False, DEFAULT)])
def test_continuations_keep_the_default_of_their_source(bench, tmp_path, is_released, expected):
    shutil.copytree(FOLDER, tmp_path / "recipe")
    if is_released:
        (tmp_path / "recipe/models/config.py").write_text(RELEASED)
        (tmp_path / "recipe/recipe.json").unlink()
    digest, code = packing.pack(tmp_path / "recipe")
    bench.user.put(f"/v1/bundles/{digest}", content=code, headers={"content-type": "application/zip"})
    source = bench.submit(bundle=digest, params=REQUEST).json()
    bench.save(job := source["id"])
    for changes in {}, {"start_from": {"job": job}}:
        clone = bench.user.post(f"/v1/jobs/{job}/clone", json=changes).json()["spec"]
        assert (clone["bundle"], clone["params"]) == (digest, REQUEST)

    sampling = [f"{name}={source['spec'][name]}" for name in ("shards", "shard_batch", "seed")]
    for _ in range(2):  # the second continues a job that has today's recipe
        request = REQUEST | {"steps": 999, "overrides": [*sampling, f"start_from.job={job}"]}
        post = {"url": "/v1/finetune?preflight=false", "json": request, "headers": {"Idempotency-Key": job}}
        created = bench.user.post(**post)
        assert created.status_code == 201, created.text
        assert select_lora_targets(*read_job(created.json()["spec"]["params"])) == expected
        job = created.json()["id"]
        assert bench.user.post(**post).json()["id"] == job
