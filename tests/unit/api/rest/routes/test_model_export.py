"""Hugging Face and peft exports, from a stored checkpoint through REST, the SDK and the CLI."""

import json
import zipfile
from concurrent.futures import CancelledError
from contextlib import nullcontext
from threading import Barrier, Event, current_thread
from types import SimpleNamespace

import httpx
import numpy as np
import pytest
import tokenizers
import xxhash
from safetensors import deserialize
from safetensors.numpy import load_file, save_file
from typer.testing import CliRunner

import api.cli.__main__  # noqa: F401 - registers the commands
from api.cli.shell import app
from api.client import Client, MusterError
from tests.support.datasets.tiny_chat_model import write_chats, write_model
from tests.support.messages import has_code, pattern
from tests.unit.workers.weights.test_serving import read_fixture
from workers.common.errors import CorruptFile, ExportError, ProgramError
from workers.common.messages.reason import kind_of
from workers.common.storage.checkpoints.checkpoint import Save, Saver
from workers.common.storage.checkpoints.index import StoredTensor, TensorSpec
from workers.common.storage.checkpoints.verifying import find
from workers.common.storage.folder import FolderStorage
from workers.inference.chat_tokenizer import ChatTokenizer
from workers.numerics.state import sha256_of
from workers.text.dataset import TextOptions, preview
from workers.weights import reading
from workers.weights.dtypes import cast_tensor, read_array
from workers.weights.formats import LazyTensor
from workers.weights.huggingface.declaration import HuggingFace
from workers.weights.huggingface.folder import measure_folder
from workers.weights.huggingface.lora import check_shapes, extract_adapter, merge_adapter
from workers.weights.huggingface.metadata import resolve_metadata
from workers.weights.index import Origin

RNG = np.random.default_rng(0)
WEIGHT, DOWN, UP = (RNG.random(shape, np.float32) for shape in ((3, 5), (2, 5), (3, 2)))
TENSORS = {"0.q.weight": WEIGHT, "0.q.lora_A.weight": DOWN, "0.q.lora_B.weight": UP}
STORED = {"w": WEIGHT, "a0": DOWN[:, :2], "a1": DOWN[:, 2:], "b": UP}
ORIGINS = {"w": {"name": "0.q.weight"}, "b": {"name": "0.q.lora_B.weight"}} | {
    key: {"name": "0.q.lora_A.weight", "slice": {"name": "", "shape": [2, 5], "axis": 1, "offset": offset}}
    for key, offset in (("a0", 0), ("a1", 2))
}
END_OF_TEXT = "<|endoftext|>"
CONFIG = {"architectures": ["LlamaForCausalLM"], "torch_dtype": "bfloat16", "eos_token_id": 2}


@pytest.fixture
def base(tmp_path):
    (folder := tmp_path / "base").mkdir()
    (folder / "config.json").write_text(json.dumps(CONFIG), encoding="utf-8-sig")
    for name in ("tokenizer.json", "model.safetensors.index.json", "adapter_config.json", "chat_template.jinja"):
        (folder / name).write_text("{}")
    return SimpleNamespace(folder=folder, name="owner/model", revision="abc")


@pytest.fixture
def client(bench):
    def forward(request):
        answer = bench.user.get(str(request.url))
        return httpx.Response(answer.status_code, headers=answer.headers.multi_items(), content=answer.content)

    client = Client.__new__(Client)
    client._http = httpx.Client(base_url="http://muster", transport=httpx.MockTransport(forward))
    return client


def save(bench, job, step=4, tensors=STORED, origins=ORIGINS, **head):
    saver = Saver(bench.storage, lambda *_: None)
    saver.begin(Save(job, step, 1, 0, 1, head, origins=origins), tensors | {"optimizer/moment": UP})
    saver.wait()


def create_job(bench, declared, changed=(), names=TENSORS, **spec):
    job = bench.submit(**spec).json()["id"]
    save(bench, job)
    if declared:
        resolve_metadata(declared, names, changed).store(bench.storage, job)
    return job


def read_json(folder, name):
    return json.loads((folder / f"{name}.json").read_text())


def open_lazily(array, size=4):
    data = array.tobytes()
    chunks = [data[begin : begin + 4 * size] for begin in range(0, len(data), 4 * size)]
    return LazyTensor(TensorSpec("float32", array.shape), lambda: iter(chunks))


