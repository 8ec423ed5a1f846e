"""Fine-tuning requests: the resulting spec, the dry run, and refusals before a job exists."""

import io
import json
import re
import sys
from dataclasses import replace

import pytest
from safetensors.numpy import save_file
from typer.testing import CliRunner

from api import client
from api.cli.__main__ import app, main
from api.finetune import isolation
from api.finetune.request import FinetuneRequest, build_spec
from api.finetune.resuming import list_changed_options
from tests.support.builders import write
from tests.support.datasets.tiny_chat_model import ANSWER, create_weights, write_adapter, write_chats, write_model
from tests.support.messages import has_code, pattern
from tests.support.servers.mock_hub import replace_hub_variables, serve_hub
from tests.unit.workers.weights.test_adapters import write_table_adapter
from workers.common.errors import ProgramError
from workers.common.jobfolder import packing
from workers.recipes.finetune import FOLDER as PROGRAM
from workers.weights.huggingface.declaration import HuggingFace
from workers.weights.huggingface.metadata import resolve_metadata

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:You should not use the 'timeout' argument")]


@pytest.fixture(autouse=True)
def workspace(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("MUSTER_HOME", str(tmp_path / "home"))
    write_model(tmp_path / "base")
    write_model(tmp_path / "other", model_type="gpt2")
    write_model(tmp_path / "bert", model_type="distilbert")
    write_model(tmp_path / "timm", model_type=None, architecture="resnet50")
    write_chats(tmp_path / "chats.jsonl")
    write_chats(tmp_path / "bad.jsonl", '{"messages": [{"role": "user"}]}')


@pytest.fixture
def sdk(bench):
    with client.Client("http://127.0.0.1", "") as made:
        made._http.close()
        made._http = bench.user
        yield made


def run_dry(line):
    return CliRunner().invoke(app, ["finetune", *line.split(), "--dry-run"])


def test_an_abbreviated_field_is_answered_with_its_full_name(bench):
    refused = bench.user.post("/v1/finetune", json={"model": "m", "data": ["/d.txt"], "lr": 0.1})
    assert has_code(refused.json()["detail"], "did_you_mean", name="learning_rate")


def test_the_rank_count_changes_no_other_field():
    one, four = (build_spec(FinetuneRequest(model="m", data=["/d.txt"], lora=8, ranks=ranks)) for ranks in (1, 4))
    assert one | {"ranks": {"initial": 4, "max": 4}} == four
    assert {"global_batch_size", "micro_batch_size"} <= one.keys(), "shards would default to ranks.max"


def test_a_dry_run_shows_the_mask_in_plain_text_and_downloads_no_weights(tmp_path, monkeypatch):
    with serve_hub() as hub:
        commit = hub.push("acme/base", {path.name: path.read_bytes() for path in (tmp_path / "base").iterdir()})
        replace_hub_variables(monkeypatch, HF_ENDPOINT=hub.url, HF_HOME=tmp_path / "cache")
        output = run_dry("acme/base chats.jsonl --validation 0 --no-pack --batch-size 5 --epochs 1.8 --warmup 9").output
    assert f"masked | user:\\n\nmasked | Q0</s>assistant:\\n\ntrain  | {ANSWER}</s>\n" in output
    assert has_code(output, "finetune_steps", steps=8)
    assert has_code(output, "schedule_long_warmup", warmup=9, steps=8)
    assert commit in output
    assert hub.downloads == ["config.json", "tokenizer.json", "tokenizer_config.json"]


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("other chats.jsonl", "model_type is 'gpt2'"),
        ("./bert chats.jsonl", pattern("finetune_use_bert_example", type="'distilbert'")),
        ("./timm chats.jsonl", pattern("finetune_use_resnet_example", type="'resnet50'")),
        ("./bse chats.jsonl", pattern("hub_similar_folder", folder=".*/base")),
        (". chats.jsonl", pattern("finetune_config")),
        ("base bad.jsonl", "bad.jsonl, line 21"),
        ("base chats.jsonl --ranks 64 --batch-size 4", "--global-batch-size is 4.* at least 64"),
        ("base chats.jsonl --device tpu", "device is 'tpu'"),
        ("base chats.jsonl --device gpu --precision bf16", pattern("finetune_bf16_needs_npu", kind="GPU")),
        ("base chats.jsonl --device cpu --set resources.npu=1", pattern("finetune_device_conflict", kind="NPU")),
        ("base chats.jsonl --lora -1", "lora is -1"),
        ("base chats.jsonl --steps 1 --epochs 1", "epochs and steps"),
        ("base chats.jsonl --tensor-parallel 2", "--tensor-parallel is 2, but parts is 1"),
        ("base chats.jsonl --early-stopping 2 --validation 0", pattern("finetune_no_validation")),
        ("base chats.jsonl --template absent.jinja", "absent.jinja"),
        ("base chats.jsonl --set params.lr=1", "'lr'"),
        ("base chats.jsonl --objective dpo", "chats.jsonl, line 1: field chosen"),
        ("base chats.jsonl --objective dpo --pack", "--pack is True"),
        ("base chats.jsonl --validation-data bad.jsonl", "bad.jsonl, line 21"),
        ("base chats.jsonl --validation-data chats.jsonl --validation 0.1", "--validation is 0.1"),
        ("base chats.jsonl --lora 4 --lora-dropout 1", "--lora-dropout is 1.0"),
        ("base chats.jsonl --lora-head", "--lora is not set"),
        ("base chats.jsonl --set params.config.vocab_size=300", pattern("finetune_shape_override", stored=257)),
        ("base chats.jsonl --set params.config.num_hidden_layers=2", pattern("finetune_shape_override", stored=1)),
        ("base chats.jsonl --set params.config.tie_word_embeddings=false", pattern("finetune_shape_override")),
        ("base chats.jsonl --adapter base", pattern("adapter_no_config")),
        ("base chats.jsonl --adapter base --lora 4", "--lora is 4"),
        ("base chats.jsonl --add-tokens <a>,</s>", pattern("tokens_known", token="'</s>'")),
        ("base chats.jsonl --add-tokens <a>,,<b>", "--add-tokens is"),
        ("base chats.jsonl --beta 0.5", "--objective is 'sft'"),
    ],
)
def test_a_mistake_is_refused_by_name(line, message):
    result = run_dry(line)
    assert (result.exit_code, bool(re.search(message, result.output))) == (3, True), result.output


