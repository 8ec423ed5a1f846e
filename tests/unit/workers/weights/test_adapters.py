"""Reading and refusal of peft adapters, new tokens, and hub ids.

tests/numerics/recipes/test_adapters.py compares with peft.
"""

import json
import shutil
from types import SimpleNamespace

import numpy as np
import pytest
from safetensors.numpy import load_file, save_file
from tokenizers import Tokenizer as Backend
from tokenizers import decoders, models, normalizers

from api.cli.full.completions import _opening_folder
from service.settings import ROOT
from tests.support.datasets.tiny_chat_model import VOCABULARY, WIDTH, create_weights, write_adapter, write_model
from tests.support.messages import has_code, pattern
from tests.support.servers.mock_hub import serve_hub
from workers.common.errors import ProgramError
from workers.common.wire.hub_access import read_hub_access
from workers.inference.chat_tokenizer import ChatTokenizer
from workers.inference.folder import ModelFiles, locate_model
from workers.text.prompts import Prompt
from workers.text.tokenizer import Tokenizer
from workers.weights.dtypes import read_array
from workers.weights.huggingface.adapter import PREFIX, read_adapter
from workers.weights.huggingface.extension import _open_array, extend_model, read_trainable_adapter
from workers.weights.huggingface.lora import extract_adapter
from workers.weights.huggingface.tokens import write_tokenizer
from workers.weights.pretrained.files import index_weights
from workers.weights.pretrained.hub import ModelSource

FIXTURES = ROOT / "tests" / "numerics" / "finetune"
KINDS = json.loads((FIXTURES / "adapters.json").read_bytes())
UNTRAINABLE = ("table-factors", "head-factors", "router", "vision")
EMBEDDING = "model.embed_tokens.weight"
QUERY = f"{PREFIX}model.layers.0.self_attn.q_proj"


def edit_adapter(tmp_path, kind, settings=None, tensors=None):
    """Return a copy of an adapter with other settings and tensors, and its base. None removes a tensor."""
    folder = shutil.copytree(FIXTURES / "adapters" / kind, tmp_path / kind)
    config = folder / "adapter_config.json"
    weights = folder / "adapter_model.safetensors"
    config.write_text(json.dumps(json.loads(config.read_bytes()) | (settings or {})))
    save_file({name: x for name, x in (load_file(weights) | (tensors or {})).items() if x is not None}, weights)
    return folder, FIXTURES / KINDS[kind]["base"]


def extend(tmp_path, base, adapter=None, tokens=()):
    def open_cache(name, files, options, write):
        (tmp_path / name).mkdir()
        write(tmp_path / name)
        return tmp_path / name

    return extend_model(ModelSource(read_hub_access({"HF_HUB_OFFLINE": "1"})), open_cache, base, None, adapter, tokens)


def read_tensor(folder, name):
    tensor = index_weights([folder])[name]
    tensor.read_into(values := np.empty(tensor.shape, np.float32))
    return values


@pytest.mark.parametrize(
    "setting",
    [
        *({"init_lora_weights": x} for x in ("pissa", "pissa_niter_4", "olora", "corda", "loftq", "lora_ga", "mica")),
        *({name: True} for name in ("use_dora", "use_qalora", "lora_bias", "fan_in_fan_out", "a_future_variant")),
        {"trainable_token_indices": [0]},
        {"layer_replication": [[0, 1], [0, 2]]},
        {"alora_invocation_tokens": [1]},
        {"a_future_scale": 0},
        {"peft_type": "IA3"},
        {"peft_type": None},
        {"task_type": "SEQ_CLS"},
        {"r": "3"},
        {"target_modules": "(q_proj"},
    ],
    ids=str,
)
def test_a_setting_that_is_not_implemented_is_refused_by_name(tmp_path, setting):
    with pytest.raises(ProgramError, match=pattern("adapter_setting", name=next(iter(setting)))):
        read_adapter(*edit_adapter(tmp_path, "tables", setting))