def test_a_model_folder_is_merged_complete_and_free_of_secrets(bench, client, base, tmp_path):
    params = {"max_tokens": 7, "hub": {"apiKey": "s3cr3t"}, "urls": ["https://me:s3cr3t@host/a?sig=s3cr3t"]}
    declared = HuggingFace(base, lora_alpha=3, chat_template="问", stop_tokens=np.array([9, 2]), data_digest="d")
    job = create_job(bench, declared, params=params, environment={"ANY": "s3cr3t"})
    client.export_model(job, folder := tmp_path / "new" / "model")
    expected = "chat_template config generation_config model muster tokenizer tokenizer_config"
    assert sorted(path.stem for path in folder.iterdir()) == expected.split()
    assert load_file(folder / "model.safetensors") == {"0.q.weight": pytest.approx(WEIGHT + 1.5 * UP @ DOWN)}
    assert read_json(folder, "config") == CONFIG | {"dtype": "float32", "torch_dtype": "float32"}
    assert read_json(folder, "generation_config")["eos_token_id"] == [2, 9]
    assert (folder / "chat_template.jinja").read_bytes().decode() == "问"
    assert read_json(folder, "tokenizer_config") == {"chat_template": "问"}
    record = read_json(folder, "muster")
    assert (record["base"], record["data_digest"]) == ({"name": "owner/model", "revision": "abc"}, "d")
    assert (record["weights_sha256"], record["spec"]["params"]["max_tokens"]) == (sha256_of(STORED), 7)
    assert "s3cr3t" not in str(record)


def test_a_model_folder_has_the_moving_average_and_says_so(bench, client, base, tmp_path):
    job = create_job(bench, HuggingFace(base, lora_alpha=3))
    stored = STORED | {f"ema/{key}": 2 * STORED[key] for key in ("a0", "a1", "b")}
    save(bench, job, 5, stored, ema_decay=0.5)
    client.export_model(job, folder := tmp_path / "model")
    assert load_file(folder / "model.safetensors") == {"0.q.weight": pytest.approx(WEIGHT + 4 * 1.5 * UP @ DOWN)}
    record = read_json(folder, "muster")
    assert (record["ema_decay"], record["weights_sha256"]) == (0.5, sha256_of(stored))


def test_the_weights_are_hashed_while_the_folder_is_written(bench, client, base, tmp_path, monkeypatch):
    job = create_job(bench, HuggingFace(base, lora_alpha=3))
    readers = set()
    both_read = Barrier(2, timeout=10)
    read_into = FolderStorage.read_into

    def read_together(*given):
        if current_thread() not in readers:
            readers.add(current_thread())
            both_read.wait()
        read_into(*given)

    monkeypatch.setattr(FolderStorage, "read_into", read_together)
    client.export_model(job, tmp_path / "model")
    assert read_json(tmp_path / "model", "muster")["weights_sha256"] == sha256_of(STORED)


@pytest.mark.parametrize("is_final", [True, False])
def test_only_the_final_checkpoint_takes_its_hash_from_the_result(bench, client, base, tmp_path, monkeypatch, is_final):
    job = create_job(bench, HuggingFace(base, lora_alpha=3))
    save(bench, job, 5)
    result = {"checkpoint": find(bench.storage, job, None).number, "weights_sha256": "reported"}
    status = bench.backend.queries.job(job) | {"result": result}
    monkeypatch.setattr(type(bench.backend.queries), "job", lambda *_: status)
    client.export_model(job, tmp_path / "model", checkpoint=5 if is_final else 4)
    assert read_json(tmp_path / "model", "muster")["weights_sha256"] == ("reported" if is_final else sha256_of(STORED))


def test_the_hash_stops_with_its_export(bench, monkeypatch):
    job = create_job(bench, None)
    has_ended = Event()
    read_into = FolderStorage.read_into
    monkeypatch.setattr(reading, "Event", lambda: has_ended)
    monkeypatch.setattr(FolderStorage, "read_into", lambda *given: (has_ended.wait(10), read_into(*given)))
    with reading.hashing_weights(bench.storage, find(bench.storage, job, None, lambda _: False)) as get_hash:
        pass
    with pytest.raises(CancelledError):
        get_hash()


def test_an_adapter_is_refused_if_the_hash_finds_a_damaged_base_weight(bench, client, base, tmp_path):
    job = create_job(bench, HuggingFace(base, lora_alpha=3))
    [piece] = [each for each in find(bench.storage, job, None).manifest["pieces"] if "w" in each["tensors"]]
    with bench.storage.place(piece["key"]).open("r+b") as file:
        file.seek(piece["tensors"]["w"]["offset"])
        file.write(bytes(4))
    with pytest.raises(MusterError, match=pattern("export_weights_damaged")):
        client.export_model(job, tmp_path / "adapter", "peft")


