"""Pretraining from token files to exports, compared with transformers (finetune/generate_pretraining.py)."""

import json
import re

import numpy as np
import pytest

from api.finetune.preflight import run_preflight
from tests.numerics.finetune import pretraining
from tests.numerics.finetune.pretraining import BATCH, CASES, END_TOKEN, FAMILIES, FOLDER, LENGTH, SCHEDULE
from tests.numerics.recipes.test_finetune import PROGRAM
from tests.numerics.training.test_export import open_checkpoint
from tests.support.datasets.tiny_chat_model import write_chats, write_model
from tests.support.datasets.token_sources import write_source
from tests.support.ranks.forked import run_module
from tests.support.ranks.runs import train
from workers.common.local_spec import read_spec, validate
from workers.common.storage.checkpoints.lineage import folder
from workers.common.wire.hub_access import HubAccess
from workers.weights.huggingface.folder import encode_folder
from workers.weights.reading import write_files

pytestmark = pytest.mark.mindspore
EXPECTED = json.loads((FOLDER / "pretraining.json").read_bytes())
CONFIG = {"model_type": "qwen3", "hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 2}
CONFIG |= {"num_attention_heads": 2, "head_dim": 8}
TEXTS = {"letters": "abcdefgh", "digits": "01234"}


def describe_job(tokens, params, **spec):
    """Return a spec that reads consecutive sequences of the reference's tokens."""
    np.save(tokens, pretraining.draw_tokens())
    common = {"objective": "pretrain", "sources": {"all": str(tokens)}, "length": LENGTH, "end_token": END_TOKEN}
    common |= {name: value for name, value in SCHEDULE.items() if name != "steps"} | {"validation_samples": 0}
    batches = {"shards": BATCH, "shard_batch": 1, "shuffle": False, "eval_on_start": False}
    return {"params": common | params, "epochs": None, "steps": SCHEDULE["steps"], **batches} | spec


def measure_tensors(scratch):
    """Return the bytes of the last checkpoint without the files' headers, which are large beside a tiny model."""
    storage, checkpoint = open_checkpoint(scratch)
    files = [storage.read(piece["key"]) for piece in checkpoint.manifest["pieces"]]
    return sum(len(data) - int.from_bytes(data[:8], "little") for data in files)


def read_metric(run, name):
    return [record.value for record in run.records if record.name == name]


@pytest.mark.parametrize(
    "case", [pytest.param(case, marks=[] if case.endswith("masked") else pytest.mark.sample(1)) for case in CASES]
)
def test_losses_match_transformers(tmp_path, case):
    model, params = CASES[case]
    spec = describe_job(tmp_path / "tokens.npy", params | {"model": str(FOLDER / model)}, execution="eager")
    losses = read_metric(train(PROGRAM, 1, tmp_path / "run", **spec), "loss")
    np.testing.assert_allclose(losses, EXPECTED[f"losses/{case}"], rtol=0, atol=2e-5)
    plan = run_preflight(validate(read_spec(PROGRAM) | spec), {}, HubAccess(), None).plan
    assert plan.checkpoint_bytes + plan.frozen_bytes == pytest.approx(measure_tensors(tmp_path / "run"), rel=0.01)


@pytest.fixture(scope="module")
def initial_weights(tmp_path_factory):
    root = tmp_path_factory.mktemp("initial")
    configs = map(pretraining.read_enlarged_config, FAMILIES)
    specs = [describe_job(root / "tokens.npy", {"config": config, "parts": 2}) for config in configs]
    found = json.loads(run_module("tests.numerics.recipes.initial_weights", json.dumps(specs), folder=root))
    return dict(zip(FAMILIES, found, strict=True))


def test_initial_weights_are_distributed_as_in_transformers_but_have_no_padding_row(initial_weights):
    for family in FAMILIES:
        found = initial_weights[family]["summary"]
        expected = EXPECTED[f"weights/{family}"]
        assert found.keys() == expected.keys()
        for name, (size, mean, deviation, _) in expected.items():
            tolerance = 5 * deviation * (2 / size) ** 0.5
            assert (found[name][0], found[name][3]) == (size, []), (family, name)
            assert found[name][1:3] == pytest.approx([mean, deviation], abs=tolerance), (family, name)


def test_depth_scaling_applies_to_the_last_weights_before_each_residual_connection(initial_weights):
    for family, found in initial_weights.items():
        has_post_norms = family == "gemma3_text"
        last = r"post_(attention|feedforward)_layernorm" if has_post_norms else r"(o|out|down)_proj"
        assert [*found["factors"]] == [name for name in found["names"] if re.search(rf"\.{last}\.weight", name)]
        layers = sum("input_layernorm" in name for name in found["names"])
        np.testing.assert_allclose([*found["factors"].values()], (2 * layers) ** -0.5, rtol=1e-5, err_msg=family)


@pytest.fixture(scope="module")
def describe_scratch_job(tmp_path_factory):
    """Returns the spec of a job that learns two texts from scratch, with the tokenizer of its sources."""
    root = tmp_path_factory.mktemp("scratch")
    model = write_model(root / "model")
    sources = {name: write_source(root / name, model, [text] * 99) for name, text in TEXTS.items()}
    common = {"objective": "pretrain", "config": CONFIG, "sources": sources, "length": 16, "validation_samples": 2}
    common |= {"weights": {"letters": 1}, "phases": {"1": {"letters": 2, "digits": 1}}, "learning_rate": 0.02}
    spec = {"epochs": None, "shards": 2, "shard_batch": 2, "execution": "eager", "eval_on_start": False}
    return lambda steps, **params: spec | {"params": common | params, "steps": steps}


@pytest.mark.parametrize("layout", ["tensor", "stages", "weights"])
def test_a_model_from_scratch_has_one_hash_in_every_layout(describe_scratch_job, tmp_path, layout):
    experts = {"model_type": "qwen3_moe", "num_experts": 5, "num_experts_per_tok": 2, "moe_intermediate_size": 7}
    config = CONFIG | experts | {"num_hidden_layers": 3, "mlp_only_layers": [1], "num_key_value_heads": 2}
    spec = describe_scratch_job(3, config=config, parts=2, z_loss=0.01, depth_scaled_init=True)
    alone = train(PROGRAM, 1, tmp_path / "alone", **spec).result
    parallel = train(PROGRAM, 2, tmp_path / "parallel", **spec, layout={layout: 2}).result
    assert parallel.weights_sha256 == alone.weights_sha256
    assert parallel.evaluation["eval_loss"] == alone.evaluation["eval_loss"]


def test_a_model_from_scratch_completes_text_and_can_be_fine_tuned(describe_scratch_job, tmp_path):
    (prompts := tmp_path / "prompts.txt").write_text("bc\n")
    spec = describe_scratch_job(20, eval_prompts=str(prompts)) | {"checkpoint": {"keep_at": [7, 16]}}
    run = train(PROGRAM, 1, tmp_path / "run", **spec)
    assert [record.step for record in run.records if record.kind == "checkpoint"] == [7, 16, 20]
    assert read_metric(run, "loss")[0] == pytest.approx(np.log(384), abs=0.1), "257 tokens, padded to 384"
    assert 0 < run.result.evaluation["eval_loss/letters"] < run.result.evaluation["eval_loss/digits"] < 1.5
    storage, checkpoint = open_checkpoint(tmp_path / "run")
    [key] = storage.list(f"{folder('local')}/answers")
    assert '"defgh"' in storage.read(key).decode(), "without the tokenizer's chat template, and up to the end token"

    export = tmp_path / "export"
    write_files(export, encode_folder(storage, checkpoint, {}, "hf"))
    files = {path.stem: json.loads(path.read_bytes()) for path in export.glob("*.json")}
    assert files.keys() == {"config", "generation_config", "tokenizer", "tokenizer_config", "muster"}
    assert files["config"]["eos_token_id"] == files["generation_config"]["eos_token_id"] == 256
    params = {"model": str(export), "data": str(write_chats(tmp_path / "chats.jsonl")), "template": "plain"}
    tuned = train(PROGRAM, 1, tmp_path / "tuned", params=params, epochs=None, steps=1, execution="eager")
    assert read_metric(tuned, "eval_loss")[0] > np.log(384) + 1, "the model expects only its two texts"