def test_a_future_setting_that_is_off_is_accepted(tmp_path):
    adapter = read_adapter(*edit_adapter(tmp_path, "tables", {"a": None, "b": False, "c": {}}))
    assert len(adapter.updates) == 4


@pytest.mark.parametrize(
    ("settings", "tensors", "code", "name"),
    [
        ({}, {f"{QUERY}.lora_magnitude_vector": np.ones(36, np.float32)}, "adapter_tensor_unused", "vector"),
        ({}, {f"{PREFIX}model.norm.weight": np.ones(12, np.float32)}, "adapter_tensor_unused", "norm.weight"),
        ({"target_modules": ["q_proj"]}, {}, "adapter_tensor_unused", "v_proj.lora_A.weight"),
        ({"layers_to_transform": 0}, {}, "adapter_tensor_unused", "layers.1.*"),
        ({"target_modules": ["q_proj", "k_proj", "v_proj"]}, {}, "generate_adapter", "k_proj.lora_A.weight"),
        ({}, {f"{QUERY}.lora_B.weight": None}, "generate_adapter", "q_proj.lora_B.weight"),
        ({}, {f"{PREFIX}lm_head.weight": None}, "generate_adapter", "lm_head.weight"),
        ({"r": 4}, {}, "adapter_tensor_shape", "lora_A.weight"),
        ({}, {f"{QUERY}.lora_A.weight": np.ones((2, 12), np.int8)}, "adapter_tensor_shape", "lora_A.weight"),
    ],
)
def test_a_tensor_that_the_settings_do_not_explain_is_refused_by_name(tmp_path, settings, tensors, code, name):
    with pytest.raises(ProgramError, match=pattern(code, name=f".*{name}")):
        read_adapter(*edit_adapter(tmp_path, "tables", settings, tensors))


@pytest.mark.parametrize("kind", KINDS)
def test_every_kind_is_read_and_most_can_be_continued(tmp_path, kind):
    folder = FIXTURES / "adapters" / kind
    base = FIXTURES / KINDS[kind]["base"]
    adapter = read_adapter(folder, base)
    assert adapter.vocab_size == len(KINDS[kind]["logits"])
    if kind in UNTRAINABLE:
        with pytest.raises(ProgramError, match=pattern("adapter_untrainable")):
            read_trainable_adapter(folder, base)
    else:
        assert extend(tmp_path, base, folder).extension.ranks.keys() == adapter.updates.keys()


def test_experts_with_different_scales_are_not_continued(tmp_path):
    parts = edit_adapter(tmp_path, "separate-experts", {"alpha_pattern": {"experts.1.up_proj": 1}})
    with pytest.raises(ProgramError, match=pattern("adapter_uneven_experts")):
        read_trainable_adapter(*parts)


@pytest.mark.parametrize("kind", ["separate-experts", "rslora-patterns"])
def test_an_exported_adapter_is_read_with_the_same_ranks_and_scales(tmp_path, kind):
    folder, base = edit_adapter(tmp_path, kind)
    model = extend(tmp_path, base, folder)
    tensors = {name: _open_array(read_tensor(model.folder, name)) for name in index_weights([model.folder])}
    exported, config = extract_adapter(tensors, model.extension.alphas)
    (folder / "adapter_config.json").write_text(json.dumps(config))
    save_file({name: read_array(x, "float32") for name, x in exported.items()}, folder / "adapter_model.safetensors")
    before, after = (read_adapter(each, base).updates for each in (FIXTURES / "adapters" / kind, folder))
    assert before.keys() == after.keys()
    for module, update in before.items():
        np.testing.assert_equal((after[module].down, after[module].up), (update.down, update.up))
        assert after[module].scale == pytest.approx(update.scale)