@pytest.mark.slow
def test_the_cli_writes_an_adapter_and_never_mixes_exports(bench, client, base, tmp_path, monkeypatch):
    monkeypatch.setattr("api.cli.read.connect", lambda: client)
    job = create_job(bench, HuggingFace(base, lora_alpha=3, lora_dropout=0.25), ["0.q.lora_A.weight"])
    folder = tmp_path / "out"
    assert bench.user.get(f"/v1/jobs/{job}/export/formats").json()["items"] == [{"format": "hf"}, {"format": "peft"}]
    (folder / ".git").mkdir(parents=True)
    assert CliRunner().invoke(app, ["export", job, str(folder), "--format", "peft"]).exit_code == 0
    expected = {f"base_model.model.{name}": value for name, value in TENSORS.items() if "lora" in name}
    np.testing.assert_equal(load_file(folder / "adapter_model.safetensors"), expected)
    config = read_json(folder, "adapter_config")
    assert [config[key] for key in ("r", "lora_alpha", "target_modules", "revision")] == [2, 3, ["q"], "abc"]
    assert config["lora_dropout"] == 0.25
    before = set(folder.iterdir())
    assert folder / "config.json" not in before
    assert "new or empty folder" in CliRunner().invoke(app, ["export", job, str(folder), "--format", "hf"]).output
    assert set(folder.iterdir()) == before


@pytest.mark.slow
def test_a_refused_export_leaves_no_folder(bench, client, base, tmp_path):
    for job, code in (
        (create_job(bench, None), "export_undeclared"),
        (create_job(bench, HuggingFace(base, lora_alpha=3), names=["0.q.weight"]), "export_no_adapter"),
        (create_job(bench, HuggingFace(base, lora_alpha=3), ["norm.weight"]), "export_incomplete_adapter"),
        (create_job(bench, HuggingFace(base, {"num_hidden_layers": 1}, 3)), "export_incomplete_adapter"),
    ):
        with pytest.raises(MusterError, match=pattern(code)):
            client.export_model(job, tmp_path / "out", "peft")
        assert not (tmp_path / "out").exists()
        assert {"format": "peft"} not in bench.user.get(f"/v1/jobs/{job}/export/formats").json()["items"]


@pytest.mark.slow
def test_the_best_checkpoint_is_the_default(bench, client, base, tmp_path):
    job = create_job(bench, HuggingFace(base, lora_alpha=3))
    for missing in ("best", 5):
        assert bench.user.get(f"/v1/jobs/{job}/export?checkpoint={missing}").status_code == 404
    for step in (6, 8):
        save(bench, job, step, monitor={"best": {"step": 6}})
    for choice, step in ((None, 6), ("best", 6), ("latest", 8), (4, 4)):
        client.export_model(job, tmp_path / str(choice), checkpoint=choice)
        assert read_json(tmp_path / str(choice), "muster")["step"] == step


@pytest.mark.parametrize("size", [1, 4, 7, 15])
def test_merging_handles_chunks_that_split_rows(size):
    merged = merge_adapter({name: open_lazily(value, size) for name, value in TENSORS.items()}, 3.0)
    values = np.frombuffer(b"".join(merged["0.q.weight"].read_chunks()), np.float32)
    assert values.reshape(3, 5) == pytest.approx(WEIGHT + 1.5 * UP @ DOWN)


def test_an_adapter_lists_partial_targets_and_other_ranks():
    more = {"1.q.weight": WEIGHT, "2.q.weight": WEIGHT, "2.q.lora_A.weight": DOWN[:1], "2.q.lora_B.weight": UP[:, :1]}
    _, config = extract_adapter({name: open_lazily(value) for name, value in (TENSORS | more).items()}, 3.0)
    assert (config["target_modules"], config["r"], config["rank_pattern"]) == (["0.q", "2.q"], 2, {"2.q": 1})


