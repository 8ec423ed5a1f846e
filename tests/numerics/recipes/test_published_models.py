"""Downloaded models at their real size, and every family's exports, compared with transformers, peft, TRL and timm."""

import json
import random
import shutil
from collections import Counter
from pydoc_data.topics import topics

import numpy as np
import pytest

from benchmarks.peers.torch_run import PEERS, TIMEOUT, call_torch, run_torch
from benchmarks.recipe_jobs import fetch_model, group_metrics, write_records
from benchmarks.scoreboard import grpo
from benchmarks.service import run_cli
from service.settings import ROOT
from tests.numerics.finetune.preferences import FOLDER as FIXTURES
from tests.numerics.finetune.rollouts import FAMILIES
from tests.support.ranks.runs import train
from workers.common.local_spec import read_spec
from workers.common.storage.checkpoints.verifying import find
from workers.common.storage.folder import FolderStorage
from workers.recipes.finetune import FOLDER as RECIPE
from workers.recipes.finetune.objectives import select_objective
from workers.recipes.finetune.parsing import read_params
from workers.text.dataset import TextOptions, load_dataset
from workers.weights.huggingface.folder import encode_folder
from workers.weights.reading import write_files

pytestmark = [pytest.mark.mindspore, pytest.mark.endurance]
REFERENCE = FIXTURES / "reference_published.py"
CHATS = RECIPE / "chats.jsonl"
EDGE_CASES = "你好，这是一个问题。", "naïve café 👩‍💻", "\n\nleading", "trailing \n", "assistant\n", "x =  12\n\n3."
HELD_OUT = (
    *("What is the capital of Japan?", "How many wheels does a bicycle have?", "Who wrote Oliver Twist?"),
    *("Name a yellow flower.", "Why do birds migrate?", "Is the moon a planet?", "How do I make tea?"),
    "I lost my keys.",
)


@pytest.fixture(scope="module")
def model():
    return fetch_model()


def train_steps(folder, params, steps, shards, shard_batch, **spec):
    """Run the recipe on one rank, and return its metrics."""
    spec |= {"params": params, "steps": steps, "epochs": None, "shards": shards, "shard_batch": shard_batch}
    return group_metrics(train(RECIPE, 1, folder, **spec).records)


def export_model(folder, format="hf", dtype=None):
    """Export a local run to a subfolder, and return that."""
    storage = FolderStorage(folder / "storage")
    target = folder / (dtype or format)
    write_files(target, encode_folder(storage, find(storage, "local", None), {}, format, dtype))
    return str(target)


def answer_before_and_after(model, folder, **params):
    """Train an adapter with the recipe's defaults, and return transformers' answers of the base and of the export."""
    assert not any(prompt in (RECIPE / params["data"]).read_text("utf-8") for prompt in HELD_OUT)
    train(RECIPE, 2, folder, params={"model": str(model), "lora": 8} | params)
    calls = [("generate_completions", each, HELD_OUT, 48) for each in (model, export_model(folder))]
    return call_torch(REFERENCE, *calls)


def test_token_ids_and_loss_masks_match_transformers(model, tmp_path):
    rng = random.Random(0)
    paragraphs = [text[:400] for name in sorted(topics) for text in topics[name].split("\n\n") if text.strip()]
    roles = [["system"] * (index % 2) + ["user", "assistant"] * (1 + index % 3) for index in range(300)]
    chats = [[{"role": x, "content": rng.choice(rng.choice([paragraphs, EDGE_CASES]))} for x in each] for each in roles]
    path = write_records(tmp_path / "chats.jsonl", [{"messages": chat} for chat in chats])
    found = Counter()
    for ids, positions, labels in load_dataset([path], model, TextOptions(4096)).train:
        documents = np.split(np.stack([ids, labels]), np.flatnonzero(positions == 0), axis=1)
        found.update(tuple(map(tuple, each.tolist())) for each in documents if each.shape[1] > 1)
    [expected] = call_torch(REFERENCE, ("encode_chats", model, path))
    assert found == Counter((tuple(ids), (*labels[1:], -100)) for ids, labels in expected)


def test_greedy_generation_matches_transformers(model, tmp_path):
    prompt = "Write a story about a lighthouse keeper."
    (path := tmp_path / "prompts.txt").write_text(prompt)
    found = json.loads(run_cli(tmp_path, "generate", str(model), str(path), "--max-new-tokens=128", "--json"))
    assert [[found["answer"]]] == call_torch(REFERENCE, ("generate_completions", model, [prompt], 128))


@pytest.mark.parametrize(("lora", "rate", "pack"), [(8, 1e-3, True), (0, 1e-4, False)])
def test_twenty_losses_with_a_schedule_and_clipping_match_transformers(model, tmp_path, lora, rate, pack):
    params = {"model": str(model), "data": str(CHATS), "lora": lora, "learning_rate": rate, "pack": pack}
    params |= {"warmup": 2, "weight_decay": 0.01, "validation": 0}
    options = select_objective(read_params(params)).select_text_options(None, 2)
    samples = load_dataset([CHATS], model, TextOptions(**options)).train
    np.save(path := tmp_path / "batches.npy", [[samples[2 * step], samples[2 * step + 1]] for step in range(20)])
    [expected] = call_torch(REFERENCE, ("train_model", params, path))
    assert train_steps(tmp_path, params, 20, 2, 1, shuffle=False)["loss"] == pytest.approx(expected, abs=1e-3)


