"""What the memory check before submission counts besides the training state."""

import json

import pytest

from api.finetune.isolation import run_isolated
from api.finetune.memory import check_npu_memory
from api.finetune.preflight import run_preflight
from api.finetune.request import FinetuneRequest, build_spec
from tests.support.datasets.tiny_chat_model import write_model
from tests.support.messages import has_code
from workers.common.spec.validation import SpecDraft
from workers.common.wire.hub_access import HubAccess

SMALL = {"num_hidden_layers": 32, "hidden_size": 2560, "intermediate_size": 12288, "num_attention_heads": 32}
SMALL |= {"num_key_value_heads": 32, "head_dim": 64}
"""3.7 billion parameters, whose training state takes 59 GB."""
LARGE = SMALL | {"num_hidden_layers": 320}
DEEPSEEK = {"model_type": "deepseek_v3", "architectures": None, "num_hidden_layers": 61, "hidden_size": 7168}
DEEPSEEK |= {"num_attention_heads": 128, "num_key_value_heads": 128, "head_dim": None}
GRPO = {"objective": "grpo", "reward": ["exact"], "global_batch_size": 128}
LONG = GRPO | {"max_completion_length": 4000}


@pytest.fixture
def check(tmp_path):
    def check(config, run=run_preflight, **options):
        model = write_model(tmp_path / f"model{len([*tmp_path.iterdir()])}", **config)
        request = FinetuneRequest(model=str(model), data=["/unread.jsonl"], device="npu", **options)
        spec = SpecDraft.of(build_spec(request) | {"resources": {"npu": 1}, "bundle": "0" * 64}).fields
        report = run(spec, {}, HubAccess(), None)
        assert "footprint" not in json.loads(report.model_dump_json())
        return check_npu_memory(spec, report, None)

    return check


@pytest.mark.parametrize(
    ("config", "options", "code", "arguments"),
    [
        (SMALL, {"objective": "dpo"}, "frozen", {"frozen": "7 GB", "needs": "66 GB"}),
        (SMALL, GRPO | {"kl_beta": 0.1}, "frozen", {"frozen": "7 GB"}),
        (LARGE, {"lora": 8}, "frozen", {"frozen": "74 GB", "value": 4}),
        (SMALL, LONG, "rollouts", {"cache": "67 GB", "needs": "111 GB"}),
        (LARGE, GRPO | {"lora": 8, "weight_sharding": 8, "rollout_batch_size": 8}, "rollouts", {"needs": "85 GB"}),
        (DEEPSEEK, {"weight_sharding": 512}, "startup", {"needs": "92 GB", "value": 8}),
        (DEEPSEEK, {"lora": 8}, "frozen", {"value": 64}),
    ],
)
def test_a_job_that_cannot_fit_is_told_why(check, config, options, code, arguments):
    _, why = check(config, **options)
    assert has_code(str(why), f"finetune_npu_{code}", **arguments), why


@pytest.mark.parametrize(
    "options",
    [{}, GRPO, LONG | {"rollout_batch_size": 16}, LONG | {"pipeline_parallel": 2}, {"objective": "dpo", "lora": 8}],
)
def test_a_job_that_may_fit_is_not_warned(check, options):
    assert check(SMALL, **options) is None


def test_deepseek_v3_may_start_with_the_suggested_partitions(check):
    assert check(DEEPSEEK, weight_sharding=512, parts=8) is None


@pytest.mark.slow
def test_the_teacher_counts_after_the_isolated_checks(check, tmp_path):
    teacher = write_model(tmp_path / "teacher", **LARGE)
    field, why = check({}, run_isolated, objective="distill", teacher=str(teacher))
    assert (field, has_code(str(why), "finetune_npu_frozen", frozen="74 GB")) == ("weight_sharding", True)