@pytest.mark.parametrize("modules", [["lm_head"], ["lm_head", "model.embed_tokens"]], ids=["untied", "tied"])
def test_an_adapter_includes_a_trained_head(base, modules):
    tensors = TENSORS | {"model.embed_tokens.weight": WEIGHT, (trained := f"{modules[-1]}.weight"): UP}
    declared = HuggingFace(base, lora_alpha=3, modules_to_save=modules)
    assert resolve_metadata(declared, tensors, [trained]).metadata.list_formats() == ["hf", "peft"]
    adapter, config = extract_adapter({name: open_lazily(value) for name, value in tensors.items()}, 3.0, modules)
    shapes = {name: tensor.spec.shape for name, tensor in adapter.items() if ".lora_" not in name}
    assert shapes == {f"base_model.model.{module}.weight": UP.shape for module in modules}
    assert (config["modules_to_save"], config["ensure_weight_tying"]) == (modules, len(modules) == 2)


@pytest.mark.parametrize("change", [{"0.q.lora_A.weight": (5, 2)}, {"0.q.lora_B.bias": (3,)}, {"1.q.lora_a": (2, 5)}])
def test_lora_weights_that_would_be_ignored_are_refused(change):
    shapes = {name: value.shape for name, value in TENSORS.items()}
    assert check_shapes(shapes) is None
    assert has_code(check_shapes(shapes | change), "export_lora_shapes")


def test_the_exported_tokenizer_follows_tokenizer_json(base):
    (base.folder / "tokenizer_config.json").write_text('{"tokenizer_class": "GPT2Tokenizer", "eos_token": "e"}')
    config = json.loads(resolve_metadata(HuggingFace(base), (), ()).metadata.files["tokenizer_config.json"])
    assert (config["tokenizer_class"], config["eos_token"]) == ("PreTrainedTokenizerFast", "e")


@pytest.mark.parametrize(
    ("ids", "named", "expected"),
    [
        ({"bos_token_id": 1, "eos_token_id": 0}, {}, {"bos_token": "<s>", "eos_token": "</s>"}),
        ({"bos_token_id": None, "eos_token_id": [0, 1]}, {}, {"eos_token": "</s>"}),
        ({"eos_token_id": 7}, {}, {}),
        ({"eos_token_id": 0}, {"eos_token": {"content": "<s>"}}, {"eos_token": "</s>"}),
        ({"eos_token_id": [0, 1]}, {"eos_token": "<s>"}, {"eos_token": "<s>"}),
        ({"bos_token_id": 0}, {"bos_token": "<s>"}, {"bos_token": "<s>"}),
        ({"eos_token_id": 2}, {"added_tokens_decoder": {"2": {"content": "<e>"}}}, {"eos_token": "<e>"}),
    ],
    ids=["lone tokenizer.json", "two ends", "ordinary token", "another EOS", "one of two", "BOS", "only in the config"],
)
def test_a_model_from_scratch_names_its_special_tokens(bench, client, tmp_path, ids, named, expected):
    added = [{"id": 0, "content": "</s>"}, {"id": 1, "content": "<s>"}]
    (tmp_path / "tokenizer.json").write_text(json.dumps({"added_tokens": added}))
    (tmp_path / "tokenizer_config.json").write_text(json.dumps(named))
    declared = HuggingFace(None, {"model_type": "llama", **ids}, tokenizer=tmp_path)
    client.export_model(create_job(bench, declared, names=()), tmp_path / "export")
    config = read_json(tmp_path / "export", "tokenizer_config")
    assert {name: value for name, value in config.items() if name.endswith("_token")} == expected


@pytest.fixture
def chat_model(tmp_path):
    """A model whose tokenizer's EOS, `</s>`, ends a turn. Token 257 ends documents."""
    folder = write_model(tmp_path / "chat", eos_token_id=256, architectures=["LlamaForCausalLM"])
    tokenizer = tokenizers.Tokenizer.from_file(str(folder / "tokenizer.json"))
    tokenizer.add_special_tokens([END_OF_TEXT])
    tokenizer.save(str(folder / "tokenizer.json"))
    (folder / "special_tokens_map.json").write_text(json.dumps({"eos_token": {"content": "</s>"}}))
    return folder


def list_end_tokens(folder):
    ids = [read_json(folder, name)["eos_token_id"] for name in ("config", "generation_config")]
    return [*ids, *(read_json(folder, name)["eos_token"] for name in ("tokenizer_config", "special_tokens_map"))]


def test_a_model_from_scratch_has_one_end_token_which_a_fine_tune_keeps(bench, client, chat_model, tmp_path):
    declared = HuggingFace(None, read_json(chat_model, "config") | {"eos_token_id": 257}, tokenizer=chat_model)
    client.export_model(create_job(bench, declared, names=()), export := tmp_path / "export")
    assert list_end_tokens(export) == [257, 257, END_OF_TEXT, END_OF_TEXT]
    assert ChatTokenizer(export).stop_tokens == {257}
    found = preview([write_chats(tmp_path / "chats.jsonl")], export, TextOptions(length=64, template="plain"), None, [])
    assert next(text for text, is_trained in found.spans if is_trained).endswith(END_OF_TEXT)
    assert "text_new_stop_token" not in map(kind_of, found.notes)


