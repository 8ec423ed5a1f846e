"""Record schemas, chat templates and loss masks. Expected texts enclose the trained tokens in «»."""

import json

import numpy as np
import pytest

from tests.support.messages import has_code, pattern
from tests.unit.workers.text.conftest import GENERATION_PROMPT, TEMPLATE, chat, list_codes, write_records
from workers.common.errors import ProgramError
from workers.text import sandbox
from workers.text.dataset import TextOptions, preview
from workers.text.readers.record import Record
from workers.text.schemas import Conversation, parse_record

pytestmark = pytest.mark.slow
SYSTEM = {"role": "system", "content": "S"}
MESSAGES = chat("a", "b", "c\nd", "4")["messages"]
PRINTED_ARRAY = str(np.array(MESSAGES[:3]))
CALL = {"name": "f", "arguments": '{"q": "<é>"}'}
TOOL_TURNS = [
    {"role": "user", "content": "a"},
    {"role": "assistant", "content": None, "tool_calls": [{"type": "function", "function": CALL}]},
    {"role": "tool", "content": "7"},
    {"role": "assistant", "content": "b"},
]


def render(model, record, template=None):
    spans = preview([write_records(model.parent, record)], model, TextOptions(256, template=template)).spans
    return "".join(f"«{text}»" if is_trained else text for text, is_trained in spans)


def parse(fields):
    return parse_record(Record(fields, "a.jsonl", 1))


def sharegpt(speakers, values):
    return {"conversations": [{"from": name, "value": value} for name, value in zip(speakers, values, strict=True)]}


def set_template(model, entry):
    path = model / "tokenizer_config.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | {"chat_template": entry}))


@pytest.mark.parametrize(
    "fields",
    [
        {"messages": [SYSTEM, *MESSAGES], "prompt": "a", "tools": " "},
        {"messages": repr([SYSTEM, *MESSAGES]), "tools": "[]"},
        chat("a", "b", [{"type": "text", "text": "c\n"}, {"type": "text", "text": "d"}], 4) | {"system": "S"},
        sharegpt(["system", "Human", "gpt", "user", "assistant"], ["S", "a", "b", "c\nd", "4"]),
        {"instruction": "c", "input": "d", "output": 4, "system": "S", "history": [["a", "b"]], "text": "unused"},
        chat("a", "b", [{"type": "text", "value": "c\nd"}], [{"type": "text", "value": "4"}]) | {"system": "S"},
        {"conversation": [{"system": "S", "human": "a", "assistant": "b"}, {"human": "c\nd", "assistant": 4}]},
        {"problem": "c\nd", "solution": "4", "answer": "5", "system": "S", "history": [["a", "b"]]},
        {"question": "c\nd", "solution": "4", "system": "S", "history": [["a", "b"]]},
        {"question": "c\nd", "problem": "x", "answer": "4", "solution": "5", "system": "S", "history": [["a", "b"]]},
        {"prompt": "c\nd", "input": float("nan"), "completion": "4", "system": "S", "history": '[["a", "b"]]'},
    ],
)
def test_schemas_give_the_same_conversation(fields):
    assert parse(fields) == Conversation([SYSTEM, *MESSAGES], [True, True])


@pytest.mark.parametrize(
    ("fields", "code", "field"),
    [
        ({"input": "", "output": "b"}, "text_missing", "instruction"),
        ({"instruction": None, "input": "a", "output": "b"}, "text_missing", "instruction"),
        ({"instruction": "a"}, "text_missing", "output"),
        ({"problem": "a"}, "text_missing", "solution"),
        ({"conversation": [{"human": "a", "assistant": None}]}, "text_field", r"conversation\[0\].assistant"),
        (chat("a", [{"type": "reasoning", "value": "b", "train": False}]), "text_flags_differ", r".*content\[0\]"),
        ({"prompt": "a", "completion": "b", "label": False}, "text_negative_example", "label"),
        (chat("a", "b") | {"Label": "FALSE"}, "text_negative_example", "Label"),
        ({"instruction": "a", "output": "b", "kto_tag": False}, "text_negative_example", "kto_tag"),
        ({"prompt": "a", "completion": {"b": 1}}, "text_field", "completion"),
        ({"prompt": "a", "completion": "b\ud83d"}, "text_surrogate", "completion"),
        ({"prompt": "a", "completion": "b", "history": [["a"]]}, "text_field", r"history\[0\]"),
        ({"messages": PRINTED_ARRAY}, "text_list_commas", "messages"),
        ({"prompt": PRINTED_ARRAY, "completion": repr(MESSAGES[3:])}, "text_list_commas", "prompt"),
        (chat("a", None), "text_field", r"messages\[1\].content"),
        (chat([{"type": "image_url"}], "b"), "text_field", r"messages\[0\].content\[0\].type"),
        (chat("a", "b") | {"images": ["a.png"]}, "text_field", "images"),
        (sharegpt(["narrator"], ["a"]), "text_field", r"conversations\[0\].from"),
        (sharegpt(["function_call"], ['{"name": "f", "arguments": "{"}']), "text_field", r".*\[0\].arguments"),
    ],
)
def test_invalid_records_name_the_field(fields, code, field):
    with pytest.raises(ProgramError, match=pattern(code, field=field)):
        parse(fields)


