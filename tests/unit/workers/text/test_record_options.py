"""The options that rename and ignore columns, and that skip bad records."""

import json

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tests.support.messages import has_code, pattern
from tests.unit.workers.text.conftest import TEMPLATE, chat, list_codes, write_records
from workers.common.errors import ProgramError
from workers.text import sandbox, skipping
from workers.text.dataset import TextOptions, preview

pytestmark = pytest.mark.slow
GOOD = '{"input_ids": [1, 2]}'


def render(model, *records, **options):
    """Return the first sample, with the trained text in «», and the codes of the notes."""
    found = preview([write_records(model.parent, *records)], model, TextOptions(256, strict=True, **options))
    return "".join(f"«{text}»" if is_trained else text for text, is_trained in found.spans), list_codes(found.notes)


def skip(path, **options):
    return preview([path], None, TextOptions(8, skip_bad_records=True, **options))


@pytest.mark.parametrize(
    ("record", "options", "notes"),
    [
        ({" Title": "a", "BODY": "b"}, {"rename_columns": {"title": "Prompt", "Body": "completion"}}, []),
        ({"prompt": "b", "completion": "a"}, {"rename_columns": {"prompt": "completion", "completion": "prompt"}}, []),
        (
            {"prompt": "a", "output": "x", "new": "b"},
            {"rename_columns": {"new": "completion"}},
            ["text_fields_ignored"],
        ),
        ({"prompt": "a", "output": "x", "new": "b"}, {"rename_columns": {"new": "output"}}, ["text_fields_ignored"]),
        ({"prompt": "a", "output": "b", "role": None}, {"rename_columns": {"role": "system"}}, []),
        ({"prompt": "a", "context": "x", "output": "b", "Weight": 70}, {"ignore_columns": ("context", "weight")}, []),
        (chat("a", [{"text": "b", "seen": False}]), {"ignore_columns": ("messages[1].content[0].seen",)}, []),
        (chat("a", "b"), {"ignore_columns": ("wieght",)}, ["text_columns_absent"]),
        (chat("a", "b") | {"in_gsm8k_train": False, "skip_prompt_formatting": True}, {}, ["text_flags_ignored"]),
    ],
)
def test_columns_are_renamed_or_ignored(model, record, options, notes):
    assert render(model, record, **options) == ("<s><user>a<end>\n<assistant>«b<end>»\n", notes)


@pytest.mark.sample(2)
@pytest.mark.parametrize("name", ["sample_weight", "use_for_training", "isExcluded", "train_on_inputs", "in_train"])
def test_a_name_that_is_only_about_training_is_refused(model, name):
    with pytest.raises(ProgramError, match=pattern("text_unknown_flag", field=name)):
        render(model, chat("a", "b") | {name: 0.5})


@pytest.mark.parametrize(
    ("record", "columns"),
    [
        (chat("a", "b") | {"title": "a"}, {"title": "prompt"}),
        ({"prompt": "a", "response": "b", "edited": ""}, {"edited": "completion"}),
    ],
)
def test_columns_gives_the_samples_of_release_0_3_0(model, record, columns):
    assert render(model, record, columns=columns)[0] == "<s><user>a<end>\n<assistant>«b<end>»\n"


def test_columns_keeps_the_old_name_and_the_digests_of_release_0_3_0(ctx, tmp_path):
    path = write_records(tmp_path, json.loads(GOOD) | {"labels": [-100, 2]}, {"input_ids": [3, 4], "labels": [3, -100]})
    plain = ctx.text_dataset(path, length=2)
    copied = ctx.text_dataset(path, length=2, columns={"input_ids": "labels"})
    assert [data.counts.trained_tokens for data in (plain, copied)] == [1, 2]
    assert (copied.digest, ctx._hooks.data_marks) == (plain.digest, set())


def test_an_empty_renamed_answer_is_not_replaced_by_another_field(model):
    records = ({"question": "a", "answer": "4", "steps": steps} for steps in ("", "b"))
    text, notes = render(model, *records, rename_columns={"steps": "completion"})
    assert ("«b<end>»" in text, notes[0]) == (True, "text_dropped_empty")


@pytest.mark.parametrize(
    ("record", "columns", "code"),
    [
        (chat("a", "b"), {"sytem": "system"}, "text_column_absent"),
        (chat("a", "b") | {"short": "c"}, {"short": "completion"}, "text_column_unread"),
        ({"x": "a", "y": "b", "output": "c"}, {"x": "prompt", "y": "prompt"}, "text_columns_collide"),
        ({"prompt": "a", "answer": "4", "steps": None}, {"steps": "completion"}, "text_all_skipped"),
        (chat("a", "b"), {"messages": ""}, "text_option"),
    ],
)
def test_a_rename_that_has_no_effect_is_refused_although_bad_records_are_skipped(model, record, columns, code):
    with pytest.raises(ProgramError, match=f"^{pattern(code)}"):
        render(model, record, rename_columns=columns, skip_bad_records=True)


def test_renamed_columns_identify_the_header_below_a_title(ctx, tmp_path):
    (tmp_path / "a.csv").write_text("评论\n\n内容,标签,备注\n好,1,x\n差\n", "gb18030")
    options = {"rename_columns": {"内容": "text", "标签": "label"}, "ignore_columns": "备注", "skip_bad_records": True}
    assert list(ctx.records("a.csv", ["text", "label"], **options)) == [{"text": "好", "label": "1"}]
    assert has_code(ctx._hooks.notes[0], "text_skipped", count=1, total=2, places=pattern("text_lines", numbers=5))