def test_continued_pretraining_keeps_the_end_of_a_turn_and_also_stops_after_a_document(bench, client, chat_model):
    job = create_job(bench, HuggingFace(chat_model, stop_tokens=[257]), names=())
    client.export_model(job, export := chat_model.parent / "export")
    assert list_end_tokens(export) == [256, [256, 257], "</s>", {"content": "</s>"}]


def test_an_invalid_declaration_is_refused(base, tmp_path):
    for declared, code in (
        (HuggingFace(base), "export_lora_alpha"),
        (HuggingFace(base, lora_alpha=1, lora_dropout=1), "export_lora_dropout"),
        (HuggingFace(base, lora_alpha=1, modules_to_save=["lm_head"]), "export_saved_module"),
        (HuggingFace(tmp_path, lora_alpha=1), "export_base_file"),
        (HuggingFace(base, {"labels": {"a"}}, 1), "export_config"),
    ):
        with pytest.raises(ProgramError, match=pattern(code)):
            resolve_metadata(declared, TENSORS, ())


def test_bfloat16_rounds_to_the_nearest_even_value():
    ties = {0x3F808000: 0x3F80, 0x3F818000: 0x3F82, 0x3F808001: 0x3F81, 0xBF817FFF: 0xBF81, 0x00018000: 0x0002}
    cases = ties | {0x7F7FFFFF: 0x7F80, 0xFF800000: 0xFF80, 0x7F800001: 0x7FC0, 0xFFFFFFFF: 0x7FC0}
    rounded = cast_tensor(open_lazily(np.array(list(cases), np.uint32)), "bfloat16")
    assert np.frombuffer(b"".join(rounded.read_chunks()), np.uint16).tolist() == list(cases.values())


@pytest.mark.slow
def test_every_export_can_be_bfloat16(bench, client, base, tmp_path, monkeypatch):
    monkeypatch.setattr("api.cli.read.connect", lambda: client)
    job = create_job(bench, HuggingFace(base, lora_alpha=3))
    for name, options in (("hf", ["--format=hf"]), ("peft", ["--format=peft"]), ("all.zip", [])):
        assert CliRunner().invoke(app, ["export", job, str(tmp_path / name), "--dtype=bf16", *options]).exit_code == 0
    client.weights(job, tmp_path / "alone.safetensors", dtype="bf16")
    with zipfile.ZipFile(tmp_path / "all.zip") as archive:
        archive.extractall(tmp_path)
    for file, name, expected in (
        ("hf/model", "0.q.weight", WEIGHT + 1.5 * UP @ DOWN),
        ("peft/adapter_model", "base_model.model.0.q.lora_A.weight", DOWN),
        ("weights", "0.q.lora_A.weight", DOWN),
        ("alone", "0.q.weight", WEIGHT),
    ):
        tensor = dict(deserialize((tmp_path / f"{file}.safetensors").read_bytes()))[name]
        values = (np.frombuffer(tensor["data"], np.uint16).astype(np.uint32) << 16).view(np.float32)
        assert (tensor["dtype"], values) == ("BF16", pytest.approx(expected.ravel(), rel=2**-8))
    assert read_json(tmp_path / "hf", "config") == CONFIG | {"dtype": "bfloat16"}
    with pytest.raises(MusterError, match=pattern("export_dtype_conflict")):
        client.export(job, tmp_path / "raw.zip", raw=True, dtype="bf16")


@pytest.mark.parametrize("chunk_bytes", [8, 1024])
def test_weights_with_half_storage_are_exported_as_float32(bench, client, base, tmp_path, monkeypatch, chunk_bytes):
    monkeypatch.setattr("workers.weights.reading.CHUNK_BYTES", chunk_bytes)
    job = create_job(bench, HuggingFace(base, lora_alpha=3))
    narrow = {key: STORED[key].astype(np.float16) for key in ("w", "a0")}
    save(bench, job, 5, wide := STORED | {key: value.astype(np.float32) for key, value in narrow.items()})
    save(bench, job, 6, STORED | narrow, {key: item | {"is_compact": key in narrow} for key, item in ORIGINS.items()})
    for step in "56":
        client.export_model(job, tmp_path / step, checkpoint=step)
        assert read_json(tmp_path / step, "muster")["weights_sha256"] == sha256_of(wide)
    assert (tmp_path / "5/model.safetensors").read_bytes() == (tmp_path / "6/model.safetensors").read_bytes()


