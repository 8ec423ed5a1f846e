"""Nested objects that an Arrow table has merged are read alike from JSON and Parquet, or a note names their nulls."""

import json

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tests.support.messages import has_code
from tests.unit.workers.text.conftest import GENERATION_PROMPT, list_codes, read_records, write_records
from workers.text.dataset import TextOptions, load_dataset
from workers.text.prompts import read_prompts
from workers.text.tokenizer import Tokenizer

pytestmark = pytest.mark.slow
TEMPLATE = (
    "{{ tools | tojson }}{% for m in messages %}<{{ m.role }}>{{ m.content }}"
    "{% for call in m.tool_calls or [] %}{{ call | tojson }}{% endfor %}<end>{% endfor %}" + GENERATION_PROMPT
)
USER = {"role": "user", "content": "a"}
ANSWER = {"role": "assistant", "content": "b"}


def call(name, arguments, **fields):
    return {
        "messages": [USER, ANSWER | {"tool_calls": [{"function": {"name": name, "arguments": arguments}} | fields]}]
    }


def define(name, **properties):
    return {"messages": [USER, ANSWER], "tools": [{"name": name, "parameters": {"properties": properties}}]}


def read(model, path, **options):
    """Return the text of each record, and the notes."""
    data = load_dataset([path], model, TextOptions(300, False, template=TEMPLATE, **options))
    texts = [Tokenizer(model).decode(ids[: positions.argmax() + 1].tolist()) for ids, positions, _ in data.train]
    return texts, data.notes[:-1]  # the last one is on the replaced template


def write_merged(folder, records):
    """Write a table as `Dataset.to_json` and `Dataset.to_parquet` do."""
    table = pa.Table.from_pylist(records)
    pq.write_table(table, folder / "data.parquet")
    return write_records(folder, *table.to_pylist()), folder / "data.parquet"


@pytest.mark.parametrize(
    ("records", "fields"),
    [
        ([call("f", {"city": "Oslo"}), call("g", {"minutes": 5})], "'f.minutes', 'g.city'"),
        ([call("f", {"at": [{"x": 1}]}), call("g", {"at": [{"y": 2}]})], "'f.y', 'g.x'"),
        ([define("f", city={"type": "string"}), define("g", minutes={"type": "integer"})], "'f.minutes', 'g.city'"),
        (
            [
                {"messages": [USER, ANSWER], "tools": [{"function": {"name": "f"}, key: True}]}
                for key in ("strict", "x")
            ],
            "'f.x', 'f.strict'",
        ),
    ],
)
def test_merged_tools_are_noted_in_both_formats(model, records, fields):
    clean, notes = read(model, write_records(model.parent, *records))
    assert list_codes(notes) == []
    as_json, as_parquet = write_merged(model.parent, records)
    texts, [_, note] = read(model, as_parquet)
    assert texts == clean
    assert has_code(note, "text_nulls_removed", count=2, fields=fields)
    texts, [_, note] = read(model, as_json)
    assert all(": null" in text for text in texts)
    assert has_code(note, "text_nulls_kept", count=2, fields=fields)


@pytest.mark.parametrize(
    "records",
    [
        [{"messages": [USER, ANSWER | {"weight": 1}]}, {"messages": [USER, {"from": "gpt", "value": "c"}]}],
        [{"messages": [USER, ANSWER]}, {"messages": [USER, {"role": "assistant", "text": "c"}]}],
        [
            {"messages": [{"role": "assistant", "content": [part]}]}
            for part in ({"text": "b"}, {"type": "text", "value": "c"})
        ],
        [call("f", {"x": 1}), call("g", {"x": 2}, id="1")],
    ],
)
def test_null_fields_of_messages_parts_and_calls_are_absent(model, records):
    clean, _ = read(model, write_records(model.parent, *records))
    for path in write_merged(model.parent, records):
        texts, notes = read(model, path)
        assert (texts, list_codes(notes)) == (clean, [])


def test_arguments_that_are_json_text_are_kept_without_a_note(model):
    [text], notes = read(model, write_records(model.parent, call("f", json.dumps({"x": None, "y": 5.0}))))
    assert ('{"x": null, "y": 5.0}' in text, list_codes(notes)) == (True, [])


def test_integers_that_became_floats_are_noted_in_both_formats(model):
    records = [call("timer", {"value": 5, "at": [1]}), call("heat", {"value": 20.5, "at": [0.5]})]
    assert list_codes(read(model, write_records(model.parent, *records))[1]) == []
    for path in write_merged(model.parent, records):
        _, [_, note] = read(model, path)
        assert has_code(note, "text_whole_floats", count=1, fields="'timer.value', 'timer.at'")