def test_new_tokens_are_counted_and_can_end_an_answer():
    plain, extended = (json.loads(run_dry(f"base chats.jsonl --json {x}").stdout) for x in ("", "--add-tokens 你好"))
    assert plain["preview"]["counts"]["tokens"] - extended["preview"]["counts"]["tokens"] == 20 * 5
    assert (
        f"train  | {ANSWER}<|im_end|>" in run_dry("base chats.jsonl --template chatml --add-tokens <|im_end|>").output
    )


def test_an_adapter_is_checked_and_stands_for_its_base(tmp_path):
    write_adapter(tmp_path / "adapter", "base")
    params = json.loads(run_dry("adapter chats.jsonl --json").stdout)["spec"]["params"]
    assert (params["model"], params["adapter"]) == (str(tmp_path / "base"), str(tmp_path / "adapter"))
    write_adapter(tmp_path / "moved", "/elsewhere")
    assert has_code(run_dry("base chats.jsonl --adapter moved").output, "adapter_other_base", named="/elsewhere")
    write_adapter(tmp_path / "wider", "base", r=3)
    assert has_code(run_dry("wider chats.jsonl").output, "adapter_tensor_shape")


def test_a_dry_run_names_an_adapters_own_rows_and_the_answers_in_evaluation_prompts(tmp_path):
    (tmp_path / "tables").mkdir()
    _, adapter, _ = write_table_adapter(tmp_path / "tables", 0, 2, [0, 1])
    (tmp_path / "prompts.jsonl").write_text(json.dumps({"prompt": "1 + 1? Answer: 2", "completion": "2"}))
    output = run_dry(f"{adapter} chats.jsonl --add-tokens <call> --eval-prompts prompts.jsonl").output
    assert has_code(output, "adapter_rows_kept", tokens="'<call>'")
    assert has_code(output, "adapter_rows_unreachable", count=1)
    assert has_code(output, "text_answer_in_prompt", count=1, total=1)


