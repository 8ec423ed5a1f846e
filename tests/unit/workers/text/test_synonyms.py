"""Records with several fields of one meaning, and prompts that contain their answers, in training and in generation."""

import pytest

from tests.support.messages import has_code, pattern
from tests.unit.workers.text.conftest import chat, list_codes, write_records
from workers.text.copied_answers import contains_answer
from workers.text.dataset import TextOptions, preview
from workers.text.documents import DocumentEncoder
from workers.text.preferences import parse_preference
from workers.text.prompts import describe_prompts, read_prompts
from workers.text.readers.record import Record
from workers.text.schemas import parse_record

IGNORED = "generate_fields_ignored"
JOINED = "text_fields_joined"
WHOLE = "### Instruction:\nAdd\none.\n\n### Input:\n41\n\n### Output:\nforty-two"
ALPACA = {"instruction": "Add one.", "input": "41", "prompt": WHOLE, "output": "forty-two"}
SENTENCE = "The river rises in the north and flows south."
CALL = {"name": "f", "arguments": {}}


def list_kinds(notes):
    return [note.parts["kind"] for note in notes]


@pytest.mark.parametrize(
    ("fields", "prompt", "note", "named"),
    [
        (ALPACA, "Add one.\n41", IGNORED, "prompt"),
        (ALPACA | {"instruction": "Increment."}, "Increment.\n41", IGNORED, "prompt"),
        (ALPACA | {"prompt": f"{WHOLE}</s>"}, "Add one.\n41", IGNORED, "prompt"),
        (ALPACA | {"prompt": f"{WHOLE}</s>", "instruction": ""}, "41", IGNORED, "prompt"),
        ({"prompt": "It rains. Why?", "question": "Why?"}, "It rains. Why?", IGNORED, "question"),
        ({"prompt": "Why?", "query": "Why?", "instruction": None}, "Why?", None, None),
        ({"instruction": "Solve", "question": "Solve 1+1"}, "Solve\nSolve 1+1", JOINED, "instruction, question"),
        ({"prompt": "Sum", "input": "1", "context": "2"}, "Sum\n1\n2", JOINED, "input, context"),
    ],
)
def test_a_repeated_prompt_is_read_once_and_joined_columns_are_named(tmp_path, fields, prompt, note, named):
    record = Record({"output": "forty-two"} | fields, "a.jsonl", 1)
    pair = Record({"chosen": "a", "rejected": "b"} | fields, "a.jsonl", 1)
    prompts = read_prompts(write_records(tmp_path, record))
    parsed = [parse_record(record), *parse_preference(pair, is_plain=False), *prompts]
    assert [each.messages[0]["content"] for each in parsed] == [prompt] * 4
    assert record.is_corrected_since_0_4 == pair.is_corrected_since_0_4 == (note == IGNORED)
    notes = describe_prompts(prompts)
    assert list_kinds(notes) == ([note] if note else [])
    assert all(has_code(each, note, fields=named) for each in notes)


@pytest.mark.slow
def test_a_job_names_the_columns_and_only_a_changed_prompt_marks_its_data(ctx, model):
    joined = {"instruction": "a", "question": "b", "answer": "c"}
    data = ctx.text_dataset(write_records(model.parent, chat("a", "b"), joined), model, length=64)
    assert has_code(data.notes[1], JOINED, count=1, fields="'instruction', 'question'")
    assert not ctx._hooks.data_marks
    data = ctx.text_dataset(write_records(model.parent, ALPACA), model, length=64)
    assert list_codes(data.notes) == ["text_fields_ignored"]
    assert has_code(data.notes[1], "text_fields_ignored", fields="'prompt'")
    assert ctx._hooks.data_marks == {"corrected prompts"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("renames", "pairs", "prompt", "ignored"),
    [
        ({"title": "prompt"}, False, "T", "question"),
        ({"title": "query"}, True, "T", "question"),
        ({"title": "instruction", "question": "query"}, False, "T\nQ", "chosen"),
    ],
)
def test_only_the_renamed_columns_are_the_prompt(model, renames, pairs, prompt, ignored):
    path = write_records(model.parent, {"title": "T", "question": "Q", "answer": "A", "chosen": "c", "rejected": "r"})
    found = preview([path], model, TextOptions(64, pack=False, pairs=pairs, strict=True, rename_columns=renames))
    assert found.spans[0][0] == f"<s><user>{prompt}<end>\n<assistant>"
    assert has_code(found.notes[-1], "text_fields_ignored", fields=f"'{ignored}'.*")
    assert JOINED not in list_kinds(found.notes)


def test_synonymous_keys_of_a_message_are_named():
    parts = [{"type": "thinking", "thinking": "r"}, {"type": "tool_call", "value": CALL}]
    answers = (
        {"content": "b", "reasoning_content": "r", "thinking": "r", "reasoning": "other"},
        {"content": parts, "reasoning": "r", "tool_calls": [CALL], "function_call": CALL | {"name": "g"}},
    )
    record = Record({"messages": [{"role": "assistant"} | answer for answer in answers]}, "a.jsonl", 1)
    parse_record(record)
    assert list(record.ignored) == ["messages[0].reasoning", "messages[1].function_call"]
    assert set(record.joined) == {f"messages[1].{name}" for name in ("reasoning_content", "tool_calls", "content")}


@pytest.mark.parametrize(
    ("prompt", "answer", "is_copy"),
    [
        (WHOLE, "forty-two\n", True),
        ("问题：三加四？\n回答：七", "七", True),
        (f"[INST] Where does it flow? [/INST] {SENTENCE} </s>", SENTENCE, True),
        ("Great film. Is this positive or negative", "negative", False),
        ("Great film.\nOptions:\npositive\nnegative", "negative", False),
        ("Great film.\nOptions:\npositive\nnegative", "positive", False),
        (f"{SENTENCE} Where does it rise?", "in the north", False),
        (f"Quote the key sentence. {'It is long. ' * 20}{SENTENCE}", SENTENCE, False),
        ("Answer:", " ", False),
    ],
)
def test_labels_and_quoted_spans_are_not_copies(prompt, answer, is_copy):
    assert contains_answer([{"role": "user", "content": prompt}], answer) == is_copy
    assert not contains_answer([{"role": "tool", "content": prompt}], answer)


@pytest.mark.slow
def test_a_file_gets_a_note_if_most_of_its_prompts_contain_their_answers(model, tmp_path):
    plain = chat("a", "b")
    half = write_records(tmp_path, *[plain, chat(WHOLE, "forty-two")] * 4).rename(tmp_path / "half.jsonl")
    most = write_records(tmp_path, plain, {"prompt": WHOLE, "output": "forty-two"}, chat(WHOLE, "forty-two"))
    with DocumentEncoder(model, TextOptions(256)) as encoder:
        list(encoder.encode_splits([half, most], []))
    where = pattern("text_line", file="data.jsonl", line=2)
    for [note] in (encoder.summary.describe_warnings(256), describe_prompts(read_prompts(most))):
        assert has_code(note, "text_answer_in_prompt", count=2, total=3, where=where)
    assert not describe_prompts(read_prompts(half))
