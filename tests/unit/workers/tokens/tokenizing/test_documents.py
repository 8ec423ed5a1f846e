"""Which documents and tokens `muster tokenize` makes of each kind of input."""

import bz2
import gzip
import io
import json
import lzma
import os
import re

import pyarrow.parquet
import pytest

from tests.support.allocations import allocating_less_than
from tests.support.messages import pattern
from tests.unit.workers.tokens.tokenizing import fixtures
from tests.unit.workers.tokens.tokenizing.conftest import TEXTS, format_lines
from tests.unit.workers.tokens.tokenizing.local import read_documents
from workers.common.errors import ProgramError
from workers.tokens.tokenizing import documents, inputs

pytestmark = pytest.mark.slow
LINES = format_lines(TEXTS)


def format_parquet(texts, column="text"):
    file = io.BytesIO()
    table = pyarrow.table({"id": range(len(texts)), column: texts})
    pyarrow.parquet.write_table(table, file, row_group_size=7, compression="none")
    return file.getvalue()


SPLIT = {
    "a.jsonl": LINES,
    "windows.jsonl": b"\xef\xbb\xbf\r\n" + LINES.replace("\n", "\r\n").rstrip().encode(),
    "gbk.jsonl": format_lines(TEXTS, "Text").encode("gb18030"),
    "a.parquet": format_parquet(TEXTS),
}
WHOLE = {
    "a.jsonl.gz": gzip.compress(LINES.encode(), mtime=0),
    "a.jsonl.zst": pyarrow.compress(LINES.encode(), "zstd", asbytes=True),
    "a.jsonl.xz": lzma.compress(LINES.encode(), preset=0),
    "a.jsonl.bz2": bz2.compress(LINES.encode()),
    "utf16.jsonl": LINES.encode("utf-16"),
    "array.json": json.dumps([{"text": text} for text in TEXTS], indent=1),
    "indented.json": "\n".join(json.dumps({"text": text}, indent=1) for text in TEXTS),
    "a.csv": "text,id\n" + "".join('"' + text.replace('"', '""') + '",1\n' for text in TEXTS),
}


@pytest.mark.parametrize("name", SPLIT | WHOLE)
def test_tokens_equal_the_librarys_in_each_format(tmp_path, create_job, encode, name):
    job = create_job({name: (SPLIT | WHOLE)[name]}, part_size=4096)
    expected = encode(TEXTS)
    counts = job.run()
    assert read_documents(tmp_path / "out") == expected
    assert (counts["tokens"], counts["documents"]) == (sum(map(len, expected)), len(TEXTS))
    assert (job.reports[-1][1] > 4) == (name in SPLIT)


@pytest.mark.parametrize("dtype", fixtures.VOCABULARY_SIZES)
def test_bytes_equal_those_of_megatron_cores_writer(tmp_path, create_job, dtype):
    fixtures.write_word_tokenizer(tmp_path / "words", fixtures.VOCABULARY_SIZES[dtype])
    create_job({"a.jsonl": format_lines(fixtures.WORD_TEXTS)}, tokenizer=str(tmp_path / "words")).run()
    for suffix in ("bin", "idx"):
        assert (tmp_path / f"out/part-00000.{suffix}").read_bytes() == (
            fixtures.FOLDER / f"{dtype}.{suffix}"
        ).read_bytes()


def test_folders_select_data_files_and_globs_any(tmp_path, create_job, encode):
    names = ["b/2.txt", "a.md", "README.md", "dataset_info.json", "_SUCCESS", ".hidden/x.txt", "c.py", "d/e.py"]
    job = create_job({name: name for name in names} | {"empty.jsonl": ""}, output="in/out")
    assert job.run()["documents"] == job.resubmit().run()["documents"] == 2, "the output is no input"
    assert read_documents(tmp_path / "in/out") == encode(["a.md", "b/2.txt"])
    patterns = [str(tmp_path / "in" / name) for name in ("**/*.py", "c.py", "README.md")]
    create_job({}, inputs=patterns).run()
    assert read_documents(tmp_path / "out") == encode(["README.md", "c.py", "d/e.py"])
    for name, code in (("d", "tokenize_no_text_files"), ("missing", "tokenize_input_missing")):
        with pytest.raises(ProgramError, match=pattern(code, location=str(tmp_path / "in" / name))):
            create_job({}, "other", inputs=[str(tmp_path / "in" / name)]).run()