def test_small_data_is_packed_only_on_request():
    default, packed = (json.loads(run_dry(f"base chats.jsonl --json {flag}").stdout) for flag in ("", "--pack"))
    assert default["preview"]["counts"]["train_samples"] == 19 > packed["preview"]["counts"]["train_samples"]


def test_the_preference_sample_is_previewed_as_pairs():
    shown = json.loads(run_dry(f"base {PROGRAM / 'preferences.jsonl'} --objective dpo --beta 0.5 --json").stdout)
    chosen, rejected = (span["text"] for span in shown["preview"]["sample"] if span["is_trained"])
    assert len(chosen) > len(rejected)
    assert (shown["spec"]["params"]["dpo_beta"], shown["preview"]["counts"]["documents"]) == (0.5, 64)


def test_an_empty_think_block_can_be_masked(tmp_path):
    (tmp_path / "think.jsonl").write_text(json.dumps({"prompt": "Q", "completion": "<think></think>A"}))
    assert "train  | A</s>" in run_dry("base think.jsonl --mask-empty-think").output


def test_a_file_that_is_listed_twice_is_repeated(sdk):
    counts = sdk.finetune("base", ["chats.jsonl", "./chats.jsonl"], dry_run=True)["preview"]["counts"]
    assert (counts["records"], counts["validation_samples"]) == (40, 2)
    assert json.loads(run_dry("base chats.jsonl chats.jsonl --json").stdout)["preview"]["counts"] == counts


def test_a_validation_file_replaces_the_split(sdk, tmp_path, monkeypatch):
    monkeypatch.setattr(client, "LARGE_UPLOAD_BYTES", 100)  # the request is then first checked without the files
    (tmp_path / "held").mkdir()
    write_chats(tmp_path / "held" / "chats.jsonl", '{"text": "more"}')
    done = sdk.finetune("base", "chats.jsonl", validation_data="held/chats.jsonl", keep_best=True, dry_run=True)
    counts = done["preview"]["counts"]
    assert (counts["train_samples"], counts["validation_samples"]) == (20, 21)
    shown = json.loads(run_dry("base chats.jsonl --validation-data held/chats.jsonl --json").stdout)
    assert (shown["spec"]["params"], shown["preview"]) == (done["spec"]["params"], done["preview"])


def test_a_validation_file_must_be_uploaded_or_absolute():
    with pytest.raises(ValueError, match=pattern("finetune_data_name")):
        build_spec(FinetuneRequest(model="m", data={"a.txt": "0" * 64}, validation_data="b.txt"))


def test_the_preview_escapes_what_the_locale_lacks(monkeypatch):
    monkeypatch.setattr(sys, "argv", ["muster", "finetune", "base", "chats.jsonl", "--dry-run", "--name", "Zoë"])
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(output := io.BytesIO(), "ascii", write_through=True))
    with pytest.raises(SystemExit, match="0"):
        main()
    assert rb"name: Zo\xeb" in output.getvalue()


def test_a_tied_model_with_a_different_output_head_is_refused(tmp_path):
    weights = create_weights()
    weights["lm_head.weight"] = weights["model.embed_tokens.weight"].copy()
    save_file(weights, "base/model.safetensors")
    assert run_dry("base chats.jsonl").exit_code == 0
    weights["lm_head.weight"][-1, -1] += 1
    save_file(weights, "base/model.safetensors")
    assert has_code(run_dry("base chats.jsonl").output, "weights_tied_head")
    assert run_dry("base chats.jsonl --set params.config.tie_word_embeddings=false").exit_code == 0
    with pytest.raises(ProgramError, match=pattern("weights_tied_head")):  # a hub model is checked only by the job
        resolve_metadata(HuggingFace(tmp_path / "base"), (), ())
    (tmp_path / "base" / "config.json").write_text('{"model_type": "gemma3_text"}')  # tied by default
    with pytest.raises(ProgramError, match=pattern("weights_tied_head")):
        resolve_metadata(HuggingFace(tmp_path / "base"), (), ())