def test_a_preference_pair_is_refused_with_its_objective():
    with pytest.raises(ProgramError, match=pattern("text_pair_unexpected")):
        parse({"prompt": "a", "chosen": "b", "rejected": "c"})


def test_serialized_messages_are_parsed_but_a_json_answer_stays_text():
    prompt = json.dumps(MESSAGES[:3], indent=2)
    completion = json.dumps(MESSAGES[3:])
    assert parse({"prompt": prompt, "completion": completion}) == Conversation(MESSAGES, [False, True])
    text = '[{"role": "admin"}]'
    assert parse({"prompt": text, "completion": completion}).messages == chat(text, completion)["messages"]


def test_answers_and_end_of_turn_tokens_are_trained_with_one_bos(model):
    assert render(model, chat("好", "好", "<assistant>x<end>", " 😀 <end> ", "unanswered")) == (
        "<s><user>好<end>\n<assistant>«好<end>»\n<user><assistant>x<end><end>\n<assistant>« 😀 <end> <end>»\n"
        "<user>unanswered<end>\n"
    )


def test_answers_in_a_prompt_or_with_weight_zero_are_context(model):
    expected = "<s><user>a<end>\n<assistant>b<end>\n<user>c\nd<end>\n<assistant>«4<end>»\n"
    assert render(model, {"prompt": MESSAGES[:3], "completion": MESSAGES[3:]}) == expected
    assert render(model, {"messages": [MESSAGES[0], MESSAGES[1] | {"weight": 0}, *MESSAGES[2:]]}) == expected


@pytest.mark.parametrize(
    ("prefill", "last"), [("", "«<think>y</think>d<end>»"), ("<think>", "<think>«y</think>d<end>»")]
)
def test_a_template_that_rewrites_earlier_turns(model, prefill, last):
    template = (
        "{% for m in messages %}<{{ m.role }}>{% if loop.last and m.role == 'assistant' %}"
        "<think>{{ m.reasoning_content }}</think>{% endif %}{{ m.content | trim }}<end>{% endfor %}"
    ) + GENERATION_PROMPT.replace("<assistant>", f"<assistant>{prefill}")
    record = {"messages": [item | {"reasoning": "y"} for item in chat("a", " b ", "c", "d")["messages"]]}
    assert render(model, record, template) == f"<user>a<end><assistant>«b<end>»<user>c<end><assistant>{last}"
    notes = preview([write_records(model.parent, record)], model, TextOptions(256)).notes
    assert has_code(notes[1], "text_reasoning_omitted", count=1)


def test_generation_tags_define_the_mask_and_gain_the_end_of_turn_token(model):
    template = (
        "{% for m in messages %}\n  {% if m.role == 'user' %}{{ m.content }}{% continue %}{% endif %}\n"
        "fixed{% generation %}{{ m.content }}{% endgeneration %}<end>{% endfor %}"
    )
    assert render(model, chat("a", "b", "c", "d"), template) == "afixed«b<end>»cfixed«d<end>»"


def test_tool_calls_are_trained_and_tool_results_are_not(model):
    tool_use = (
        "{{ tools[0].function.name if tools }}{% for m in messages %}<{{ m.role }}>{% if m.tool_calls %}"
        "{{ m.tool_calls[0].function | tojson }}<wait>{% else %}{{ m.content }}<end>{% endif %}{% endfor %}"
    ) + GENERATION_PROMPT
    set_template(model, [{"name": "default", "template": TEMPLATE}, {"name": "tool_use", "template": tool_use}])
    record = {"messages": TOOL_TURNS, "tools": '[{"name": "f"}]'}
    assert render(model, record) == (
        'f<user>a<end><assistant>«{"name": "f", "arguments": {"q": "<é>"}}<wait>»<tool>7<end><assistant>«b<end>»'
    )
    other = sharegpt(["human", "function_call", "observation", "gpt"], ["a", json.dumps(CALL), "7", "b"])
    assert parse(other).messages == parse(record).messages
    for fields, feature in ((record, "tools"), (other, "tool_calls")):
        why = pattern("text_template_omits", field=feature)
        with pytest.raises(ProgramError, match=pattern("text_in_record", where=pattern("text_line", line=1), why=why)):
            render(model, fields, "default")