@pytest.mark.parametrize(
    ("split", "texts"),
    [
        ("file", ["a\n b\n \n\nc\n" * 200]),
        ("paragraph", ["a\n b", *["c\na\n b"] * 199, "c"]),
        ("line", ["a", " b", "c"] * 200),
    ],
)
def test_plain_text_is_split_as_requested(tmp_path, create_job, encode, split, texts):
    job = create_job({"a.txt": "a\r\n b\r\n \r\n\r\nc\r\n" * 200}, split_text=split, part_size=1024)
    job.run()
    assert read_documents(tmp_path / "out") == encode(texts)
    assert job.reports[-1][1] == (3 if split == "line" else 1)


def test_empty_and_null_documents_are_counted_and_left_out(tmp_path, create_job, encode):
    texts = ["", "a", None, " \n", "b"]
    files = {"a.jsonl": format_lines(texts), "b.parquet": format_parquet(texts), "c.jsonl": format_lines([""] * 200)}
    assert create_job(files, part_size=1024).run()["empty_documents"] == 206
    assert read_documents(tmp_path / "out") == encode("abab")
    assert len(list((tmp_path / "out").glob("*.bin"))) <= 2, "Megatron cannot map an empty file"
    job = create_job({}, "nothing", inputs=[str(tmp_path / "in/c.jsonl")])
    with pytest.raises(ProgramError, match=pattern("tokenize_no_documents", empty=200)):
        job.run()
    assert job.resubmit(column="id").run()["documents"] == 200


def test_long_documents_are_streamed_without_changing_their_tokens(tmp_path, create_job, encode, monkeypatch):
    monkeypatch.setattr(documents, "MAX_WHOLE_CHARACTERS", 1000)
    monkeypatch.setattr("workers.text.tokenizer.SEGMENT_CHARACTERS", 500)
    long = "\n".join(TEXTS)
    create_job({"a.jsonl": format_lines(["a", long, "b"]), "b.txt": long * 3}).run()
    assert read_documents(tmp_path / "out") == encode(["a", long, "b", long * 3])