def test_the_service_submits_what_the_dry_run_shows(sdk):
    shown = json.loads(run_dry("base chats.jsonl --lora 4 --early-stopping 2 --set seed=7 --json").stdout)
    done = sdk.finetune("base", "chats.jsonl", lora=4, early_stopping=2, overrides=["seed=7"])
    spec = sdk.job(done["id"])["spec"]
    assert (spec["params"], done["preview"]) == (shown["spec"]["params"], shown["preview"])
    assert (spec["seed"], spec["params"]["lora"], spec["early_stopping"]["patience"]) == (7, 4, 2)


@pytest.mark.parametrize(
    ("changes", "refused"),
    [
        ({"learning_rate": 1, "warmup": 2, "lora_alpha": 1, "lora_targets": "v_proj,q_proj", "validation": 0.05}, []),
        ({"model": "/other", "revision": "v2"}, ["model", "revision"]),
        ({"lora": 0}, ["lora"]),
        ({"validation_data": "/held.jsonl"}, ["validation", "validation_data"]),
        ({"lora_targets": "q_proj", "frozen_layers": 1}, ["lora_targets", "frozen_layers"]),
        ({"data": ["/new.jsonl"], "epochs": 1}, ["data"]),  # the old data's step count is not reported
        ({"parts": 2, "validation": 0}, ["validation", "parts"]),
    ],
)
def test_a_resumed_job_must_keep_the_options_that_its_checkpoint_fixes(bench, changes, refused):
    digest, code = packing.pack(PROGRAM)
    bench.user.put(f"/v1/bundles/{digest}", content=code, headers={"content-type": "application/zip"})
    params = {"model": "/base", "data": ["/old.jsonl"], "lora": 4}
    bench.save(job := bench.submit(bundle=digest, params=params).json()["id"])
    spec = {"steps": None, "epochs": (changes := dict(changes)).pop("epochs", 9), "start_from": {"job": job}}
    errors = bench.submit(bundle=digest, params=params | changes, **spec).json().get("errors", [])
    assert [error["field"] for error in errors] == [f"params.{name}" for name in refused]
    assert all(f"muster export {job}" in error["problem"] for error in errors)
    assert bench.submit(params=params | changes, start_from={"job": job}).status_code == 201, "another program"


def test_a_bundle_of_release_0_2_0_is_recognized_as_the_recipe(tmp_path):
    write(tmp_path / "old", program="", settings="", decoder="")
    source, resumed = ({"params": {"model": "a/b", "data": "c", "lora": rank}} for rank in (4, 8))
    assert list_changed_options(source, resumed, packing.pack(tmp_path / "old")[1]) == ["lora"]


@pytest.mark.endurance
def test_an_unsupported_model_is_refused_before_a_large_upload(sdk, bench, monkeypatch):
    monkeypatch.setattr(client, "LARGE_UPLOAD_BYTES", 100)
    with pytest.raises(client.MusterError, match="gpt2") as caught:
        sdk.finetune("other", "chats.jsonl")
    assert (caught.value.code, caught.value.params["value"]) == ("finetune_option", "'gpt2'")
    assert sdk.jobs() == bench.storage.list("uploads") == []


@pytest.mark.endurance
def test_a_cluster_accepts_a_folder_that_only_its_nodes_have(sdk, bench):
    with pytest.raises(client.MusterError, match=pattern("hub_no_folder")):
        sdk.finetune("./elsewhere", "chats.jsonl")
    bench.app.state.backend = replace(bench.app.state.backend, is_one_machine=False)
    assert has_code(sdk.finetune("./elsewhere", "chats.jsonl")["warnings"][-1], "finetune_unchecked")


def test_a_slow_check_is_left_to_the_job(sdk, monkeypatch):
    monkeypatch.setattr(isolation, "TIMEOUT_SECONDS", 0.01)
    assert has_code(sdk.finetune("base", "chats.jsonl")["warnings"][-1], "finetune_timeout")