@pytest.mark.parametrize(("spare", "rows"), [(0, VOCABULARY + 2), (1, VOCABULARY + 2), (5, VOCABULARY + 5)])
def test_new_tokens_get_the_mean_row_and_use_spare_rows_first(tmp_path, spare, rows):
    base = write_model(tmp_path / "base", vocab_size=VOCABULARY + spare)
    weights = create_weights()
    table = np.concatenate([weights[EMBEDDING], np.full((spare, WIDTH), 9, np.float32)])
    save_file(weights | {EMBEDDING: table, "lm_head.weight": table.copy()}, base / "model.safetensors")
    model = extend(tmp_path, base, tokens=["<call>", "你好"])
    expected = np.concatenate([weights[EMBEDDING], [weights[EMBEDDING].mean(0)] * 2, table[VOCABULARY + 2 :]])
    np.testing.assert_allclose(read_tensor(model.folder, EMBEDDING), expected, atol=1e-7)
    assert json.loads((model.folder / "config.json").read_bytes())["vocab_size"] == rows
    assert "lm_head.weight" not in index_weights([model.folder]), "a stale copy of the tied embedding"
    assert model.extension.trained_modules == ("lm_head", "model.embed_tokens")
    chat_tokenizer = ChatTokenizer(model.folder, is_raw=True)
    prompt = Prompt([{"role": "user", "content": "你好<call>"}])
    assert chat_tokenizer.encode(prompt) == [VOCABULARY + 1, VOCABULARY]
    assert chat_tokenizer.with_vocabulary(base).encode(prompt) == ChatTokenizer(base, is_raw=True).encode(prompt)


def write_table_adapter(tmp_path, spare, rows, changed):
    """Return a tied base with `spare` rows, an adapter whose table has `rows` beyond the tokenizer, and that table."""
    base = write_model(tmp_path / "base", vocab_size=VOCABULARY + spare)
    weights = create_weights()
    table = np.concatenate([weights[EMBEDDING], np.full((max(spare, rows), WIDTH), 9, np.float32)])
    save_file(weights | {EMBEDDING: table[: VOCABULARY + spare]}, base / "model.safetensors")
    table = table[: VOCABULARY + rows] * np.float32(1.003)  # as much as rounding to bfloat16
    table[VOCABULARY:][changed] = np.arange(len(changed))[:, None]
    settings = {"modules_to_save": ["embed_tokens", "lm_head"], "ensure_weight_tying": True}
    adapter = write_adapter(tmp_path / "adapter", str(base), **settings)
    path = adapter / "adapter_model.safetensors"
    save_file(load_file(path) | {PREFIX + EMBEDDING: table, f"{PREFIX}lm_head.weight": table.copy()}, path)
    return base, adapter, table


@pytest.mark.parametrize(
    ("spare", "rows", "changed"),
    [(0, 2, [0, 1]), (5, 5, [0, 1]), (5, 2, [])],
    ids=["grown", "spare", "shrunken and frozen"],
)
def test_tokens_that_are_added_again_keep_the_rows_of_the_adapter(tmp_path, spare, rows, changed):
    base, adapter, table = write_table_adapter(tmp_path, spare, rows, changed)
    model = extend(tmp_path, base, adapter, ["<call>", "</call>", "<new>"])
    found = read_tensor(model.folder, EMBEDDING)
    np.testing.assert_equal(found[: VOCABULARY + 2], table[: VOCABULARY + 2])
    np.testing.assert_allclose(found[VOCABULARY + 2], table[:VOCABULARY].mean(0), atol=1e-7)
    [note] = model.notes
    assert has_code(note, "adapter_rows_kept", tokens="'<call>', '</call>'")
    shutil.rmtree(model.folder)
    for [note] in (extend(tmp_path, base, adapter).notes, ModelFiles(base, adapter).describe_unreachable_rows()):
        assert has_code(note, "adapter_rows_unreachable", count=2, first=VOCABULARY)


