"""A job's system prompt and template arguments, with each kind of record."""

from types import MappingProxyType

import pytest

from tests.support.messages import has_code, pattern
from tests.unit.workers.text.conftest import GENERATION_PROMPT, TEMPLATE, chat, list_codes, write_records
from workers.common.errors import ProgramError
from workers.text.dataset import TextOptions, preview
from workers.text.tokenizer import Tokenizer

EMPTY = "<think></think>"
THINKING = (
    "{% for m in messages %}<{{ m.role }}>{{ '<think></think>' if loop.last and m.role == 'assistant' }}"
    "{{ m.content }}<end>{% endfor %}"
    "{% if add_generation_prompt %}<assistant>{{ '<think></think>' if enable_thinking is false }}{% endif %}"
)
"""As in Qwen3, the switch changes only the generation prompt."""
OFF = {"enable_thinking": False}
ON = {"enable_thinking": True}
KINDS = {
    "chats": ({"prompt": "Q", "completion": "A"}, {}),
    "pairs": ({"prompt": "Q", "chosen": "A", "rejected": "B"}, {"pairs": True}),
    "prompts": ({"prompt": "Q"}, {"prompts": True}),
}


@pytest.fixture
def show(model):
    (model / "chat_template.jinja").write_text(THINKING)

    def show_records(*records, **options):
        return preview([write_records(model.parent, *records)], model, TextOptions(99, pack=False, **options))

    return show_records


@pytest.mark.parametrize("kind", KINDS)
def test_the_settings_are_defaults_and_the_loss_starts_after_their_generation_prompt(show, kind):
    record, options = KINDS[kind]
    options = options | {"system": "S", "chat_template_kwargs": OFF}
    prompt = (f"<system>S<end><user>Q<end><assistant>{EMPTY}", False)
    pair = [prompt, ("A<end>", True), prompt, ("B<end>", True)]
    assert show(record, **options).spans == {"chats": pair[:2], "pairs": pair, "prompts": pair[:1]}[kind]

    own = record | {"system": "Own", "chat_template_kwargs": ON | {"mode": 1, "add_generation_prompt": True}}
    found = show(own, record | {"system": "S", "chat_template_kwargs": str(OFF)}, **options)
    assert found.spans[0] == ("<system>Own<end><user>Q<end><assistant>", False)
    notes = "\n".join(found.notes)
    assert all(has_code(notes, code, count=1, total=2) for code in ("text_own_system", "text_own_variables"))
    assert has_code(notes, "text_variables_ignored", fields="'mode', 'add_generation_prompt'")


def test_reward_functions_get_the_system_message(show):
    found = show({"prompt": "Q"}, prompts=True, system="S")
    assert found.prompts[0].prompt == [{"role": "system", "content": "S"}, {"role": "user", "content": "Q"}]
    assert list_codes(found.notes) == ["prompts_with_settings"]


def test_the_column_of_a_chat_applies_only_with_the_option(show):
    record = chat("Q", "A") | {"chat_template_kwargs": OFF}
    found = show(record)
    assert (found.spans[1][0], list_codes(found.notes)) == (f"{EMPTY}A<end>", ["text_variables_off"])
    found = show(record, chat_template_kwargs={})
    assert (found.spans[1][0], list_codes(found.notes)) == ("A<end>", [])


def test_plain_text_is_counted_or_refused(show):
    plain = {"text": "a"}, {"input_ids": [1, 2]}
    assert has_code(show(*plain, chat("Q", "A"), system="S").notes[1], "text_settings_unused", count=2, total=3)
    with pytest.raises(ProgramError, match=pattern("text_settings_need_chats")):
        show(*plain, chat_template_kwargs=OFF)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"chat_template_kwargs": {"thinking": False}}, pattern("did_you_mean", name="enable_thinking")),
        ({"chat_template_kwargs": {"role": "a"}}, pattern("text_variable_unread", name="'role'", hint="")),
        ({"chat_template_kwargs": {"messages": []}}, pattern("text_variable_reserved")),
        ({"chat_template_kwargs": [1]}, pattern("text_option", field="chat_template_kwargs")),
        ({"system": "\udc03"}, pattern("text_option", field="system")),
        (
            {"system": "S", "template": "{{ raise_exception('no') if messages[0].role == 'system' }}" + TEMPLATE},
            pattern("text_system_unsupported"),
        ),
    ],
)
def test_a_setting_without_effect_is_refused(show, options, message):
    with pytest.raises(ProgramError, match=message):
        show(chat("Q", "A"), {"text": "a"}, skip_bad_records=True, **options)


def test_a_template_may_omit_the_system_message_only_before_an_answer(show):
    condition = "in messages if m.role != 'system' or messages[-1].role == 'user'"
    options = {"system": "S", "template": TEMPLATE.replace("in messages", condition) + GENERATION_PROMPT}
    assert "<system>S" in show(chat("Q"), prompts=True, **options).spans[0][0]
    with pytest.raises(ProgramError, match=pattern("text_system_unsupported")):
        show(chat("Q", "A"), **options)


def test_the_settings_apply_to_validation_files_and_select_the_cache_entry(ctx, model):
    path = write_records(model.parent, chat("Q"))
    common = {"length": 99, "pack": False, "prompts": True, "template": THINKING, "validation_files": path}
    settings = {}, {"system": "S"}, {"chat_template_kwargs": MappingProxyType(OFF)}
    results = [ctx.text_dataset(path, model, **common, **each) for each in settings]
    plain, *others = (Tokenizer(model).decode(data.validation[0].ids.tolist()) for data in results)
    assert others == [f"<system>S<end>{plain}", plain + EMPTY]
    assert (len({data.digest for data in results}), len(ctx._hooks.data_marks)) == (3, 2)
