"""File formats, encodings, error locations and memory use of the record readers."""

import bz2
import csv
import gzip
import io
import json
import lzma
import struct

import pyarrow
import pytest

from tests.support.allocations import allocating_less_than
from tests.support.messages import pattern
from tests.unit.workers.text.conftest import read_records
from workers.common.errors import ProgramError
from workers.text.readers import compression, decoding
from workers.text.readers.files import detect_format

pytestmark = pytest.mark.slow
ROWS = [{"text": '你好，世界; "a", b\n\tc\u2028d 😀', "label": "007"}, {"text": " 这是第二行 ", "label": "NA"}]
LINES = "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in ROWS)


def format_table(delimiter):
    text = io.StringIO()
    csv.writer(text, delimiter=delimiter, lineterminator="\n").writerows([ROWS[0], *map(dict.values, ROWS)])
    return text.getvalue()


def read(folder, name, content):
    (folder / name).write_bytes(content if isinstance(content, bytes) else content.encode())
    return list(read_records([folder / name], ("text", "label")))


FILES = {
    "lines.jsonl": LINES,
    "blank.jsonl": "\n" + LINES.replace("}\n", "}\n \n\ufeff"),
    "notepad.jsonl.txt": LINES.rstrip(),
    "array.JSON": json.dumps(ROWS, indent=2, ensure_ascii=False),
    "comma.csv": format_table(","),
    "semicolon.csv": "sep=;\n" + format_table(";") + ";\n",
    "title.csv": "Reviews,\n\n" + format_table(",").replace("text,label", "Text ,LABEL"),
    "tab.tsv": format_table("\t"),
    "excel.txt": format_table("\t"),
    "bars.txt": format_table("|"),
    "misnamed.csv": LINES,
}


@pytest.mark.parametrize("name", FILES)
def test_encodings_and_line_endings_give_the_same_records(tmp_path, name):
    for encoding in ("utf-8", "utf-8-sig", "utf-16", "utf-16-be", "utf-32", "gb18030"):
        for ending in ("\n", "\r\n", "\r"):
            assert read(tmp_path, name, FILES[name].replace("\n", ending).encode(encoding)) == ROWS, encoding
    assert read(tmp_path, f"{name}.gz", gzip.compress(FILES[name].encode())) == ROWS


def test_chunk_boundaries_change_neither_records_nor_lines(tmp_path, monkeypatch):
    rows = [row | {"other": [True, None, -1.5e-7]} for row in ROWS * 3]
    for size in range(4, 60):
        monkeypatch.setattr(decoding, "CHUNK_BYTES", size)
        records = read(tmp_path, "a.json", json.dumps(rows, indent=1, ensure_ascii=size % 2).replace("\n", "\r\n"))
        assert (records, [record.number for record in records]) == (rows, list(range(2, 56, 9)))


def compress_zstd(text):
    return pyarrow.compress(text.encode(), "zstd", asbytes=True)


@pytest.mark.parametrize("library", ["libzstd", "arrow"])
def test_zstd_frames_are_concatenated_and_damage_is_reported(tmp_path, monkeypatch, library):
    if library == "arrow":
        monkeypatch.setattr(compression, "load_libzstd", lambda: None)
    skippable = struct.pack("<3I", 0x184D2A50, 4, 0)  # as pzstd writes before each frame
    frames = skippable + compress_zstd(LINES) + compress_zstd("") + skippable + compress_zstd(LINES * 3000)
    assert read(tmp_path, "a.jsonl.zst", frames) == ROWS * 3001
    assert read(tmp_path, "a.csv.zstd", compress_zstd(format_table(","))) == ROWS
    for damaged in (frames[:-1], frames + b"not a frame"):
        with pytest.raises(ProgramError, match=pattern("text_unreadable", file="a.jsonl.zst")):
            read(tmp_path, "a.jsonl.zst", damaged)


@pytest.mark.parametrize(("name", "compress"), [("a.jsonl.xz", lzma.compress), ("a.jsonl.bz2", bz2.compress)])
def test_xz_and_bzip2_streams_are_concatenated_and_damage_is_reported(tmp_path, monkeypatch, name, compress):
    first = compress(LINES.encode() * 1000)
    last = compress(LINES.encode())
    for size in (7, len(first), 1 << 17):
        monkeypatch.setattr(compression, "INPUT_BYTES", size)
        assert read(tmp_path, name, first + bytes(16) + compress(b"") + last + bytes(4)) == ROWS * 1001
    for damaged in (last[:-1], b"?" + last[1:], last[:30] + b"?" + last[31:]):
        with pytest.raises(ProgramError, match=pattern("text_unreadable", file=name)):
            read(tmp_path, name, first + damaged)


