"""Job file parsing across encodings and notations, with error locations."""

import codecs
from pathlib import Path
from typing import Any

import pytest

from workers.common.jobfolder.jobfile import (
    changed,
    find_unbundled_paths,
    of_script,
    parse_job_file,
    read_spec,
    with_field,
)

PLAIN = "name: spiral\nparams: {rate: 0.0001, note: é}\n"
FIELDS = {"name": "spiral", "params": {"rate": 0.0001, "note": "é"}}


@pytest.mark.parametrize(
    "data",
    [
        PLAIN.encode(),
        codecs.BOM_UTF8 + PLAIN.encode(),
        PLAIN.encode("utf-16"),
        PLAIN.encode("utf-16-le"),
        PLAIN.replace("\n", "\r\n").encode(),
        b"# coding: latin-1\n" + PLAIN.encode("latin-1"),
        b"# a job\n# vim: set fileencoding=latin-1 :\n" + PLAIN.encode("latin-1"),
        b'{"name": "spiral", "params": {"rate": 1e-04, "note": "\\u00e9"}}',
        b'{"name": "spiral", "params": {"rate": 1e-04, "note": "\\u00e9"},}',
        '{name: spiral, params: {rate: 1E-4, "note": "é"}}'.encode(),
    ],
)
def test_job_file_encoding_does_not_matter(tmp_path: Path, data: bytes) -> None:
    (tmp_path / "job.yaml").write_bytes(data)
    assert read_spec(tmp_path) == (FIELDS, tmp_path)


@pytest.mark.parametrize("name", ["job.yml", "job.json"])
def test_job_file_may_have_another_extension(tmp_path: Path, name: str) -> None:
    (tmp_path / name).write_text('{"steps": 3}')
    assert read_spec(tmp_path)[0] == read_spec(tmp_path / name)[0] == {"steps": 3}


@pytest.mark.parametrize(
    ("written", "meant"),
    [
        ("1e-4", 0.0001),
        ("1E3", 1000.0),
        ("-1e-5", -1e-05),
        (".5", 0.5),
        ("5.", 5.0),
        ("+3", 3),
        ("010", 10),
        ("1_000", 1000),
        ("0x1F", 31),
        ("0o17", 15),
        ("0b11", 3),
        ("12:30", "12:30"),
        ("2026-01-31", "2026-01-31"),
        ("true", True),
        ("Yes", True),
        ("OFF", False),
        ("null", None),
        ("~", None),
        ("1.2.3", "1.2.3"),
        ("=", "="),
        ("12e4567", "12e4567"),
        ("None", "None"),
        ("1,2", "1,2"),
        ("adam", "adam"),
        ('"010"', "010"),
        ("'yes'", "yes"),
        ("[1e-4, b]", [0.0001, "b"]),
        ("{a: 1e4}", {"a": 10000.0}),
        ('{"a": [1e4, null]}', {"a": [10000.0, None]}),
    ],
)
def test_a_value_means_the_same_in_a_file_and_on_the_command_line(written: str, meant: Any) -> None:
    for found in (parse_job_file(f"params:\n  x: {written}"), with_field({}, f"params.x={written}")):
        assert found == {"params": {"x": meant}}
        assert type(found["params"]["x"]) is type(meant)


def test_number_in_a_string_field_keeps_its_spelling() -> None:
    text = "name: 007\nlabels: {version: 1.10, on: yes, 3: 4}\nenvironment:\n  DEBUG: true\n"
    found = {"name": "007", "labels": {"version": "1.10", "on": "yes", "3": "4"}, "environment": {"DEBUG": "true"}}
    assert parse_job_file(text) == found
    assert parse_job_file('{"name": 7, "labels": {"final": true}}') == {"name": "7", "labels": {"final": "true"}}
    assert (
        with_field({}, "labels.version=1.10")
        == with_field({}, "labels={version: 1.10}")
        == {"labels": {"version": "1.10"}}
    )