def test_the_matrices_of_a_stack_are_exported_by_name_and_verified(tmp_path):
    stack = RNG.random((6, 4, 5)).astype(np.float16)
    (tmp_path / "shard").write_bytes(b"head" + stack.tobytes())
    stored = StoredTensor(TensorSpec("float16", stack.shape), "shard", 4, xxhash.xxh3_128_hexdigest(stack.tobytes()))
    names = tuple(map(str, range(12)))
    weights = reading.Weights(FolderStorage(tmp_path), None, {"key": stored}, {}, {stored})
    opened, unread = (weights.open_cell({"key": Origin(names[0], stack=names)}) for _ in range(2))
    assert {each.spec for each in opened.values()} == {TensorSpec("float32", (2, 5))}
    for name in sorted(names):
        np.testing.assert_array_equal(read_array(opened[name], "float32"), stack.reshape(12, 2, 5)[int(name)])
    (tmp_path / "shard").write_bytes(b"head" + stack[::-1].tobytes())
    for tensors in opened, unread:
        with pytest.raises(CorruptFile):
            read_array(tensors["3"], "float32")


@pytest.mark.parametrize("targets", [("gate", "up", "down"), ("up",)])
def test_adapters_of_stacked_experts_are_merged_and_stacked(targets):
    weights = {"gate_up_proj": RNG.random((4, 6, 5), np.float32), "down_proj": RNG.random((4, 5, 3), np.float32)}
    expected = {name: value.copy() for name, value in weights.items()}
    factors = {}
    views = {
        "gate": expected["gate_up_proj"][:, :3],
        "up": expected["gate_up_proj"][:, 3:],
        "down": expected["down_proj"],
    }
    for target in targets:
        for expert, matrix in enumerate(views[target]):
            down = RNG.random((2, matrix.shape[1]), np.float32)
            up = RNG.random((len(matrix), 2), np.float32)
            factors |= {f"{expert}.{target}_proj.lora_A.weight": down, f"{expert}.{target}_proj.lora_B.weight": up}
            matrix[...] += 1.5 * up @ down
    tensors = {f"mlp.experts.{name}": open_lazily(value, 7) for name, value in (weights | factors).items()}
    assert check_shapes({name: tensor.spec.shape for name, tensor in tensors.items()}) is None
    merged = {name: read_array(tensor, "float32") for name, tensor in merge_adapter(tensors, 3.0).items()}
    assert merged == {f"mlp.experts.{name}": pytest.approx(value) for name, value in expected.items()}

    adapter, config = extract_adapter(tensors, 3.0)
    module = "base_model.model.mlp.experts" + ".base_layer" * ("down" in targets)
    name = "mlp.experts.gate_up_proj"
    down, up = (read_array(adapter[f"{module}.lora_{factor}.weight"], "float32") for factor in "AB")
    rank = config["rank_pattern"][name]
    alpha = config["alpha_pattern"][name]
    update = np.einsum("ore,eri->eoi", up.reshape(6, rank, 4), down.reshape(4, rank, 5))  # peft's layout
    assert weights["gate_up_proj"] + alpha / rank * update == pytest.approx(expected["gate_up_proj"])
    with pytest.raises(ExportError, match=pattern("export_uneven_experts")):
        extract_adapter({name: tensor for name, tensor in tensors.items() if ".2." not in name}, 3.0)


