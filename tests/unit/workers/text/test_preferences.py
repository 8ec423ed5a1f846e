"""Preference records in TRL's and LLaMA-Factory's formats, and their samples."""

import json

import pytest

from tests.support.messages import has_code, pattern
from tests.unit.workers.text.conftest import chat, write_records
from workers.common.errors import ProgramError
from workers.text.dataset import TextOptions, load_dataset, preview
from workers.text.preferences import parse_preference
from workers.text.readers.record import Record
from workers.text.schemas import Conversation

PROMPT = [{"role": "system", "content": "S"}, *chat("a", "b", "c\nd")["messages"]]
GOOD, BAD = ({"role": "assistant", "content": text} for text in ("good", "bad"))
TEXTS = {"chosen": "good", "rejected": "bad"}
SHAREGPT = [{"from": name, "value": text} for name, text in (("human", "a"), ("gpt", "b"), ("human", "c\nd"))]


def parse(fields, is_plain=False):
    return parse_preference(Record(fields, "a.jsonl", 7), is_plain=is_plain)


@pytest.mark.parametrize(
    "fields",
    [
        {"prompt": PROMPT, "chosen": [GOOD], "rejected": [BAD]},
        {"prompt": json.dumps(PROMPT), "chosen": json.dumps([GOOD]), "rejected": repr(BAD)},
        {"chosen": [*PROMPT, GOOD], "rejected": [*PROMPT, BAD]},
        {"prompt": "c\nd", "messages": [*PROMPT, GOOD], "chosen": [*PROMPT, GOOD], "rejected": repr([*PROMPT, BAD])},
        {"chosen_messages": [*PROMPT, GOOD], "rejected_messages": [*PROMPT, BAD]},
        {"messages": [*PROMPT, GOOD], "rejected_response": "bad"},
        {"messages": [*PROMPT, GOOD], "rejected_messages": [*PROMPT, BAD]},
        {"query": "c\nd", "system": "S", "history": [["a", "b"]], "response": "good", "rejected_response": "bad"},
        {"instruction": "c", "input": "d", "system": "S", "history": [["a", "b"]], **TEXTS},
        {"conversations": SHAREGPT, "system": "S"} | {key: {"from": "gpt", "value": x} for key, x in TEXTS.items()},
    ],
)
def test_all_formats_train_only_the_last_answers(fields):
    assert parse(fields) == [Conversation([*PROMPT, answer], [False, True]) for answer in (GOOD, BAD)]


def test_a_json_answer_stays_text():
    texts = '{"content": "x"}', '[{"role": "admin", "value": 1}]'
    pair = parse({"prompt": "a", "chosen": texts[0], "rejected": texts[1]})
    assert [each.messages for each in pair] == [chat("a", text)["messages"] for text in texts]


def test_whole_texts_are_split_before_the_first_different_word():
    pair = parse({"chosen": "The sky is gray.", "rejected": "The sky is green."}, is_plain=True)
    assert [each.messages for each in pair] == [chat("The sky is", x)["messages"] for x in (" gray.", " green.")]


@pytest.mark.parametrize(
    ("fields", "code"),
    [
        ({"prompt": "a", "chosen": "b"}, "text_missing"),
        (chat("a", "b"), "text_missing"),
        ({"prompt": "a", "chosen": [], "rejected": "b"}, "text_field"),
        ({"prompt": "a", "chosen": ["b"], "rejected": "c"}, "text_field"),
        ({"prompt": "a", "chosen": json.dumps([GOOD])[:-2], "rejected": "c"}, "text_field"),
        ({"messages": PROMPT, "rejected_response": "bad"}, "text_pair_turns"),
        ({"frage": "a", **TEXTS}, "text_pair_no_prompt"),
        (chat("a", "b") | TEXTS, "text_pair_turns"),
        ({"chosen": chat("a", "b")["messages"], "rejected": chat("x", "c")["messages"]}, "text_pair_turns"),
        ({"prompt": "a", "chosen": [*PROMPT, GOOD], "rejected": "bad"}, "text_pair_turns"),
        ({"chosen": PROMPT, "rejected": PROMPT}, "text_pair_turns"),
    ],
)
def test_an_invalid_pair_is_located(fields, code):
    with pytest.raises(ProgramError, match=pattern(code, where=pattern("text_line", file="a.jsonl", line=7))):
        parse(fields)


@pytest.mark.slow
def test_a_pair_is_kept_or_dropped_as_a_whole(model, tmp_path):
    answers = ("good", "b" * 99), ("good", ""), ("same", "same")
    path = write_records(tmp_path, *({"prompt": "a", "chosen": good, "rejected": bad} for good, bad in answers))
    options = TextOptions(32, pack=False, pairs=True)
    data = load_dataset([path], model, options)
    assert (len(data.train), data.counts.truncated, data.counts.dropped) == (2, 1, 1)
    assert has_code("\n".join(data.notes), "text_pair_equal", count=1, where=pattern("text_line", line=3))
    ids, _, labels = data.train[0]
    assert (ids.shape, (labels >= 0).sum(1).tolist()) == ((2, 32), [5, 12])
    assert [text for text, is_trained in preview([path], model, options).spans if is_trained] == ["good<end>", "b" * 12]


@pytest.mark.parametrize("field", ["rejected_response", "rejected_messages"])
def test_a_null_rejected_answer_is_named(field):
    with pytest.raises(ProgramError, match=pattern("text_missing", field=field)):
        parse(chat("a", "b") | {field: None})
