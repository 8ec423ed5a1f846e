"""The conformance check of jobs that generate their samples."""

import shutil

import pytest

from tests.conformance.test_blocks import SMALL_BUDGET
from tests.numerics.finetune.distillation import describe_distillation, write_teacher
from tests.numerics.finetune.rollouts import describe_job
from tests.support.messages import pattern
from tests.support.ranks.runs import train
from workers.common.local_spec import LocalFailed
from workers.common.messages.reason import Reason, kinds_in
from workers.recipes.finetune import FOLDER as RECIPE

pytestmark = pytest.mark.mindspore
LORA = {"lora": 3, "max_completion_length": 4, "learning_rate": 0.03}
STALE_WEIGHTS = """
from workers.rollouts.passes import PolicyRunner
def read_once(self, tensor, read=PolicyRunner.read_array, seen={}):
    array = read(self, tensor)
    return seen.setdefault(tensor.name, array.copy()) if getattr(tensor, "requires_grad", False) else array
PolicyRunner.read_array = read_once
"""
WRONG_TEMPERATURE = """
from workers.rollouts import passes
passes.sample_partition = lambda logits, noise, sample=passes.sample_partition: sample(logits * 1.01, noise)
"""


def train_checked(folder, spec, patch, ranks=1):
    code = shutil.copytree(RECIPE, folder / "code", ignore=shutil.ignore_patterns("__pycache__"))
    with (code / "program.py").open("a") as file:
        file.write(patch)
    [verdict] = train(code, ranks, folder / "run", **spec, conformance="on").result.conformance
    return verdict


@pytest.mark.sample(1)
@pytest.mark.parametrize("case", ["grpo", "distill-blocks"])
def test_a_correct_job_passes(tmp_path, case):
    if case == "grpo":
        spec = describe_job(tmp_path, "qwen3", LORA | {"kl_beta": 0.5, "lora_dropout": 0.1}, steps=2)
        verdict = train_checked(tmp_path, spec, "")
        expected = {"conformance_passed_pynative", "conformance_by_plain"}
    else:
        teacher = write_teacher("gemma3_text", tmp_path, 33)
        spec = describe_distillation(tmp_path, "qwen3", teacher, LORA, steps=2, layout={"stages": 2})
        verdict = train_checked(tmp_path, spec, SMALL_BUDGET, 2)
        expected = {"conformance_passed_blocks", "conformance_by_training"}
    assert verdict.outcome == "passed", verdict.text
    expected |= {"conformance_sampler_agrees", "conformance_data_agrees", "conformance_updates_agree"}
    assert expected <= kinds_in(verdict.reason), verdict.text


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("patch", "step", "other"),
    [
        (WRONG_TEMPERATURE, 1, "conformance_by_plain"),
        (STALE_WEIGHTS, 2, "conformance_by_plain"),
        (STALE_WEIGHTS + SMALL_BUDGET, 2, "conformance_by_training"),
    ],
    ids=["temperature", "stale", "stale-blocks"],
)
def test_a_broken_sampler_fails_the_job(tmp_path, patch, step, other):
    with pytest.raises(LocalFailed, match=pattern("conformance_sampler", step=step, other=Reason.of(other))):
        train_checked(tmp_path, describe_job(tmp_path, "qwen3", LORA, steps=2), patch)