def test_a_template_file_takes_precedence_and_sees_a_fixed_date(model):
    (model / "chat_template.jinja").write_text("{{ strftime_now('%d %b %Y') }}" + TEMPLATE, "utf-8-sig")
    assert render(model, chat("a", "b")).startswith("26 Jul 2024<s>")


def test_base_models_need_an_explicit_template(model):
    set_template(model, None)
    record = {"prompt": "Answer: ", "completion": "yes"}
    with pytest.raises(ProgramError, match=pattern("text_no_template")):
        render(model, record)
    assert render(model, record, "plain") == "<s>Answer:« yes</s>»"  # one token spans the boundary
    assert render(model, record, "alpaca") == "<s>### Instruction:\nAnswer: \n\n### Response:\n«yes</s>»"


@pytest.mark.parametrize(
    ("template", "code"),
    [
        ("llama", "text_template_unknown"),
        ("chatml", "text_template_stop"),
        ("{% if %}", "text_template_failed"),
        ("{{ raise_exception('roles must alternate') }}", "text_template_failed"),
        ("{{ messages.__class__.__name__ }}" + TEMPLATE, "text_template_failed"),
        ("{{ [1, 2] | random }}" + TEMPLATE, "text_template_failed"),
        ("{% for a in range(99999) %}{% for b in range(99999) %}{% endfor %}{% endfor %}", "text_template_limit"),
        ("{{ 'a'.ljust(2 ** 31) | length }}", "text_template_limit"),
        ("{{ 'a' * 2 ** 21 }}", "text_template_limit"),
        ("{{ messages[-1].content | length }}" + TEMPLATE, "text_template_mask"),
    ],
)
def test_unusable_templates_are_refused(model, monkeypatch, template, code):
    monkeypatch.setattr(sandbox, "MAX_CPU_SECONDS", 0.3)
    with pytest.raises(ProgramError, match=pattern(code)):
        render(model, chat("a", "bc"), template)


def test_likely_mistakes_in_records_become_notes(model):
    valid = chat("a", "b") | {"label": True}, {"question": "a", "answer": "no", "label": False}, {"text": "a<end>"}
    mistakes = {
        "text_unanswered": chat("a", "b", "c") | {"chosen": "d", "rejected": "e"},
        "text_target_ignored": {"text": "a", "Label": 0},
        "text_preformatted": chat("<user>a<end>", "b"),
        "text_empty_prompt": {"prompt": " ", "completion": "b"},
    }
    notes = preview([write_records(model.parent, *mistakes.values(), *valid)], model, TextOptions(256)).notes
    for line, code in enumerate(mistakes, 1):
        assert has_code(notes[line], code, count=1, where=pattern("text_line", line=line))


def test_ignored_fields_are_named_unless_they_are_empty_or_metadata(model):
    records = (
        {"id": 7, "question": "a", "choices": ["b", "c"], "answer": "b", "input": "", "history": [["d", "e"]]},
        {"instruction": "a", "text": "b", "output": "c", "system": "S", "choices": ["d"]},
        {"messages": [MESSAGES[0], MESSAGES[1] | {"mood": "calm", "weight": 1, "refusal": None}]},
    )
    [_, note] = preview([write_records(model.parent, *records)], model, TextOptions(256)).notes
    assert has_code(note, "text_fields_ignored", fields=r"'choices', 'text', 'messages\[\].mood'")


def test_tool_call_messages_and_parts_join_their_answer():
    answer = {"role": "assistant", "content": "b", "reasoning_content": "r"}
    call = json.dumps(CALL)
    result = {"role": "tool", "content": "7"}
    expected = parse({"messages": [MESSAGES[0], answer | {"tool_calls": [call, call]}, result]})
    assert [item["function"]["arguments"] for item in expected.messages[1]["tool_calls"]] == [{"q": "<é>"}] * 2
    calls = [{"role": "tool_call", "content": call}] * 2
    assert parse({"messages": [MESSAGES[0], answer, *calls, result | {"role": "tool_response"}]}) == expected
    parts = [{"type": "reasoning", "value": "r"}, {"value": "b"}, *[{"type": "tool_call", "value": call}] * 2]
    assert parse({"messages": [*chat("a", parts)["messages"], result]}) == expected
    with pytest.raises(ProgramError, match=pattern("text_flags_differ")):
        parse({"messages": [MESSAGES[0], answer, calls[0] | {"loss": False}]})