@pytest.mark.parametrize(
    ("spare", "rows", "tokens"), [(5, 5, ["<old>"]), (0, 7, ["<old>"]), (5, 5, [])], ids=["spare", "padded", "export"]
)
def test_unused_rows_of_an_adapter_with_its_tokenizer_start_as_the_mean(tmp_path, spare, rows, tokens):
    base, adapter, table = write_table_adapter(tmp_path, spare, rows, list(range(rows)))
    write_tokenizer(adapter, base, None, tokens)
    if not tokens:
        (adapter / "muster.json").write_text("{}")
    model = extend(tmp_path, base, adapter, ["<new>"])
    count = VOCABULARY + len(tokens)
    np.testing.assert_allclose(read_tensor(model.folder, EMBEDDING)[count], table[:count].mean(0), atol=1e-7)
    assert not model.notes


def test_a_space_that_the_tokenizer_inserts_after_a_new_token_gets_a_note(tmp_path):
    base = write_model(tmp_path / "base")
    tokenizer = Backend(models.BPE({"▁": 0, "a": 1, "b": 2}, []))  # with the pipeline of Llama 2
    tokenizer.normalizer = normalizers.Sequence([normalizers.Prepend("▁"), normalizers.Replace(" ", "▁")])
    tokenizer.decoder = decoders.Sequence([decoders.Replace("▁", " "), decoders.Fuse(), decoders.Strip(" ", 1, 0)])
    tokenizer.save(str(base / "tokenizer.json"))
    [note] = extend(tmp_path, base, tokens=["<call>"]).notes
    assert has_code(note, "tokens_change_text", decoded="'a<call> b'")


def test_a_token_of_the_tokenizer_configuration_keeps_its_id(tmp_path):
    base = write_model(tmp_path / "base")
    (base / "tokenizer_config.json").write_text('{"added_tokens_decoder": {"257": {"content": "<old>"}}}')
    model = extend(tmp_path, base, tokens=["<new>"])
    assert Tokenizer(model.folder).added_tokens == {"</s>": 256, "<old>": 257, "<new>": 258}
    assert index_weights([model.folder])[EMBEDDING].shape == (259, WIDTH)


def test_a_token_that_would_be_decoded_as_other_text_is_refused(tmp_path):
    with pytest.raises(ProgramError, match=pattern("tokens_undecodable")):
        extend(tmp_path, write_model(tmp_path / "base"), tokens=["café"])


@pytest.mark.slow
def test_a_hub_adapter_is_downloaded_with_its_base_at_its_revision(tmp_path, monkeypatch):
    def read_files(folder):
        return {path.name: path.read_bytes() for path in folder.iterdir()}

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("api.cli.full.completions.connect", SimpleNamespace)  # a hub id needs no service
    with serve_hub() as hub:
        commit = hub.push("acme/base", files := read_files(write_model(tmp_path / "base")))
        hub.push("acme/base", files | {"config.json": b"{}"})
        adapter = read_files(write_adapter(tmp_path / "adapter", "acme/base", revision=commit))
        hub.push("acme/adapter", adapter | {"optimizer.safetensors": b"unused"})
        source = ModelSource(read_hub_access({"HF_ENDPOINT": hub.url, "HF_HOME": str(tmp_path / "cache")}), tmp_path)
        with _opening_folder("acme/adapter", None, source) as folder:
            found = locate_model(folder, source)
        assert (read_files(found.adapter), read_files(found.weights)) == (adapter, files)
        assert hub.xet.requests == []
        with pytest.raises(ProgramError, match=pattern("hub_adapter")):
            source.fetch("acme/adapter")


def test_an_adapter_does_not_target_the_layers_for_multi_token_prediction(tmp_path):
    folder, original = edit_adapter(tmp_path, "latent")
    base = shutil.copytree(original, tmp_path / "base")
    (base / "model.safetensors").rename(base / "decoder.safetensors")
    layer = {f"model.layers.2.{name}.weight": np.ones((3, 3), np.float32) for name in ("eh_proj", "self_attn.q_a_proj")}
    save_file(layer, base / "prediction.safetensors")
    assert read_adapter(folder, base).updates.keys() == read_adapter(folder, original).updates.keys()
