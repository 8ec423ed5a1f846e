"""Prompts as training data: their tokens, and what reward functions get."""

import json

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tests.support.messages import has_code
from tests.unit.workers.text.conftest import chat, list_codes, write_records
from workers.common.errors import ProgramError
from workers.text.dataset import TextOptions, preview
from workers.text.tokenizer import Tokenizer

USER = [{"role": "user", "content": "2+2?"}]
RENDERED = "<s><user>2+2?<end>\n<assistant>"


@pytest.fixture
def load(ctx, model, tmp_path):
    def load_records(*records, path=None, length=99, **options):
        path = path or write_records(tmp_path, *records)
        return ctx.text_dataset(path, model, length=length, pack=False, prompts=True, strict=True, **options)

    return load_records


@pytest.mark.parametrize(
    ("record", "template", "text", "prompt", "codes"),
    [
        ({"prompt": USER, "input": "x", "messages": USER * 2}, None, RENDERED, USER, ["prompts_fields_unread"]),
        ({"prompt": USER}, "plain", "<s>2+2?", USER, ["text_template_replaced"]),
        ({"prompt": "2+2?", "question": "x"}, None, "<s>2+2?", "2+2?", ["prompts_as_text", "prompts_fields_unread"]),
        ({"prompt": RENDERED}, None, RENDERED, RENDERED, []),
        ({"prompt": "2+2?"}, "default", RENDERED, USER, []),
        ({"question": "2+2?"}, None, RENDERED, USER, ["prompts_as_chat"]),
        ({"question": "2+2?"}, "plain", "<s>2+2?", "2+2?", []),
        (chat("2+2?", "4"), None, RENDERED, USER, ["prompts_answer_removed", "prompts_answer_column"]),
    ],
)
def test_a_prompt_is_a_conversation_or_plain_text(load, model, record, template, text, prompt, codes):  # noqa: PLR0913
    data = load(record, template=template)
    [sample] = data.train
    assert (Tokenizer(model).decode(sample.ids.tolist()), sample.prompt) == (text, prompt)
    assert (data.counts.length, data.validation, list_codes(data.notes)) == (len(sample.ids), None, codes)


def test_prompts_get_the_notes_of_conversations(load):
    answers = [{"role": "assistant", "content": "a"}] * 2
    records = chat(RENDERED), chat(" "), {"prompt": USER + answers + USER}, {"prompt": f"{RENDERED}4</s>"}
    codes = ["text_preformatted", "text_empty_prompt", "text_consecutive_answers", "prompts_finished"]
    assert list_codes(load(*records, mask_empty_think=True).notes) == [*codes, "prompts_mask_unused"]


def test_fields_that_only_own_rewards_can_read_are_named(load):
    expected = {"question": "2+2?", "solution": "4", "reward_model": {"ground_truth": "4"}, "id": 1, "context": None}
    data = load({"prompt": USER, "input": "x", "choices": [3, 4], "weight": 0} | expected)
    assert has_code(data.notes[1], "prompts_fields_unread", fields="'input', 'choices', 'weight'")


def test_all_prompts_have_the_same_columns(load):
    first = {"prompt": USER, "input": [2**70, {"a": None}], "weight": 0, "label": False}
    first_sample, second = load(first, chat("a", "b")).train
    assert first_sample.columns == {
        "input": first["input"],
        "weight": 0,
        "label": False,
        "messages": None,
        "answer": None,
    }
    assert second.columns == dict.fromkeys(first_sample.columns) | chat("a", "b") | {"answer": "b"}


def test_the_ground_truth_of_verl_is_a_column(load, tmp_path):
    record = {"data_source": "gsm8k", "prompt": USER, "reward_model": {"style": "rule", "ground_truth": "4"}}
    pq.write_table(pa.Table.from_pylist([record]), path := tmp_path / "train.parquet")
    [sample] = load(path=path).train
    assert (sample.prompt, sample.columns["ground_truth"], sample.columns["data_source"]) == (USER, "4", "gsm8k")


def test_column_options_and_bad_records(load):
    records = [{"task": "2+2?", "gold": "4", "big": "x"}, {"gold": "5"}]
    options = {"rename_columns": {"task": "question", "gold": "answer"}, "ignore_columns": ["big"]}
    with pytest.raises(ProgramError, match="line 2 has no prompt"):
        load(*records, **options)
    [sample] = load(*records, **options, skip_bad_records=True).train
    assert sample.columns == {"question": "2+2?", "answer": "4"}


def test_a_long_prompt_is_dropped_and_equal_prompts_stay_in_one_split(load):
    records = [{"prompt": text, "answer": index} for index, text in enumerate(["a", "bb", "a", "bb", "cccc"])]
    data = load(*records, length=4, validation=0.5, group_duplicates=True, template="plain")
    assert sorted([each.text for each in split] for split in (data.train, data.validation)) == [["a"] * 2, ["bb"] * 2]
    assert (data.counts.length, data.counts.dropped) == (3, 1)
    assert list_codes(data.notes) == ["prompts_dropped_long", "prompts_answer_column"]


def test_completions_end_at_every_stop_token_and_decode_without_special_or_unknown_ids(load, model):
    tokenizer = Tokenizer(model)
    stops = [tokenizer.find_id(token) for token in ("</s>", "<end>", "<wait>")]
    (model / "generation_config.json").write_text(json.dumps({"eos_token_id": [stops[-1]]}))
    data = load({"prompt": USER})
    assert data.stop_tokens == tuple(stops)
    assert data.decode(np.array([tokenizer.find_id("a"), tokenizer.count_ids() + 7, *stops], np.int32)) == "a"


def test_the_template_gets_tools_and_variables(load):
    template = "{{ tools[0].function.name if tools }}{{ mode }}{% for m in messages %}{{ m.content }}<end>{% endfor %}"
    record = {"prompt": "a", "tools": [{"name": "look_up_the_weather"}], "chat_template_kwargs": {"mode": "!"}}
    data = load(record, template=template)
    assert data.decode(data.train[0].ids) == "look_up_the_weather!a"
    with pytest.raises(ProgramError, match="tools"):
        load(record)


def test_the_preview_shows_the_rendered_prompt(model, tmp_path):
    path = write_records(tmp_path, {"prompt": USER, "answer": "4"})
    shown = preview([path], model, TextOptions(99, pack=False, prompts=True))
    assert (shown.spans, shown.prompts[0].columns) == ([(RENDERED, False)], {"answer": "4"})


def test_the_validation_split_can_be_limited(load):
    data = load(*({"prompt": str(number)} for number in range(40)), validation=0.5, max_validation=3, template="plain")
    assert (len(data.train), len(data.validation), list_codes(data.notes)) == (37, 3, ["prompts_validation_limited"])