def write_json_type(folder, name, values, make_type, **columns):
    """Write a column whose strings have the JSON type, as `Dataset.to_parquet` does for the feature `Json`."""
    column = pa.array(values, make_type(pa.string())).cast(make_type(pa.json_()))
    pq.write_table(pa.table({name: column, **columns}), folder / "data.parquet")
    return folder / "data.parquet"


def test_messages_of_the_json_type_are_parsed(model):
    record = call("f", {"x": 1})
    path = write_json_type(model.parent, "messages", [[*map(json.dumps, record["messages"])], ["{"]], pa.list_)
    texts, notes = read(model, path, skip_bad_records=True)
    assert texts == read(model, write_records(model.parent, record))[0]
    assert has_code("\n".join(notes), "text_field", field="messages")


def test_nested_values_of_the_json_type_are_parsed_except_for_stored_jobs_and_programs(model):
    def make_type(leaf):
        parameters = pa.struct({"properties": pa.struct({"x": leaf})})
        return pa.list_(pa.struct({"name": pa.string(), "parameters": parameters}))

    stored = define("f", x='{"type":"integer"}')
    path = write_json_type(model.parent, "tools", [stored["tools"]], make_type, messages=[stored["messages"]])
    assert read(model, path) == read(model, write_records(model.parent, define("f", x={"type": "integer"})))
    assert read_prompts(path)[0].tools[0]["function"]["parameters"] == {"properties": {"x": {"type": "integer"}}}
    assert read(model, path, is_legacy=True) == read(model, write_records(model.parent, stored))
    assert list(read_records([path])) == [stored]


def test_reward_functions_get_parsed_values_of_the_json_type(model):
    path = write_json_type(model.parent, "answer", ['"Oslo"', "[5]"], lambda leaf: leaf, prompt=["a", "b"])
    data = load_dataset([path], model, TextOptions(64, False, prompts=True))
    assert [sample.columns["answer"] for sample in data.train] == ["Oslo", [5]]


def test_maps_are_objects_except_for_stored_jobs_and_programs(model):
    records = [define("f", x={"type": "integer"}), define("g", y={"enum": ["a"]}), define("h")]
    properties = pa.map_(pa.string(), pa.struct({"type": pa.string(), "enum": pa.list_(pa.string())}))
    kind = pa.list_(pa.struct({"name": pa.string(), "parameters": pa.struct({"properties": properties})}))
    table = pa.Table.from_pylist(records).set_column(1, "tools", pa.array([each["tools"] for each in records], kind))
    pq.write_table(table, path := model.parent / "data.parquet")
    texts, [_, note] = read(model, path)
    assert texts == read(model, write_records(model.parent, *records))[0]
    assert has_code(note, "text_nulls_removed", fields="'f.enum', 'g.type'")
    assert '"properties": [["x", ' in read(model, path, is_legacy=True)[0][0]
    assert list(read_records([path])) == table.to_pylist()


def test_a_merged_default_is_noted(model):
    path, _ = write_merged(model.parent, [define("f", x={"default": 3}), define("g", x={})])
    assert has_code(read(model, path)[1][1], "text_nulls_kept", count=1, fields="'g.default'")


def test_a_null_in_a_tool_result_is_noted(model):
    path = write_records(model.parent, {"messages": [USER, {"role": "tool", "content": {"x": None}}, ANSWER]})
    assert has_code(read(model, path)[1][1], "text_nulls_kept", fields=r"'messages\[\].content.x'")


def test_nulls_that_reward_functions_do_not_get_are_noted(model):
    _, path = write_merged(model.parent, [{"prompt": [USER], "kwargs": {name: 1}} for name in "xy"])
    data = load_dataset([path], model, TextOptions(64, False, prompts=True))
    assert data.train[0].columns == {"kwargs": {"x": 1}}
    assert has_code("\n".join(data.notes), "text_nulls_removed", fields="'kwargs.y', 'kwargs.x'")


@pytest.mark.parametrize(("value", "codes"), [(1704153600000, ["text_converted_dates"]), (1704153600, [])])
def test_dates_that_a_table_has_converted_are_noted(model, value, codes):
    _, notes = read(model, write_records(model.parent, call("f", {"day": value})))
    assert list_codes(notes) == codes
