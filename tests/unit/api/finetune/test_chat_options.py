"""The system prompt and the template arguments from submission to generation, and options of other objectives."""

import json
import warnings
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest
from typer.testing import CliRunner

from api.cli.full.completions import _opening_folder, read_chat_flags
from api.cli.shell import app
from api.finetune.report import Refusal, refusing
from api.finetune.resuming import FIXED
from tests.support.messages import has_code, pattern
from tests.unit.api.finetune.test_finetune import pytestmark, sdk, workspace  # noqa: F401
from tests.unit.api.rest.routes.test_model_export import client, create_job  # noqa: F401
from workers.common.errors import ProgramError
from workers.common.messages.reason import kinds_in
from workers.inference.chat_tokenizer import ChatTokenizer
from workers.inference.folder import read_trained_settings
from workers.recipes.finetune.parsing import read_params
from workers.text.chat_settings import ChatSettings
from workers.text.prompts import Prompt
from workers.text.tokenizer import Tokenizer
from workers.weights.huggingface.declaration import HuggingFace

SYSTEM = "Be brief, 简短.\nSee https://example.com/?page=1"
OFF = {"enable_thinking": False}
USER = [{"role": "user", "content": "Q"}]


@pytest.fixture
def base(tmp_path):
    template = "{{ enable_thinking }} {% for m in messages %}{{ m.content }}</s>{% endfor %}"
    (tmp_path / "base" / "chat_template.jinja").write_text(template)
    return tmp_path / "base"


def test_the_cli_and_the_service_render_the_same_sample(sdk, base):  # noqa: F811
    Path("system.txt").write_text(SYSTEM + "\n", encoding="utf-8-sig", newline="\r\n")
    flags = "--system", "system.txt", "--chat-template-kwargs", json.dumps(OFF), "--dry-run", "--json"
    local = json.loads(CliRunner().invoke(app, ["finetune", "base", "chats.jsonl", *flags]).stdout)
    remote = sdk.finetune(base, "chats.jsonl", dry_run=True, system=SYSTEM, chat_template_kwargs=OFF)
    for result in (local, remote):
        assert result["preview"]["sample"][0]["text"] == f"False {SYSTEM}</s>Q0</s>"
        assert result["spec"]["params"]["chat_template_kwargs"] == OFF
    assert {"system", "chat_template_kwargs"} <= set(FIXED["finetune"])


@pytest.mark.parametrize(
    ("params", "code", "values"),
    [
        ({"system": "prompts/system.txt"}, "recipe_says_system", {}),
        ({"chat_template_kwargs": "enable_thinking=false"}, "recipe_says_json_object", {}),
        ({"chat_template_kwargs": {"enable_thinking": "False"}}, "recipe_says_booleans", {}),
        ({"objective": "grpo", "dpo_beta": 1}, "recipe_says_counterpart", {"flag": "--kl-beta"}),
        ({"objective": "dpo", "kl_beta": 1}, "recipe_says_counterpart", {"flag": "--dpo-beta"}),
        ({"max_completion_length": 9}, "recipe_says_counterpart", {"flag": "--length"}),
        ({"objective": "distill", "dpo_beta": 1}, "recipe_says_no_counterpart", {}),
    ],
)
def test_a_refused_option_gets_a_remedy(params, code, values):
    with pytest.raises(Refusal) as caught, refusing("params"):
        read_params({"model": "m", "data": "d"} | params)
    assert code in kinds_in(caught.value.reason)
    assert has_code(caught.value.reason, code, **values)


@pytest.mark.parametrize("format", ["hf", "peft"])
def test_an_export_records_the_settings(bench, client, base, format):  # noqa: F811
    job = create_job(bench, HuggingFace(base, lora_alpha=2, system=SYSTEM, chat_template_kwargs=OFF))
    with pytest.warns(UserWarning, match=pattern("export_chat_settings", names="system, chat_template_kwargs")):
        client.export_model(job, "export", format)
    assert read_trained_settings(Path("export")) == ChatSettings(SYSTEM, OFF)


def test_generation_prefers_flags_to_the_record_and_that_to_the_training(base):
    def render(prompt, **options):
        return Tokenizer(base).decode(ChatTokenizer(base, trained=ChatSettings("T", OFF), **options).encode(prompt))

    own = Prompt(USER, variables={"enable_thinking": 1, "mode": 1}).with_system("R")
    assert render(Prompt(USER)) == "False T</s>Q</s>"
    assert render(Prompt(USER), is_raw=True) == "Q"
    assert render(own) == "1 R</s>Q</s>"
    assert render(own, given=read_chat_flags("Edit a.txt", '{"enable_thinking": 2}')) == "2 Edit a.txt</s>Q</s>"
    assert ChatTokenizer(base).list_unread_fields([own]) == ["chat_template_kwargs.mode"]


@pytest.mark.parametrize(
    ("variables", "options", "code"),
    [
        (OFF, {"thinks": False}, None),
        (OFF, {"thinks": True}, "generate_switch_conflict"),
        (OFF, {"is_raw": True}, "generate_variables_need_template"),
        ({"thinking": False}, {}, "text_variable_unread"),
    ],
)
def test_generation_refuses_an_argument_without_effect(base, variables, options, code):
    with pytest.raises(ProgramError, match=pattern(code)) if code else nullcontext():
        ChatTokenizer(base, given=ChatSettings(None, variables), **options)


def test_chat_prints_an_exports_warning_without_a_source_line(monkeypatch, capsys):
    def export_model(job, folder, *_):
        Path(folder, "muster.json").write_text('{"step": 2}')
        warnings.warn("send the same system message", stacklevel=1)

    monkeypatch.setattr("api.cli.full.completions.connect", lambda: SimpleNamespace(export_model=export_model))
    monkeypatch.setattr("api.cli.full.completions.find_jobs", lambda *_: [{"id": "j"}])
    with _opening_folder("j", None, None):
        assert capsys.readouterr().err.splitlines() == ["warning: send the same system message", "job j, step 2"]