def test_a_multimodal_export_has_the_vision_encoder_of_its_base(bench, client, base, tmp_path):
    text = {"dtype": "bfloat16", "eos_token_id": 2, "tie_word_embeddings": True, "layer_types": ["a", "b"]}
    (base.folder / "config.json").write_text(json.dumps({"text_config": text}))
    embedding = "model.language_model.embed_tokens.weight"
    others = {"model.visual.w": UP, "mtp.w": DOWN}
    declared = HuggingFace(base, {"text_config": text | {"num_hidden_layers": 1}}, stop_tokens=[9])
    save_file(others | {embedding: WEIGHT, "lm_head.weight": -WEIGHT}, path := base.folder / "model.safetensors")
    with pytest.raises(ProgramError, match=pattern("weights_tied_head")):
        resolve_metadata(declared, [embedding], ())

    save_file(others | {embedding: WEIGHT, "model.language_model.layers.1.w": UP}, path)
    job = create_job(bench, declared, names=[embedding])
    save(bench, job, 5, {"w": 2 * WEIGHT}, {"w": {"name": embedding, "shape": [1, 3, 5]}})
    path.unlink()
    client.export_model(job, folder := tmp_path / "out")
    np.testing.assert_equal(found := load_file(folder / "model.safetensors"), others | {embedding: 2 * WEIGHT[None]})
    assert found[embedding].shape == (1, 3, 5)
    config = read_json(folder, "config")
    assert config["tie_word_embeddings"]
    assert (config["text_config"]["dtype"], config["text_config"]["layer_types"]) == ("float32", ["a"])
    assert read_json(folder, "generation_config")["eos_token_id"] == [2, 9]

    key = bench.storage.list(f"jobs/{job}/base")[0]
    for damaged in (bytes(bench.storage.size(key)), b""):
        bench.storage.replace(key, [damaged])
        with pytest.raises(MusterError, match=pattern("export_weights_damaged")):
            client.export_model(job, tmp_path / "damaged")


@pytest.mark.parametrize(
    ("overrides", "trained", "kept"),
    [
        ({}, [], [2, 3]),
        ({}, [2, 3], [2, 3]),
        ({"num_nextn_predict_layers": 1}, [], [2]),
        ({"num_nextn_predict_layers": 0}, [], []),
        ({"num_hidden_layers": 1}, [], []),
    ],
    ids=["copied", "trained", "fewer", "none", "shorter decoder"],
)
def test_an_export_declares_the_mtp_layers_that_it_has(bench, client, base, tmp_path, overrides, trained, kept):
    config = {"num_hidden_layers": 2, "num_nextn_predict_layers": 2, "vocab_size": 3, "hidden_size": 5}
    (base.folder / "config.json").write_text(json.dumps(config))
    tables = {"model.embed_tokens.weight": 2 * WEIGHT, "lm_head.weight": 3 * WEIGHT}
    shared = dict(zip(["embed_tokens.weight", "shared_head.head.weight"], tables.values(), strict=True))
    layer = {"eh_proj.weight": UP, "mlp.w": DOWN}
    stored = {
        f"model.layers.{at}.{name}": x for at in (2, 3) for name, x in (layer | dict.fromkeys(shared, UP)).items()
    }
    save_file(stored | {"model.layers.1.mlp.w": DOWN, "model.layers.20.mlp.w": DOWN}, base.folder / "model.safetensors")
    own = tables | {f"model.layers.{at}.{name}": -x for at in trained for name, x in layer.items()}
    job = create_job(bench, HuggingFace(base, overrides), names=own)
    save(bench, job, 5, own, {name: {"name": name} for name in own})
    client.export_model(job, folder := tmp_path / "out")
    expected = {f"model.layers.{at}.{name}": x for at in kept for name, x in (layer | shared).items()} | own
    np.testing.assert_equal(load_file(folder / "model.safetensors"), expected)
    assert read_json(folder, "config")["num_nextn_predict_layers"] == len(kept)
    assert measure_folder(bench.storage, find(bench.storage, job, 5)) >= sum(x.nbytes for x in expected.values())


def test_an_adapter_that_is_not_served_has_a_warning_in_every_interface(bench, client, base, tmp_path, monkeypatch):
    monkeypatch.setattr("api.cli.read.connect", lambda: client)
    (base.folder / "config.json").write_text(json.dumps(read_fixture("deepseek_v3")))
    own = {name.replace("0.q", "model.layers.0.self_attn.kv_b_proj"): value for name, value in TENSORS.items()}
    job = create_job(bench, HuggingFace(base, lora_alpha=3), names=own)
    save(bench, job, 5, own, {name: {"name": name} for name in own})
    with pytest.warns(UserWarning, match=pattern("vllm_latent_adapter", names="kv_b_proj")):
        client.export_model(job, tmp_path / "sdk", "peft")
    [warning] = read_json(tmp_path / "sdk", "muster")["warnings"]
    assert warning in CliRunner().invoke(app, ["export", job, str(tmp_path / "cli"), "--format", "peft"]).output
    listed = bench.user.get(f"/v1/jobs/{job}/export/formats").json()["items"][1]
    assert (listed["warning"], listed["warning_parts"]["kind"]) == (warning, "export_adapter_not_served")

    client.export_model(job, tmp_path / "hf")
    assert read_json(tmp_path / "hf", "muster")["warnings"] == []
    assert read_json(tmp_path / "hf", "config")["topk_method"] == "noaux_tc", "the stored configuration lacks it"