@pytest.mark.parametrize(
    "flags", [{"loss_weight": 0.0}, {"loss_scale": 0}, {"loss_mask": 0}, {"weight": 1, "training": False}]
)
def test_each_loss_flag_masks_its_answer(flags):
    assert parse({"messages": [MESSAGES[0], MESSAGES[1] | flags, *MESSAGES[2:]]}).trained == [False, True]
    assert parse({"conversation": [{"human": "a", "assistant": "b"} | flags]}).trained == [False]
    assert parse(chat("a", [{"text": "b"} | flags])).trained == [False]


def test_a_text_part_is_masked_on_its_own(model):
    parts = [{"text": " no", "train": False}, {"text": "ok"}, {"text": "no ", "weight": 0}]
    assert render(model, chat("no", parts)).endswith("<assistant> no«ok»no «<end>»\n")
    trimming = TEMPLATE.replace("m.content", "m.content | trim") + GENERATION_PROMPT
    assert render(model, chat("no", parts), trimming).endswith("<assistant>no«ok»no«<end>»\n")
    with pytest.raises(ProgramError, match=pattern("text_template_parts")):
        render(model, chat("a", parts), trimming.replace("trim", "replace('k', 'K')"))


@pytest.mark.parametrize(
    ("record", "field"),
    [
        ({"messages": [MESSAGES[0], MESSAGES[1] | {"masked": True}]}, "masked"),
        ({"messages": [MESSAGES[0], MESSAGES[1] | {"loss_weight": 0.5}]}, "loss_weight"),
        ({"messages": [MESSAGES[0], MESSAGES[1] | {"train_detail": [{"train": False}]}]}, "train_detail"),
        ({"messages": [MESSAGES[0], MESSAGES[1] | {"approved": False}]}, "approved"),
        (chat("a", [{"text": "b", "weight": 2}]), "weight"),
        (chat("a", "b") | {"doNotTrain": True}, "doNotTrain"),
        ({"text": "a", "Weight": "0"}, "Weight"),
        ({"messages": [MESSAGES[0], MESSAGES[1] | {"loss_mask": 0.5}]}, "loss_mask"),
        (chat("a", "b") | {"loss_mask": [0, 1]}, "loss_mask"),
        (chat("a", "b") | {"used_in_training": "False"}, "used_in_training"),
        (chat("a", "b") | {"used_in_training": "1e-3"}, "used_in_training"),
        (chat("a", "b") | {"train_on": "last_round"}, "train_on"),
        (chat("a", "b") | {"roles_to_train": ["assistant"]}, "roles_to_train"),
        (chat("a", "b") | {"loss_scale": "hermes"}, "loss_scale"),
    ],
)
def test_an_unsupported_loss_flag_is_refused_or_noted(model, record, field):
    path = write_records(model.parent, record)
    with pytest.raises(ProgramError, match=pattern("text_unknown_flag", field=f".*{field}")):
        preview([path], model, TextOptions(256, strict=True))
    [_, note] = preview([path], model, TextOptions(256)).notes
    assert has_code(note, "text_flags_ignored", fields=f"'.*{field}'")


@pytest.mark.parametrize("value", ["Ultra, Nano", ["Super"], "49B, 1.5B", {"Nano": 1}])
def test_a_column_that_names_models_is_only_noted(model, value):
    path = write_records(model.parent, chat("a", "b") | {"used_in_training": value})
    [_, note] = preview([path], model, TextOptions(256, strict=True)).notes
    assert has_code(note, "text_flags_ignored", fields="'used_in_training'")


@pytest.mark.parametrize("weight", [0, 1])
def test_a_loss_mask_that_contradicts_the_weight_is_refused(model, weight):
    record = {"messages": [MESSAGES[0], MESSAGES[1] | {"weight": weight, "loss_mask": 1 - weight}, *MESSAGES[2:]]}
    with pytest.raises(ProgramError, match=pattern("text_flags_conflict", field=".*loss_mask")):
        preview([write_records(model.parent, record)], model, TextOptions(256, strict=True))
    assert parse(record).trained == [bool(weight), True], "without `strict`, the weight decides, as in 0.6.0"
    record["messages"][1]["loss_mask"] = weight
    assert preview([write_records(model.parent, record)], model, TextOptions(256, strict=True)).counts.documents == 1