@pytest.mark.parametrize(
    ("text", "notes"),
    [("Frage\tAntwort\na\tb\n", ["text_table_as_text"]), ("\tOne.\n\tTwo.\n", []), ("a\tb\nc\n", []), ("a\tb", [])],
)
def test_a_spreadsheet_that_is_read_as_plain_text_gets_a_note(model, tmp_path, text, notes):
    (path := tmp_path / "a.txt").write_text(text, "utf-16", newline="\r\n")
    assert list_codes(preview([path], model, TextOptions(64)).notes) == notes


def test_bad_records_are_skipped_with_their_lines_and_causes(ctx, tmp_path):
    bad = [
        '{"input_ids": [1, 2',
        "null",
        '{"input_ids": "ab',
        'c"}',
        "",
        GOOD,
        '{"title": "a"}',
        '{"input_ids": [1, 9]}',
    ]
    (path := tmp_path / "a.jsonl").write_text("\n".join([GOOD, *bad, '{"input_ids": [3, 4]}', '{"input_i']))
    data = ctx.text_dataset(path, length=8, pack=False, vocab_size=9, skip_bad_records=True)
    assert [ids[:2].tolist() for ids, _, _ in data.train] == [[1, 2], [1, 2], [3, 4]]
    assert (data.skipped, data.counts.skipped) == ({"a.jsonl": [2, 3, 4, 5, 8, 9, 11]}, 7)
    places = pattern("text_lines", file="a.jsonl", numbers="2-5, 8-9, 11")
    assert has_code(data.notes[1], "text_skipped", count=7, total=10, places=places)
    causes = {"text_json": 4, "text_not_object": 1, "text_schema": 1, "text_token_id": 1}
    for note, (code, count) in zip(data.notes[2:], causes.items(), strict=True):
        assert has_code(note, "text_skipped_cause", count=count, why=pattern(code))
    assert skip(path, pack=False, vocab_size=9).notes == data.notes
    with pytest.raises(ProgramError, match=pattern("text_bad_record", why=pattern("text_json"))):
        ctx.text_dataset(path, length=8, pack=False, vocab_size=9)


@pytest.mark.parametrize(
    "text",
    [
        f"[{GOOD},\n{GOOD[:-1]},\n{GOOD}]",
        f'{GOOD}\n{{\n"parts": [,\n{GOOD}\n]}}',
        f'{GOOD}\n{{"parts": [,\n  {GOOD}\n]}}',
        f'{GOOD}, "labels": [-100, 2]}}\n{GOOD}',
    ],
)
def test_damaged_json_is_refused_if_the_next_record_cannot_be_found(tmp_path, text):
    (path := tmp_path / "a.json").write_text(text)
    with pytest.raises(ProgramError) as caught:
        skip(path)
    assert caught.value.args[0].parts["kind"] in ("text_json", "text_not_object")


def test_a_long_list_of_rows_is_abridged_in_the_note_only(tmp_path, monkeypatch):
    monkeypatch.setattr(skipping, "MAX_LISTED_RANGES", 2)
    pq.write_table(pa.table({"input_ids": [None, [1, 2]] * 4}), path := tmp_path / "a.parquet")
    found = skip(path)
    assert found.skipped == {"a.parquet": [1, 3, 5, 7]}
    assert has_code(found.notes[1], "text_rows", numbers="1, 3")
    assert has_code(found.notes[1], "text_more_skipped", count=2)


def test_a_record_that_the_template_rejects_is_skipped_but_a_timeout_is_not(model, monkeypatch):
    records = chat("a", "bad"), chat("a", "b")
    rejects = TEMPLATE + "{% if messages[-1].content == 'bad' %}{{ raise_exception('no') }}{% endif %}"
    assert render(model, *records, template=rejects, skip_bad_records=True)[1][0] == "text_skipped"
    monkeypatch.setattr(sandbox, "MAX_CPU_SECONDS", 0.1)
    loop = "{% for a in range(99999) %}{% for b in range(99999) %}{% endfor %}{% endfor %}"
    with pytest.raises(ProgramError, match=f"^{pattern('text_in_record', why=pattern('text_template_limit'))}"):
        render(
            model,
            *reversed(records),
            template=rejects.replace("{{ raise_exception('no') }}", loop),
            skip_bad_records=True,
        )


def test_each_option_changes_the_cache_entry_and_the_digests(ctx, tmp_path):
    path = write_records(tmp_path, json.loads(GOOD) | {"labels": [1, 2], "other": [3, 4]})
    variants = [{}, {"ignore_columns": ["labels"]}, {"skip_bad_records": True}, {"ignore_columns": ["other"]}]
    variants.append({"ignore_columns": ["labels"], "rename_columns": {"other": "input_ids"}})
    results = [ctx.text_dataset(path, length=2, **options) for options in variants]
    assert [data.train[0][0].tolist() for data in results] == [[1, 2]] * 4 + [[3, 4]]
    assert (len({data.digest for data in results}), len(ctx._hooks.data_marks)) == (5, 4)
    assert len(list((tmp_path / "cache" / "entries").glob("tokens-*"))) == 5