def test_the_count_of_mtp_layers_is_corrected_without_refusing_an_adapter(base):
    config = {"model_type": "deepseek_v3", "num_hidden_layers": 1}  # transformers then assumes one MTP layer
    (base.folder / "config.json").write_text(json.dumps(config))
    metadata = resolve_metadata(HuggingFace(base, lora_alpha=3), TENSORS, ()).metadata
    assert (metadata.config["num_nextn_predict_layers"], metadata.list_formats()) == (0, ["hf", "peft"])
    declared = HuggingFace(None, config | {"num_nextn_predict_layers": 1})
    assert resolve_metadata(declared, ["model.mtp_block.0.w"], ()).metadata.config == declared.config
    tied = resolve_metadata(declared, ["model.embed_tokens.weight", "model.layers.1.eh_proj.weight"], ()).metadata
    assert tied.shared_tables["model.layers.1.shared_head.head.weight"] == "model.embed_tokens.weight"


@pytest.mark.parametrize("has_base", [True, False], ids=["fine-tune", "from scratch"])
def test_an_export_does_not_declare_fp8_weights(bench, client, base, tmp_path, has_base):
    fp8 = {"quantization_config": {"quant_method": "fp8", "weight_block_size": [128, 128]}}
    (base.folder / "config.json").write_text(json.dumps(config := fp8 | {"model_type": "m", "text_config": fp8}))
    job = create_job(bench, HuggingFace(base) if has_base else HuggingFace(None, config), names=())
    client.export_model(job, tmp_path / "out")
    assert "quantization_config" not in (tmp_path / "out" / "config.json").read_text()


def test_bfloat16_keeps_the_weights_that_are_published_in_float32(bench, client, base, tmp_path):
    dtypes = {"0.linear_attn.A_log": "F32", "0.linear_attn.norm.weight": "F32", "0.linear_attn.dt_bias": "BF16"}
    dtypes |= {"0.mlp.gate.e_score_correction_bias": "F32", "0.mlp.gate.weight": "BF16"}
    job = create_job(bench, HuggingFace(base), names=(tensors := dict.fromkeys(dtypes, WEIGHT)))
    save(bench, job, 5, tensors, {name: {"name": name} for name in dtypes})
    client.export_model(job, folder := tmp_path / "model", dtype="bf16")
    assert {name: item["dtype"] for name, item in deserialize((folder / "model.safetensors").read_bytes())} == dtypes
    assert read_json(folder, "config")["dtype"] == "bfloat16"


@pytest.mark.slow
@pytest.mark.parametrize("method", ["full", "lora"])
def test_bfloat16_warns_if_it_removes_most_of_the_change(bench, client, base, tmp_path, monkeypatch, method):
    monkeypatch.setattr("api.cli.read.connect", lambda: client)
    save_file({"0.q.weight": (initial := np.ones((3, 4), np.float32))}, base.folder / "model.safetensors")
    down = np.float32([[3, 3, 3, 8]])
    job = None
    # Above 1, bfloat16 has steps of 8 × 2**-10. With that factor, only the 8 survives: 64 / (9 + 9 + 9 + 64) = 70%.
    for step, factor, percent in ((5, 2**-7, None), (6, 2**-10, "70"), (7, 2**-12, "0")):
        factors = {"0.q.lora_A.weight": down, "0.q.lora_B.weight": np.full((3, 1), factor, np.float32)}
        tensors = {"0.q.weight": initial + down * factor} if method == "full" else {"0.q.weight": initial} | factors
        job = job or create_job(
            bench, HuggingFace(base, lora_alpha=1), factors if len(tensors) > 1 else tensors, tensors
        )
        save(bench, job, step, tensors, {name: {"name": name} for name in tensors})
        result = CliRunner().invoke(app, ["export", job, str(tmp_path / str(step)), "--format=hf", "--dtype=bf16"])
        assert result.exit_code == 0
        for text in (result.output, "".join(read_json(tmp_path / str(step), "muster")["warnings"])):
            assert has_code(text, "export_rounding", percent=percent or ".*") == (percent is not None)
    client.export_model(job, tmp_path / "exact")  # a warning would fail the test
    with pytest.warns(UserWarning, match=pattern("export_rounding")) if method == "full" else nullcontext():
        client.weights(job, tmp_path / "weights.safetensors", dtype="bf16")
