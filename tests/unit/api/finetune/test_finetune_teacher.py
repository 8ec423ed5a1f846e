"""The checks of a distillation job's teacher, before submission and in the job."""

import json
import re
import shutil

import pytest
from safetensors.numpy import save_file

from api.finetune.request import FinetuneRequest, build_spec
from api.finetune.resuming import list_changed_options
from tests.support.datasets.tiny_chat_model import create_weights, write_adapter, write_chats, write_model
from tests.support.messages import has_code, pattern
from tests.support.servers.mock_hub import replace_hub_variables, serve_hub
from tests.unit.api.finetune.test_finetune import run_dry
from workers.common.errors import ProgramError
from workers.common.jobfolder import packing
from workers.common.wire.hub_access import HubAccess
from workers.recipes.finetune import FOLDER as PROGRAM
from workers.text.teacher import load_teacher
from workers.weights.pretrained.hub import ModelSource

pytestmark = pytest.mark.slow
COMMAND = "base chats.jsonl --objective distill"


@pytest.fixture(autouse=True)
def workspace(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("MUSTER_HOME", str(tmp_path / "home"))
    write_chats(tmp_path / "chats.jsonl")
    write_model(tmp_path / "base")
    write_model(tmp_path / "gpt", model_type="gpt2")
    write_model(tmp_path / "narrow", num_key_value_heads=1)
    write_adapter(tmp_path / "adapter", str(tmp_path / "base"))
    for name, old, new in (("renamed", '"A"', '"AA"'), ("shorter", '"B": 33,', "")):
        path = write_model(tmp_path / name) / "tokenizer.json"
        path.write_text(path.read_text().replace(old, new))


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("", "--teacher is not set"),
        ("--teacher base", pattern("teacher_is_student")),
        ("--teacher renamed", pattern("teacher_other_tokenizer", id=32, ours="'A'", theirs="'AA'")),
        ("--teacher shorter", pattern("teacher_other_tokenizer", id=33, theirs=pattern("teacher_no_token"))),
        ("--teacher adapter --add-tokens <a>", pattern("teacher_other_tokenizer", id=257, ours="'<a>'")),
        ("--teacher gpt", "--teacher: config.json: model_type is 'gpt2'"),
        ("--teacher narrow --parts 2", "--teacher: --parts is 2; expected at most 1"),
        ("--teacher adapter --kl-beta 1", "--objective is 'distill'"),
    ],
)
def test_an_unsuitable_teacher_is_refused_before_submission(options, message):
    result = run_dry(f"{COMMAND} {options}")
    assert (result.exit_code, bool(re.search(message, result.output))) == (3, True), result.output


def test_a_teacher_on_the_hub_is_checked_at_its_revision_without_its_weights(tmp_path, monkeypatch):
    padded = write_model(tmp_path / "padded", vocab_size=320)
    (padded / "chat_template.jinja").write_text("{{ messages[0].content }}")
    with serve_hub() as hub:
        commit, _ = (
            hub.push("acme/teacher", {path.name: path.read_bytes() for path in folder.iterdir()})
            for folder in (padded, tmp_path / "renamed")
        )
        replace_hub_variables(monkeypatch, HF_ENDPOINT=hub.url, HF_HOME=tmp_path / "cache")
        result = run_dry(f"{COMMAND} --teacher acme/teacher --teacher-revision {commit}")
    assert (result.exit_code, has_code(result.output, "teacher_other_template")) == (0, True), result.output
    assert "model.safetensors" not in hub.downloads


def test_a_local_teacher_gets_an_absolute_path(tmp_path):
    spec = json.loads(run_dry(f"{COMMAND} --teacher adapter --json").stdout)["spec"]
    assert spec["params"]["teacher"] == str(tmp_path / "adapter")


def test_the_job_refuses_a_copy_of_the_student(tmp_path):
    copy = shutil.copytree(tmp_path / "base", tmp_path / "copy")
    arguments = ModelSource(HubAccess()), copy, None, tmp_path / "base"
    with pytest.raises(ProgramError, match=pattern("teacher_is_student")):
        load_teacher(*arguments, has_config=False, has_template=False)
    weights = create_weights()
    weights["model.embed_tokens.weight"][-1, -1] += 1
    save_file(weights, copy / "model.safetensors")
    assert load_teacher(*arguments, has_config=False, has_template=False).stop_tokens == {256}


def test_a_resumed_job_must_keep_its_teacher():
    first, second = (
        build_spec(FinetuneRequest(model="m", data=["/d.jsonl"], objective="distill", teacher=name)) for name in "ab"
    )
    assert list_changed_options(first, second, packing.pack(PROGRAM)[1]) == ["teacher"]