def test_the_readmes_fine_tune_answers_in_the_style_of_its_chats(model, tmp_path):
    answers = answer_before_and_after(model, tmp_path, data="chats.jsonl")
    assert [sum(x.startswith("Ahoy!") and x.endswith("Fair winds!") for x in each) for each in answers] == [0, 8]


def test_dpo_teaches_the_preferred_opening_without_repeating_it(model, tmp_path):
    answers = answer_before_and_after(model, tmp_path, data="preferences.jsonl", objective="dpo", learning_rate=4e-4)
    before, after = (sum(x.rfind("Sure!") == 0 and len(x.split()) >= 4 for x in each) for each in answers)
    assert after - before >= 6


@pytest.mark.timeout(5400)
def test_grpo_raises_the_held_out_reward_about_as_much_as_trl(model, tmp_path):
    params = grpo.describe_params(model) | {"max_completion_length": 12, "learning_rate": 1e-3}
    del params["validation"]
    params["validation_data"] = str(grpo.EXAMPLE / "validation.jsonl")
    settings = grpo.TRL_BATCHES | {"max_steps": 8, "eval_on_start": True, "per_device_eval_batch_size": 16}
    seeds = range(3)  # the gain varies widely by seed in both frameworks
    calls = [("train_grpo", params, settings | {"seed": seed}) for seed in seeds]
    theirs = [call_torch(PEERS / "trl_trainers.py", call, heap="kept")[0]["metrics"] for call in calls]
    ours = [train_steps(tmp_path / str(seed), params, 8, 2, 8, seed=seed) for seed in seeds]
    gains, trl_gains = ([run["eval_reward"][-1] - run["eval_reward"][0] for run in runs] for runs in (ours, theirs))
    assert min(gains) > 0
    assert sum(gains) >= 0.8 * sum(trl_gains) > 0


def test_distillation_lowers_the_held_out_divergence_from_the_teacher(model, tmp_path):
    chats = [json.loads(line) for line in CHATS.read_text("utf-8").splitlines()]
    params = {"model": str(model), "data": str(write_records(tmp_path / "chats.jsonl", chats[32:])), "validation": 0}
    params |= {"lora": 8, "lora_targets": "all-linear", "learning_rate": 1e-3, "warmup": 0}
    train_steps(tmp_path / "teacher", params, 12, 1, 4, execution="eager")
    params |= {"objective": "distill", "teacher": export_model(tmp_path / "teacher"), "max_completion_length": 12}
    train_steps(tmp_path / "student", params, 12, 2, 8, execution="eager")
    request = {"student": str(model), "distilled": export_model(tmp_path / "student"), "teacher": params["teacher"]}
    request |= {"prompts": [chat["messages"][:-1] for chat in chats[:32]], "length": 12}
    found = run_torch(str(FIXTURES / "reference_distillation.py"), [json.dumps(request)], TIMEOUT)
    assert found["after"] <= 0.75 * found["before"]


@pytest.mark.parametrize("name", ["bert", "resnet"])
def test_an_exported_classifier_has_musters_logits(tmp_path, name):
    code = shutil.copytree(ROOT / "examples" / name, tmp_path / "code")
    shutil.copy(ROOT / "tests/programs/logits/logits.py", code)
    params = read_spec(code)["params"] | {"inputs": str(tmp_path / "inputs.npz")}
    spec = {"program": "logits:build", "params": params, "steps": 1, "epochs": None, "shards": 1, "shard_batch": 2}
    metrics = group_metrics(train(code, 1, tmp_path, **spec).records)
    export_model(tmp_path)
    [expected] = call_torch(ROOT / "tests/numerics/classifiers/reference.py", (f"run_{name}", tmp_path))
    found = [metrics[f"eval_logit_{index}"][-1] for index in range(len(expected["logits"]))]
    assert found == pytest.approx(expected["logits"], abs=1e-3)
    assert expected["wrong_keys"] == []


@pytest.mark.parametrize("family", FAMILIES)
def test_transformers_and_peft_load_each_export_of_a_family(tmp_path, family):
    data = str(FIXTURES / "tokens.jsonl")
    params = {"model": str(FIXTURES / family), "data": data, "validation_data": data, "length": 141, "pack": True}
    params |= {"lora": 3, "lora_targets": "all-linear", "lora_head": True, "parts": 2}
    params |= {"learning_rate": 0.02, "warmup": 0}
    loss = train_steps(tmp_path, params, 3, 1, 2, execution="eager")["eval_loss"][-1]
    for options in ("hf",), ("hf", "bf16"), ("peft",):
        export_model(tmp_path, *options)
    [found] = call_torch(FIXTURES / "reference_exports.py", ("check_exports", data, params["model"], tmp_path, loss))
    assert found["change"] >= 0.01, "training changed the logits too little to test the exports"
    assert found["bad_keys"] == found["misrounded"] == []
    assert found["loss_error"] <= 1e-4
    assert found["logits_error"] <= 1e-4
