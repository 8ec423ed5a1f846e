"""Reasoning, tool calls and split answers, as other tools write them. Expected texts enclose the trained text in «»."""

import json

import pytest

from tests.support.messages import pattern
from tests.unit.workers.text.conftest import GENERATION_PROMPT, chat, list_codes, write_records
from tests.unit.workers.text.test_chat import parse, render, set_template, sharegpt
from workers.common.errors import ProgramError
from workers.text.dataset import TextOptions, load_dataset, preview
from workers.text.preferences import parse_preference
from workers.text.readers.record import Record

pytestmark = pytest.mark.slow
USER = {"role": "user", "content": "a"}
CALL = {"name": "f", "arguments": {"q": 1}}
CALLS = [{"type": "function", "function": CALL}]
TURN = (
    "{% for m in messages %}<{{ m.role }}>BODY{% for call in m.tool_calls or [] %}<call {{ call.function.name }}>"
    "{% endfor %}<end>{% endfor %}"
)
LITERAL = TURN.replace("BODY", "{{ m.content }}") + GENERATION_PROMPT
OWN_BLOCK = TURN.replace(
    "BODY", "{{ '<think>' ~ m.reasoning_content ~ '</think>|' if m.role == 'assistant' }}{{ m.content }}"
) + GENERATION_PROMPT.replace("<assistant>", "<assistant><think>")
"""Like Qwen3.8's template, it reads only `reasoning_content`, and always writes a think block."""
EXTRACTING = TURN.replace("BODY", "{{ m.content | replace('\\n', '') }}") + GENERATION_PROMPT
"""Like Qwen3's template, it changes the whitespace of an inline think block."""


def answer(content, **fields):
    return {"role": "assistant", "content": content, **fields}


def render_pair(model, record):
    """Return both sides of a pair, the codes of the notes, and whether 0.3.0 read it differently."""
    set_template(model, LITERAL)
    paths = [write_records(model.parent, record)]
    options = TextOptions(256, pack=False, pairs=True)
    text = "".join(f"«{text}»" if is_trained else text for text, is_trained in preview(paths, model, options).spans)
    data = load_dataset(paths, model, options)
    return text, list_codes(data.notes), data.is_corrected


@pytest.mark.parametrize(
    ("content", "template", "expected"),
    [
        ("<think>\nr\n</think>\n\nb", OWN_BLOCK, "<think>«r</think>|b<end>»"),
        ("r\n</think>\n\nb", OWN_BLOCK, "<think>«r</think>|b<end>»"),
        ("Write <think> and </think>\nb", OWN_BLOCK, "<think>«</think>|Write <think> and </think>\nb<end>»"),
        ("<think>\nr\n</think>\n\nb", LITERAL, "«<think>\nr\n</think>\n\nb<end>»"),
    ],
)
def test_inline_reasoning_is_moved_only_if_the_template_would_repeat_the_block(model, content, template, expected):
    assert render(model, chat("a", content), template) == f"<user>a<end><assistant>{expected}"


def test_reasoning_that_is_given_twice_becomes_a_note(model):
    set_template(model, OWN_BLOCK.replace("</think>|", "</think>"))
    path = write_records(model.parent, {"messages": [USER, answer("<think>r</think>b", reasoning_content="r")]})
    assert list_codes(preview([path], model, TextOptions(256)).notes) == ["text_think_repeated"]


@pytest.mark.parametrize(
    ("flags", "template", "expected"),
    [
        ((False, True), LITERAL, "<think>\nr\n</think>\n«b<end>»"),
        ((False, True), EXTRACTING, "<think>r</think>«b<end>»"),
        ((True, False), EXTRACTING, "«<think>r</think>»b«<end>»"),
        ((False, True), OWN_BLOCK.replace("|'", "'"), "<think>r</think>«b<end>»"),
        ((None, None), OWN_BLOCK, "<think>«r</think>|b<end>»"),
    ],
)
def test_a_split_answer_is_one_turn_whose_parts_keep_their_flags(model, flags, template, expected):
    parts = [answer(text, loss=flag) for text, flag in zip(("<think>\nr\n</think>\n", "b"), flags, strict=True)]
    assert render(model, {"messages": [USER, *parts]}, template) == f"<user>a<end><assistant>{expected}"


def test_three_parts_are_joined_but_a_reasoning_field_cannot_be_masked_alone():
    parts = [answer("no", loss=False), answer("yes", loss_scale=1), answer("no", loss=False)]
    joined = parse({"messages": [USER, *parts]})
    assert (joined.messages[1:], joined.trained, joined.masked) == ([answer("noyesno")], [True], {0: [(0, 2), (5, 7)]})
    with pytest.raises(ProgramError, match=pattern("text_flags_differ")):
        parse({"messages": [USER, answer("", loss=False, reasoning_content="r"), answer("b")]})


def test_consecutive_messages_of_a_chat_stay_separate_turns_with_a_note(model):
    record = {"messages": [USER, answer("b", weight=0), answer("c")]}
    assert render(model, record) == "<s><user>a<end>\n<assistant>b<end>\n<assistant>«c<end>»\n"
    data = load_dataset([write_records(model.parent, record)], model, TextOptions(256))
    assert (list_codes(data.notes), data.is_corrected) == (["text_consecutive_answers"], False)