def test_a_loss_mask_that_selects_a_prompt_is_noted(model):
    path = write_records(model.parent, {"messages": [MESSAGES[0] | {"loss_mask": 1}, MESSAGES[1]]})
    [_, note] = preview([path], model, TextOptions(256, strict=True)).notes
    assert "loss_mask" in note


def test_fields_that_keep_the_text_are_not_refused(model):
    records = (
        {"messages": [MESSAGES[0] | {"loss_weight": 0}, MESSAGES[1] | {"masked": False, "prefix": False}]},
        chat("a", "b") | {"weight": 1, "skip": "false", "train_id": 0, "constraint": "c", "glossary": "d"},
        {"input_ids": [1, 2], "attention_mask": [1, 1], "loss_mask": [1, 1], "special_tokens_mask": [1, 0]},
    )
    assert preview([write_records(model.parent, *records)], model, TextOptions(256, strict=True)).counts.documents == 3


def test_reasoning_is_trained_although_the_prompt_has_an_empty_think_block(model):
    block = "{{ '<think>' ~ m.get('reasoning_content', '') ~ '</think>' if m.role == 'assistant' }}{{ m.content }}"
    template = TEMPLATE.replace("{{ m.content }}", block) + GENERATION_PROMPT.replace(">'", "><think></think>'")
    record = chat("a", "b", "a", "c", "a", "d")
    for index in (1, 5):
        record["messages"][index]["reasoning_content"] = "r"
    answers = "<think>«r</think>b<end>»", "<think></think>«c<end>»", "<think>«r</think>d<end>»"
    assert render(model, record, template) == "<s>" + "".join(f"<user>a<end>\n<assistant>{x}\n" for x in answers)


@pytest.mark.parametrize("prefill", ["", "<think>"])
def test_only_empty_think_blocks_are_masked_on_request(model, prefill):
    block = "{{ '<think>' ~ m.get('reasoning_content', ' ') ~ '</think> ' if m.role == 'assistant' }}{{ m.content }}"
    template = TEMPLATE.replace("{{ m.content }}", block) + GENERATION_PROMPT.replace(">'", f">{prefill}'")
    record = chat("a", "b", "a", "c")
    record["messages"][3]["reasoning_content"] = "r"
    path = write_records(model.parent, record)
    opening = "<think>".removeprefix(prefill)
    for is_masked, first in ((False, f"{opening} </think> b<end>"), (True, "b<end>")):
        spans = preview([path], model, TextOptions(256, template=template, mask_empty_think=is_masked)).spans
        assert [text for text, is_trained in spans if is_trained] == [first, f"{opening}r</think> c<end>"]


def test_omitted_reasoning_of_an_earlier_trained_answer_becomes_a_note(model):
    first = MESSAGES[1] | {"reasoning_content": "why"}
    records = ({"messages": [MESSAGES[0], first | {"weight": weight}, *MESSAGES[2:]]} for weight in (0, 1))
    [_, note] = preview([write_records(model.parent, *records)], model, TextOptions(256)).notes
    assert has_code(note, "text_earlier_reasoning_omitted", count=1, where=pattern("text_line", line=2))


def test_a_generation_prompt_that_training_lacks_becomes_a_note(model):
    path = write_records(model.parent, chat("a", "<think>b</think>c"), chat("a", "b"))
    template = TEMPLATE + GENERATION_PROMPT.replace("<assistant>", "<assistant><think>")
    [_, note, _] = preview([path], model, TextOptions(256, template=template)).notes
    assert has_code(note, "text_prefill_omitted", count=1, where=pattern("text_line", line=2))


def test_an_end_of_turn_token_that_is_not_eos_becomes_a_note(model):
    path = write_records(model.parent, chat("a", "b"))
    eos = 258
    end = 259
    (model / "config.json").write_text(json.dumps({"eos_token_id": eos}))
    assert has_code(preview([path], model, TextOptions(256)).notes[1], "text_new_stop_token", token="<end>")
    assert list_codes(preview([path], model, TextOptions(256, template="alpaca")).notes) == ["text_template_replaced"]
    (model / "generation_config.json").write_text(json.dumps({"eos_token_id": [eos, end]}))
    assert not preview([path], model, TextOptions(256)).notes[1:]


def test_the_plain_template_accepts_formatted_prompts(model):
    path = write_records(model.parent, chat("a</s>", "b"), chat("a", "b</s>"))
    notes = preview([path], model, TextOptions(256, template="plain")).notes
    assert has_code(notes[1], "text_preformatted", count=1, where=pattern("text_line", line=2))