def test_python_file_is_refused_with_the_command_that_runs_it(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text("import mindspore\n")
    with pytest.raises(ValueError, match=r"train\.py is a Python file.*`muster run`"):
        read_spec(tmp_path / "train.py")


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("name: [", r"not YAML \(line 1"),
        ("- a", "must be a mapping"),
        ("", "must be a mapping"),
        ("name: x\npace_ms: .nan", "cannot represent"),
        ('{"pace_ms": NaN}', "cannot represent"),
        ('a: "\\ud800"', "cannot represent"),
        ("a: &a\n  b: *a", "aliases are not supported"),
        ("name: x\nshards: 4\nshards: 8", "line 3, column 1: 'shards' appears twice"),
        ('{"shards": 4, "shards": 8}', "'shards' twice"),
        ('{\n"shards" 4}', r"not JSON \(line 2, column 10: Expecting ':'"),
        ("params: {dropout: 0,25, hidden: 64}", "line 1, column 21: '25' has no value.*decimal point"),
        ("params: {rate:0.5}", "'rate:0.5' has no value; put a space after the colon"),
        ("? [1]\n: 2", "a key must be plain text"),
        ("a:\n\tb: 1", "line 2, column 1.*indent with spaces"),
        ("```yaml\na: 1\n```", "Markdown code fences"),
        ("a:\u00a01\nb: 2", "a no-break space"),
        ('// a job\n{\n"a": 1}', "a comment begins with #"),
        ("a: " + "[" * 3000, "nested too deeply"),
        ("a: " + "x" * (1 << 20), "above 1048576"),
        (b"name: \xd6\xd0", "not UTF-8 text: line 1 contains the byte 0xd6"),
        (b"# coding: klingon\nname: \xd6", "klingon; save it as UTF-8"),
    ],
)
def test_ambiguous_file_is_refused_with_name_and_position(tmp_path: Path, text: str | bytes, words: str) -> None:
    (tmp_path / "job.yaml").write_bytes(text if isinstance(text, bytes) else text.encode())
    with pytest.raises(ValueError, match=words) as caught:
        read_spec(tmp_path)
    assert "job.yaml" in str(caught.value)


def test_override_sets_a_nested_field() -> None:
    fields = {"name": "x", "params": {"rate": 1, "deep": {"a": 1}}}
    assert with_field(fields, "steps=5") == fields | {"steps": 5}
    assert with_field(fields, "ranks={initial: 2}") == with_field(fields, "ranks.initial=2")
    assert with_field(fields, "params.deep.b=2")["params"] == {"rate": 1, "deep": {"a": 1, "b": 2}}
    assert with_field({}, "params.note=a: b #c=d") == {"params": {"note": "a: b #c=d"}}


@pytest.mark.parametrize(
    ("change", "words"),
    [
        ("steps", "must be KEY=VALUE"),
        ("=5", "must be KEY=VALUE"),
        (".a=5", "must be KEY=VALUE"),
        ("p=[1", "not JSON"),
        ("p='tis", r"quote it: 'p=\"text\"'"),
        ("p={lr:0.5}", "has no value"),
    ],
)
def test_malformed_override_is_refused(change: str, words: str) -> None:
    with pytest.raises(ValueError, match=words):
        with_field({}, change)


def test_steps_and_epochs_replace_each_other() -> None:
    assert changed({"epochs": 20, "seed": 1}, ["steps=5"]) == {"steps": 5, "seed": 1}
    assert changed({"steps": 20}, ["epochs=2"]) == {"epochs": 2}
    assert changed({"steps": 20}, ["epochs=2", "steps=3"]) == {"epochs": 2, "steps": 3}, "the API refuses what is said"


def test_an_argument_that_names_a_file_outside_of_the_scripts_folder_is_found(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("tools/train.py", "configs/tiny.yaml", "tools/own.yaml", "data.csv"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    monkeypatch.chdir(tmp_path)
    words = ["--config", "configs/tiny.yaml", "--own=own.yaml", "--data=data.csv", "8", "x" * 5000, "\0", "", "."]
    _, folder = of_script(Path("tools/train.py"), words, 1, None)
    assert find_unbundled_paths([*words, "../data.csv", str(tmp_path / "data.csv")], folder) == [
        "configs/tiny.yaml",
        "data.csv",
    ]
    assert find_unbundled_paths(words, of_script(Path("tools/train.py"), words, 1, Path())[1]) == []
    monkeypatch.chdir(tmp_path / "tools")
    assert find_unbundled_paths(["../data.csv", "own.yaml"], folder) == ["../data.csv"], "it stays here"