def test_a_zstd_window_of_2_gib_is_accepted(tmp_path):
    header = b"\x28\xb5\x2f\xfd\x00" + bytes([(31 - 10) << 3])  # as `zstd --long=31` writes to a pipe
    raw_block = (len(LINES.encode()) << 3 | 1).to_bytes(3, "little") + LINES.encode()
    assert read(tmp_path, "a.jsonl.zst", header + raw_block) == ROWS


def test_gb18030_is_detected_after_a_long_ascii_start(tmp_path):
    content = json.dumps({"text": "a" * 200_000, "label": 1}) + "\n" + LINES
    assert read(tmp_path, "a.jsonl", content.encode("gb18030"))[1:] == ROWS


@pytest.mark.parametrize("text", ["Each row has an id, text, label, and date.\n", "| text | label |\n|:--|---|\n"])
def test_prose_with_field_names_is_not_a_header(tmp_path, text):
    (path := tmp_path / "a.txt").write_text(text)
    assert detect_format(path, ("text", "label")) == "text"


def test_unquoted_tsv_keeps_its_quotes(tmp_path):
    texts = ['"Yes"', '"No," she said', '"unclosed', '5" disk']
    records = read(tmp_path, "a.tsv", "text\tlabel\n" + "".join(f"{text}\t1\n" for text in texts))
    assert [record["text"] for record in records] == texts


def test_parquet_structs_keep_only_their_own_fields(tmp_path):
    import pyarrow.parquet

    rows = [ROWS[0] | {"calls": [{"a": 1}]}, ROWS[1] | {"calls": [{"b": "x"}]}, {"text": "no label"}]
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), tmp_path / "a.parquet", row_group_size=2)
    records = read_records([tmp_path / "a.parquet"], ["label"])
    assert [next(records), next(records)] == rows[:2]
    with pytest.raises(ProgramError, match=pattern("text_missing", where=pattern("text_row", row=3), field="label")):
        next(records)


@pytest.mark.parametrize(
    ("name", "content", "code", "line"),
    [
        ("a.jsonl", LINES + '\n{"text": "a"\n' + LINES, "text_json", 4),
        ("a.jsonl", LINES + '{"text": "a', "text_json", 3),
        ("a.jsonl", LINES + '{"text": "a"}', "text_missing", 3),
        ("a.jsonl", LINES + '"a"', "text_not_object", 3),
        ("a.jsonl", LINES.encode() + b'{"text": "\xe4\xbd"}', "text_encoding", 3),
        ("a.json", json.dumps(ROWS)[:-1], "text_json_unclosed", 1),
        ("a.csv", format_table(",") + "a,b,c\n", "text_cells", 5),
        ("a.csv", format_table(",") + '"a,b\nc,d\n', "text_csv", 5),
        ("a.csv", "text,text,label\n", "text_duplicate_column", 1),
        ("a.csv", "review,stars\ntext,label\na,b\n", "text_missing", 2),
        ("a.csv", "text,label\nGröße für Käse,1".encode("cp1252"), "text_encoding", 2),
        ("a.csv", "text,label\nこれは日本語です,1".encode("shift_jis"), "text_encoding", 2),
        ("a.csv", "text,label\n안녕하세요 오늘 날씨가 좋습니다,1".encode("euc_kr"), "text_encoding", 2),
        ("a.csv", "text,label\n這是一個中文的句子，不是簡體,1".encode("big5"), "text_encoding", 2),
        ("a.csv", "text,label\n", "text_empty", None),
        ("a.txt", repr(ROWS[0]), "text_json", 1),
        ("a.json", '{"text": {"0": "a"}, "label": {"0": 1}}', "text_json_columns", 1),
        ("a.jsonl.bz2", bz2.compress(LINES.encode())[:-1], "text_unreadable", None),
        ("a.csv", b"PK\x03\x04", "text_format", None),
        ("a.parquet", b"PAR1 truncated", "text_unreadable", None),
        ("a.jsonl.gz", gzip.compress(LINES.encode(), mtime=0)[:-12], "text_unreadable", None),
    ],
)
def test_errors_name_the_file_and_line(tmp_path, name, content, code, line):
    arguments = {"where": pattern("text_line", file=name, line=line)} if line else {"file": name}
    with pytest.raises(ProgramError, match=pattern(code, **arguments)):
        read(tmp_path, name, content)


def test_a_json_array_on_one_line_is_streamed(tmp_path):
    (path := tmp_path / "a.json").write_text(json.dumps([{"text": "a" * 5000}] * 2000))
    with allocating_less_than(path.stat().st_size / 10):
        assert sum(1 for _ in read_records([path])) == 2000
