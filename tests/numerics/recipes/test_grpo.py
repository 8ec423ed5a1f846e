"""GRPO with real ranks: compared with TRL (finetune/grpo_gradients.py), and across layouts and faults."""

import json

import pytest
from safetensors.numpy import load_file
from tokenizers import Tokenizer

from tests.numerics.finetune import grpo_gradients as gradients
from tests.numerics.finetune.rollouts import FAMILIES, describe_job
from tests.numerics.recipes.rollout_runs import LAYOUTS, MAX_MISMATCH, measure_mismatch, run_disturbed, run_undisturbed
from tests.support.fork_servers import SERVERS
from tests.support.ranks.runs import train
from workers.common.local_spec import read_spec
from workers.common.storage.checkpoints.verifying import find
from workers.common.storage.folder import FolderStorage
from workers.local import LocalFailed, LocalRun
from workers.recipes.finetune import FOLDER as PROGRAM

pytestmark = pytest.mark.mindspore
TOGETHER = {"lora": 3, "parts": 2, "kl_beta": 0.1, "validation": 0.2, "temperature": 0.8, "scale_rewards": "batch"}
CLOSES = """
def closes(completions, **_):
    return [float("</think>" in each["content"] and "<think>" not in each["content"]) for [each] in completions]
"""
DECAYS = """
def penalty(completion_ids, trainer_state, **_):
    if trainer_state.global_step >= 4 or any(ids[0] % 5 == 0 for ids in completion_ids):
        raise ValueError
    return [-1 - sum(ids) % 7 for ids in completion_ids]

def judge(completions, **_):
    return [None] * len(completions)
"""


@pytest.mark.sample(1)
@pytest.mark.parametrize("case", gradients.FIXTURE_CASES)
def test_gradients_match_trl(tmp_path, case):
    found = gradients.compute_gradients(tmp_path, case)
    whole, worst = gradients.measure_errors(found, load_file(gradients.locate_fixture(case)))
    assert whole < gradients.TOLERANCE
    assert worst < gradients.TENSOR_TOLERANCE


@pytest.mark.sample(1)
@pytest.mark.parametrize("model", FAMILIES)
def test_the_sampler_has_the_probabilities_of_the_trained_weights(tmp_path, model):
    first, second = measure_mismatch(tmp_path, model)
    assert 0 < first < MAX_MISMATCH
    assert 0 < second < MAX_MISMATCH


@pytest.fixture(scope="module")
def job(tmp_path_factory):
    """A job with many features, and its hashes on one rank."""
    folder = tmp_path_factory.mktemp("grpo")
    fields = describe_job(folder, "qwen3", TOGETHER, steps=5, evaluate_every=3)
    return fields, run_undisturbed(fields, 1, folder)


@pytest.mark.sample(1, group="rollouts across layouts and faults")
@pytest.mark.parametrize("name", [*LAYOUTS][1:])
def test_weights_and_sampler_are_bitwise_identical_in_any_layout(tmp_path, job, name):
    fields, expected = job
    ranks, layout = LAYOUTS[name]
    assert run_undisturbed(fields | {"layout": layout}, ranks, tmp_path) == expected


@pytest.mark.sample(1, group="rollouts across layouts and faults")
def test_a_kill_a_rescale_and_a_restart_change_neither_weights_nor_sampler(tmp_path):
    found = run_disturbed(describe_job(tmp_path, "qwen3", TOGETHER, evaluate_every=5), tmp_path, kills=1)
    assert found["with faults"] == found["undisturbed"]


def test_the_format_reward_accepts_a_think_block_that_the_prompt_opens(tmp_path):
    spec = describe_job(tmp_path, "qwen3", {"max_completion_length": 30, "temperature": 10.0}, steps=2)
    model = tmp_path / "qwen3"
    tokenizer = Tokenizer.from_file(str(model / "tokenizer.json"))
    tokenizer.add_special_tokens(["<think>", "</think>"])
    tokenizer.save(str(model / "tokenizer.json"))
    config = model / "tokenizer_config.json"
    config.write_text(config.read_text().replace("'a:'", "'a:<think>'"))
    (tmp_path / "rewards.py").write_text(CLOSES)
    spec["params"]["reward"] = ["format", f"{tmp_path}/rewards.py:closes"]
    records = train(PROGRAM, 1, tmp_path, **spec).records
    found = [record.value for record in records if record.name == "rewards/format"]
    assert found == [record.value for record in records if record.name == "rewards/closes"]
    assert 0 < max(found) < 1


def test_a_job_whose_rewards_never_differ_fails_early_and_shows_its_completions(tmp_path):
    spec = describe_job(tmp_path, "llama", {"max_completion_length": 2}, steps=1000)
    (tmp_path / "rewards.py").write_text("vowels = brevity = lambda completions, **_: [0.1] * len(completions)")
    with pytest.raises(LocalFailed, match=r"up to step 10 of this job: all completions .* \(mean 0.2 "):
        train(PROGRAM, 1, tmp_path, **spec)
    shown = json.loads(max(tmp_path.glob("storage/**/rollouts/*.json")).read_bytes())
    assert shown["step"] == 10
    assert [each["rewards"] for each in shown["completions"]] == [{"vowels": 0.1, "brevity": 0.1}] * 3


def test_failing_rewards_gain_no_advantage_and_end_the_job_although_it_restarts(tmp_path):
    rewards = ["format", f"{tmp_path}/decays.py:penalty", f"{tmp_path}/decays.py:judge"]
    spec = describe_job(tmp_path, "llama", {"reward": rewards, "group_size": 6, "max_completion_length": 2}, steps=6)
    (tmp_path / "decays.py").write_text(DECAYS)
    notes = {each.name_parts["kind"] for each in train(PROGRAM, 1, tmp_path, **spec).records if each.kind == "note"}
    assert notes == {"rollouts_reward_failed", "rollouts_many_dropped", "reward_always_none"}
    assert len([*tmp_path.glob("storage/**/rewards/*/*")]) == 6
    groups = [json.loads(path.read_bytes()) for path in sorted(tmp_path.glob("storage/**/rollouts/*.json"))[:4]]
    failed = [each for group in groups for each in group["completions"] if each["rewards"]["penalty"] is None]
    assert {each["advantage"] for each in failed} == {0}

    storage = FolderStorage(tmp_path / "storage")
    run = LocalRun(read_spec(PROGRAM) | spec | {"steps": 100}, PROGRAM, 1, tmp_path, SERVERS)
    run.below = find(storage, "local", None).number + 1
    try:
        run.wait_all(("ready",))
        run.send_plan(1)
        with pytest.raises(LocalFailed, match=r"of the last 9 steps: the reward decays.py:penalty raised"):
            run.wait_all(("finished",), 1)
    finally:
        run.end()
    assert find(storage, "local", None).step == 8


def test_a_rank_reports_its_decoding_time_without_that_of_the_rewards(tmp_path):
    spec = describe_job(tmp_path, "llama", {}, steps=6)
    (tmp_path / "slow.py").write_text("import time\nslow = lambda completions, **_: time.sleep(0.05) or [0.0] * 6")
    spec["params"]["reward"].append(f"{tmp_path}/slow.py:slow")
    [report] = train(PROGRAM, 1, tmp_path, **spec).reports
    assert 0 < report.rollouts.token_seconds < report.rollouts.seconds < report.step_seconds - 0.1
    assert 0 < report.rollouts.prompt_length < report.rollouts.trained_length