@pytest.mark.parametrize(
    ("value", "text", "count"),
    [
        ("<think>\nr\n</think>\n\nCALL", "<think>\nr\n</think>", 1),
        ("<think>use <tool_call></think>[CALL, CALL]", "<think>use <tool_call></think>", 2),
        ("Wait.\n<tool_call>\nCALL\n</tool_call>\n<tool_call>CALL</tool_call>", "Wait.", 2),
    ],
)
def test_text_before_a_function_call_is_kept(value, text, count):
    conversation = parse(sharegpt(["human", "function_call"], ["a", value.replace("CALL", json.dumps(CALL))]))
    assert (conversation.messages[1], conversation.trained) == (answer(text, tool_calls=CALLS * count), [True])


def test_anthropic_blocks_equal_openai_messages():
    blocks = [
        {"type": "thinking", "thinking": "r", "signature": "x"},
        {"type": "text", "text": "b"},
        {"type": "tool_use", "id": "1", "name": "f", "input": {"q": 1}},
    ]
    results = [{"type": "tool_result", "tool_use_id": "1", "content": [{"type": "text", "text": "7"}]}, {"text": "c"}]
    anthropic = chat("a", blocks, results, "d") | {"system": [{"type": "text", "text": "S"}]}
    messages = [
        {"role": "system", "content": "S"},
        USER,
        answer("b", reasoning_content="r", tool_calls=[CALLS[0] | {"id": "1"}]),
        {"role": "tool", "tool_call_id": "1", "content": "7"},
        *chat("c", "d")["messages"],
    ]
    expected = parse({"messages": messages, "tools": [{"name": "f", "parameters": {"type": "object"}}]})
    assert parse(anthropic | {"tools": [{"name": "f", "input_schema": {"type": "object"}}]}) == expected


@pytest.mark.parametrize("serialize", [list, json.dumps])
def test_a_rejected_response_replaces_everything_after_the_last_user_message(model, serialize):
    calls = [{"role": "tool_call", "content": json.dumps(CALL | {"name": name})} for name in "fg"]
    messages = [*chat("x", "y", "a")["messages"], calls[0], {"role": "tool_response", "content": "7"}, answer("b")]
    prompt = "<user>x<end><assistant>y<end><user>a<end><assistant>"
    expected = f"{prompt}«<call f><end>»<tool>7<end><assistant>«b<end>»{prompt}«<call g><end>»"
    record = {"messages": serialize(messages), "rejected_response": serialize(calls[1:])}
    assert render_pair(model, record) == (expected, [], True)


def test_a_rejected_response_follows_a_message_with_the_role_tool(model):
    messages = [USER, answer("", tool_calls=CALLS), {"role": "tool", "content": "7"}, answer("b")]
    prompt = "<user>a<end><assistant><call f><end><tool>7<end><assistant>"
    expected = f"{prompt}«b<end>»{prompt}«c<end>»", ["text_pair_after_tool"], False
    assert render_pair(model, {"messages": messages, "rejected_response": "c"}) == expected


@pytest.mark.parametrize("serialize", [lambda value: value, json.dumps])
def test_an_openai_pair_has_its_prompt_and_tools_in_input(serialize):
    request = {"messages": chat("x", "y", "a")["messages"], "tools": [{"name": "f"}], "parallel_tool_calls": True}
    fields = {"input": request, "preferred_output": [answer("b")], "non_preferred_output": [answer("c")]}
    record = Record({name: serialize(value) for name, value in fields.items()}, "a.jsonl", 1)
    tools = [{"type": "function", "function": {"name": "f"}}]
    assert [(each.messages, each.trained, each.tools) for each in parse_preference(record, is_plain=False)] == [
        (chat("x", "y", "a", text)["messages"], [False, True], tools) for text in "bc"
    ]


def test_only_corrected_records_change_the_digest_of_a_stored_job(ctx, model):
    path = write_records(model.parent, chat("a", "<think>r</think>b"))
    ctx.text_dataset(path, model, length=64, template=LITERAL)
    assert not ctx._hooks.data_marks
    ctx.text_dataset(path, model, length=64, template=OWN_BLOCK)
    assert ctx._hooks.data_marks == {"corrected text records"}


def test_whole_texts_keep_the_template_of_the_export_and_other_records_say_that_they_replace_it(ctx, model):
    whole = {"chosen": "Sky is blue", "rejected": "Sky is red"}
    split = {"prompt": "a", "chosen": "b", "rejected": "c"}
    options = {"length": 64, "pack": False, "pairs": True, "template": "plain"}
    data = ctx.text_dataset(write_records(model.parent, whole), model, **options)
    assert (data.chat_template, list_codes(data.notes)) == (None, [])
    data = ctx.text_dataset(write_records(model.parent, split, whole), model, **options)
    assert ("eos_token" in data.chat_template, list_codes(data.notes)) == (True, ["text_template_replaced"])