@pytest.mark.parametrize("name", ["a.txt.gz", "a.jsonl.gz"])
def test_memory_does_not_grow_with_a_file(create_job, monkeypatch, name):
    monkeypatch.setattr(documents, "MAX_WHOLE_CHARACTERS", 1 << 16)
    monkeypatch.setattr("workers.text.tokenizer.Tokenizer._encode", lambda self, text: [5] * (len(text) // 50))
    monkeypatch.setattr("workers.text.tokenizer.Tokenizer.encode_batch", lambda self, texts: [[5] * 99 for _ in texts])
    line = "word " * 1000 + "\n"
    job = create_job({name: gzip.compress((line if "txt" in name else format_lines([line])).encode() * 4000, 1)})
    with allocating_less_than(len(line) * 4000 / 3):
        assert job.run()["tokens"] > 390_000


def test_special_token_strings_are_text_unless_parsed(tmp_path, create_job, library):
    text = "a<|endoftext|>b<|im_end|><|endoftext|>"
    create_job({"a.txt": text}).run()
    create_job({}, "parsed", parse_special_tokens=True).run()
    [ids] = read_documents(tmp_path / "out")
    assert ids.index(0) == len(ids) - 1
    assert "".join(map(library.id_to_token, ids[:-1])) == text
    assert read_documents(tmp_path / "parsed") == [library.encode(text).ids]


def test_documents_start_with_the_bos_that_the_tokenizer_adds(tmp_path, create_job, monkeypatch):
    monkeypatch.setattr(documents, "MAX_WHOLE_CHARACTERS", 5)
    library = fixtures.write_chat_tokenizer(tmp_path / "llama", adds_bos=True)
    create_job({"a.jsonl": format_lines(["short", "a long one"])}, tokenizer=str(tmp_path / "llama")).run()
    found = read_documents(tmp_path / "out")
    assert found == [[*library.encode(text).ids, 0] for text in ("short", "a long one")]
    assert found[0][0] == 2


def test_the_end_token_can_be_chosen(tmp_path, create_job):
    for output, requested, expected in (("default", "", 0), ("name", "<|im_end|>", 1), ("id", "399", 399)):
        create_job({"a.txt": "a"}, output, end_token=requested).run()
        assert read_documents(tmp_path / output)[0][-1] == expected
        assert json.loads((tmp_path / output / "manifest.json").read_text())["end_token"] == expected
    for requested in ("400", "<missing>"):
        with pytest.raises(ProgramError, match=pattern("tokenize_end_token_unknown", value=repr(requested))):
            create_job({}, end_token=requested).run()
    fixtures.write_word_tokenizer(tmp_path / "words", 5)
    (tmp_path / "words/tokenizer_config.json").unlink()
    with pytest.raises(ProgramError, match=pattern("tokenize_no_end_token")):
        create_job({}, tokenizer=str(tmp_path / "words")).run()


@pytest.mark.parametrize("cell", ['"[1, 52, 7]"', "[ 1 52 ...  7]"])
def test_token_ids_in_a_table_are_not_read_as_text(create_job, cell):
    with pytest.raises(ProgramError, match=pattern("text_expects_untokenized")):
        create_job({"a.csv": f"text,input_ids\n{cell},{cell}\n"}, column="input_ids").run()
    create_job({}, "text").run()


def test_strings_of_the_json_type_are_unquoted(tmp_path, create_job, encode):
    cells = pyarrow.array(['"a\\nb"', '{"x": 1}', "null", None]).cast(pyarrow.json_())
    create_job({"a.parquet": format_parquet(cells)}).run()
    assert read_documents(tmp_path / "out") == encode(["a\nb", '{"x": 1}'])


def test_a_field_within_the_json_type_is_read(tmp_path, create_job, encode):
    cells = pyarrow.array(['{"text": "a\\nb"}', '{"text": null}', None, '{"x": 1}', "{"]).cast(pyarrow.json_())
    job = create_job({"a.parquet": format_parquet(cells, "meta")}, column="meta.text", skip_bad_records=True)
    assert job.run()["skipped_records"] == 2
    assert read_documents(tmp_path / "out") == encode(["a\nb"])


@pytest.fixture
def earlier_rules(monkeypatch):
    """Read files as release 0.6.0 did, until `undo`."""
    monkeypatch.setattr(documents, "_unquote", lambda text: text)
    monkeypatch.setattr("workers.tokens.tokenizing.columns.PRINTED_INTEGERS", re.compile("(?!)"))
    monkeypatch.setattr("workers.tokens.tokenizing.job.RULES_VERSION", 1)
    return monkeypatch


def format_json_type(texts):
    return format_parquet(pyarrow.array([*map(json.dumps, texts)]).cast(pyarrow.json_()))


@pytest.mark.parametrize("is_new_job", [False, True])
def test_only_misread_parts_of_an_earlier_release_are_redone(tmp_path, create_job, encode, earlier_rules, is_new_job):
    files = {"a.parquet": format_json_type(["a"]), "b.parquet": format_parquet(["b"]), "c.jsonl": format_lines(["c"])}
    job = create_job(files, part_size=100)
    earlier_rules.setattr("workers.tokens.tokenizing.output.Output.finish", lambda *_: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        job.run()
    earlier_rules.undo()
    job = job.resubmit() if is_new_job else job
    job.run()
    assert read_documents(tmp_path / "out") == encode(["a", "b", "c"])
    assert job.reports[0][:2] == (2, 3)
    assert job.resubmit().run()["documents"] == 3


@pytest.mark.parametrize(
    ("name", "column"), [("json.parquet", "text"), ("ids.csv", "input_ids"), ("plain.parquet", "text")]
)
def test_a_misread_dataset_of_an_earlier_release_is_refused(tmp_path, create_job, earlier_rules, name, column):
    files = {"json.parquet": format_json_type(["a"]), "ids.csv": 'input_ids,id\n"[1, 2]",1\n'}
    job = create_job({name: files.get(name, format_parquet(["a"]))}, column=column)
    counts = job.run()
    earlier_rules.undo()
    manifest = json.loads((path := tmp_path / "out/manifest.json").read_text())
    del manifest["details"]["rules_version"]
    path.write_text(json.dumps(manifest))
    if name in files:
        with pytest.raises(ProgramError, match=pattern("tokenize_outdated_dataset", files=str(tmp_path / "in" / name))):
            job.resubmit().run()
    else:
        assert job.resubmit().run() == counts


BAD_LINES = {'{"text": "a"\n': "text_json", '{"body": "a"}\n': "tokenize_no_field", '{"text": ["a"]}\n': "text_field"}


@pytest.mark.parametrize("line", BAD_LINES)
def test_a_bad_record_in_a_later_range_is_named_by_its_line_in_the_file(tmp_path, create_job, line):
    job = create_job({"a.jsonl": LINES + "\n" + line + LINES}, part_size=4096)
    where = pattern("text_line", file=str(tmp_path / "in/a.jsonl"), line=len(TEXTS) + 2)
    with pytest.raises(ProgramError, match=pattern("text_bad_record", why=pattern(BAD_LINES[line], where=where))):
        job.run()


def test_a_json_record_with_undecodable_bytes_can_be_skipped(tmp_path, create_job, encode):
    job = create_job({"a.jsonl": LINES.encode() + b'{"text": "\xe4\xbd"}\n' + LINES.encode()})
    with pytest.raises(ProgramError, match=pattern("text_encoding", where=pattern("text_line", line=len(TEXTS) + 1))):
        job.run()
    job.resubmit(skip_bad_records=True).run()
    assert read_documents(tmp_path / "out") == encode(TEXTS) * 2
    assert json.loads((tmp_path / "out/skipped.jsonl").read_text())["error"] == "text_encoding"


def test_skipped_records_are_listed_with_their_lines(tmp_path, create_job, encode, monkeypatch):
    monkeypatch.setattr(inputs, "HEAD_BYTES", 1000)
    monkeypatch.setattr(inputs, "BUFFER_BYTES", 700)
    files = {
        "a.jsonl": "".join(LINES + line for line in BAD_LINES),
        "b.parquet": format_parquet([None] * 900 + [["a"]]),
    }
    assert create_job(files, part_size=4096, skip_bad_records=True).run(2)["skipped_records"] == 4
    assert read_documents(tmp_path / "out") == encode(TEXTS) * 3
    lines, table = (str(tmp_path / "in" / name) for name in files)
    expected = [
        {"file": lines, "line": count * (len(TEXTS) + 1), "error": code}
        for count, code in enumerate(BAD_LINES.values(), 1)
    ]
    listed = [*map(json.loads, (tmp_path / "out/skipped.jsonl").read_text().splitlines())]
    assert listed == [*expected, {"file": table, "row": 901, "error": "text_field"}]


@pytest.mark.parametrize(
    ("name", "content", "code"),
    [
        ("a.jsonl", format_lines(["a"] * 1000, "content"), "tokenize_only_bad_records"),
        ("a.parquet", format_parquet(["a"], "content"), "tokenize_no_field"),
        (os.fsdecode("文本.txt".encode("gbk")), "a", "tokenize_file_name"),
        ("a.jsonl.zst", WHOLE["a.jsonl.zst"][:-5], "text_unreadable"),
        ("a.txt.gz", gzip.compress(b"a b c\n" * 20_000, mtime=0)[:-5], "text_unreadable"),
        ("a.txt", LINES.encode()[1:] + b"\xff", "text_encoding"),
    ],
    ids=lambda value: value if len(value) < 30 and value.isascii() else "",
)
def test_a_wrong_column_or_a_damaged_file_is_never_skipped(create_job, monkeypatch, name, content, code):
    monkeypatch.setattr(documents, "MAX_WHOLE_CHARACTERS", 1000)
    with pytest.raises(ProgramError, match=pattern(code)):
        create_job({name: content}, skip_bad_records=True).run()
