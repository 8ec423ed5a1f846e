"""Generation with peft's adapters and their continued training, compared with peft (finetune/generate_adapters.py)."""

import json
import math

import numpy as np
import pytest
from safetensors.numpy import load_file

from service.settings import ROOT
from tests.numerics.finetune.preferences import PARAMS, list_pairs
from tests.numerics.finetune.preferences import write_model as write_pair_model
from tests.numerics.recipes.test_dpo import list_values
from tests.numerics.recipes.test_finetune import FIXTURES, PROGRAM, fine_tune
from tests.numerics.training.test_export import open_checkpoint
from tests.support.datasets.tiny_chat_model import VOCABULARY, write_chats, write_model
from tests.support.messages import has_code
from tests.support.ranks.forked import run_module
from tests.support.ranks.runs import list_selected, train
from tests.unit.workers.weights.test_adapters import EMBEDDING, KINDS, UNTRAINABLE
from workers.text.tokenizer import Tokenizer
from workers.weights.huggingface.adapter import read_adapter
from workers.weights.huggingface.folder import encode_folder
from workers.weights.pretrained.files import index_weights
from workers.weights.reading import write_files

pytestmark = pytest.mark.mindspore
EXPERTS = ("separate-experts", "text-only", "latent")


@pytest.fixture(scope="module")
def logits(request):
    """The results of the selected kinds, from one process."""
    kinds = list_selected(request, "logits")
    return json.loads(run_module("tests.numerics.finetune.adapter_logits", *kinds, folder=ROOT))


@pytest.mark.sample(6)
@pytest.mark.parametrize("kind", KINDS)
def test_logits_match_peft(logits, kind):
    np.testing.assert_allclose(logits[kind], KINDS[kind]["logits"], rtol=0, atol=1e-4)


def export_both(scratch):
    for format in ("hf", "peft"):
        write_files(scratch / format, encode_folder(*open_checkpoint(scratch), {}, format))


def read_arrays(tensors):
    arrays = {name: np.empty(tensor.shape, np.float32) for name, tensor in tensors.items()}
    for name, tensor in tensors.items():
        tensor.read_into(arrays[name])
    return arrays


def assert_adapter_gives_merged_model(scratch, base):
    """Merge the exported adapter as generation does, and compare the result with the exported model."""
    adapter = read_adapter(scratch / "peft", base)
    merged = read_arrays(index_weights([scratch / "hf"]))
    weights = read_arrays(index_weights([base]) | adapter.weights)
    adapter.add_updates(weights)
    for name in weights:
        np.testing.assert_allclose(merged[name], weights[name], atol=1e-5, err_msg=name)
    assert json.loads((scratch / "hf" / "config.json").read_bytes())["tie_word_embeddings"] == adapter.is_tied


def mark_kind(kind):
    group = "continued experts" if kind in EXPERTS else "continued adapter"
    return pytest.param(kind, marks=pytest.mark.sample(1, group=group))


@pytest.mark.parametrize("kind", [mark_kind(kind) for kind in KINDS if kind not in UNTRAINABLE])
def test_a_continued_adapter_starts_at_the_loss_of_peft(tmp_path, kind):
    folder = FIXTURES / "adapters" / kind
    base = FIXTURES / KINDS[kind]["base"]
    params = {"adapter": str(folder), "validation_data": str(FIXTURES / "tokens.jsonl"), "warmup": 0, "parts": 2}
    run = fine_tune(tmp_path, base.name, params, epochs=1, execution="eager")
    initial, final = list_values(run, "eval_loss")
    assert initial == pytest.approx(KINDS[kind]["loss"], abs=1e-5)
    assert final < initial
    assert has_code("\n".join(run.reports[0].notes), "adapter_other_base", named=base.name)
    export_both(tmp_path)
    assert_adapter_gives_merged_model(tmp_path, base)
    given, trained = (read_adapter(each, base) for each in (folder, tmp_path / "peft"))
    assert given.config.lora_dropout == trained.config.lora_dropout
    assert given.updates.keys() == trained.updates.keys()
    assert given.weights.keys() == trained.weights.keys()
    after = read_arrays(trained.weights)
    for name, values in read_arrays(given.weights).items():  # as in peft, only modules_to_save are trained
        is_changed = (after[name] != values).any()
        assert is_changed == name.startswith(given.trained_modules), name


def test_the_reference_of_dpo_has_the_continued_adapter(tmp_path):
    (data := tmp_path / "pairs.jsonl").write_text(json.dumps(list_pairs()[0]))
    params = {"model": str(write_pair_model("qwen3", tmp_path)), "adapter": str(FIXTURES / "adapters" / "tables")}
    params |= PARAMS | {"data": str(data), "validation": 0, "warmup": 0}
    run = train(PROGRAM, 1, tmp_path, params=params, epochs=2, shards=1, shard_batch=1, execution="eager")
    losses = list_values(run, "loss")
    assert losses[0] == pytest.approx(math.log(2), abs=1e-6)
    assert losses[-1] < losses[0]


def test_new_tokens_are_trained_identically_in_every_layout(tmp_path):
    base = write_model(tmp_path / "base", num_key_value_heads=2)
    data = write_chats(tmp_path / "chats.jsonl")
    params = {"model": str(base), "data": str(data), "lora": 2, "add_tokens": "你好,<unused>", "parts": 2}
    params |= {"lora_dropout": 0.25, "validation": 0}
    spec = {"params": params, "epochs": None, "steps": 3, "execution": "eager"}
    single = train(PROGRAM, 1, tmp_path, **spec).result
    parallel = train(PROGRAM, 2, tmp_path / "parallel", layout={"tensor": 2}, **spec).result
    assert parallel.weights_sha256 == single.weights_sha256
    export_both(tmp_path)
    assert_adapter_gives_merged_model(tmp_path, base)
    assert read_adapter(tmp_path / "peft", base).config.lora_dropout == 0.25
    used, unused = load_file(tmp_path / "hf" / "model.safetensors")[EMBEDDING][VOCABULARY:]
    assert np.abs(used - unused).max() > 1e-4
    for format in ("hf", "peft"):
        assert Tokenizer(tmp_path / format).added_tokens["你好"] == VOCABULARY
