"""`muster tokenize` on corpora as they are downloaded: with archives, duplicates, nested fields and huge records."""

import bz2
import csv
import gzip
import io
import json
import lzma
import tarfile
import zipfile

import numpy as np
import pyarrow.parquet
import pytest
from tokenizers import Tokenizer, models, pre_tokenizers

from tests.support.allocations import allocating_less_than
from tests.support.messages import pattern
from tests.unit.workers.tokens.tokenizing.conftest import TEXTS, format_lines
from tests.unit.workers.tokens.tokenizing.local import read_documents, read_tree
from workers.common.errors import ProgramError
from workers.text.readers import decoding
from workers.tokens.tokenizing import documents, inputs
from workers.tokens.tokenizing.formats import is_data_name

pytestmark = pytest.mark.slow
LINES = format_lines(["first", "second"])
LIMIT = 300


def format_tar(kind=tarfile.GNU_FORMAT):
    file = io.BytesIO()
    content = LINES.encode() * 3000
    member = tarfile.TarInfo("a.jsonl")
    member.size = len(content)
    with tarfile.open(fileobj=file, mode="w", format=kind) as archive:
        archive.addfile(member, io.BytesIO(content))
    return file.getvalue()


def format_zip():
    file = io.BytesIO()
    with zipfile.ZipFile(file, "w") as archive:
        archive.writestr("a.jsonl", LINES)
    return file.getvalue()


def format_parquet(rows):
    file = io.BytesIO()
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), file)
    return file.getvalue()


def format_records(rows):
    return "".join(json.dumps(row) + "\n" for row in rows)


def read_skipped(folder):
    rows = map(json.loads, (folder / "skipped.jsonl").read_text().splitlines())
    return [(row.get("line") or row["row"], row["error"]) for row in rows]


WET = b"WARC/1.0\r\nWARC-Type: conversion\r\nContent-Length: 4\r\n\r\ntext\r\n\r\n"
RANDOM = np.random.default_rng(0)
NOT_TEXT = {
    "tar.gz": (gzip.compress(format_tar()), "text_archive"),
    "tar.jsonl.xz": (lzma.compress(format_tar(tarfile.PAX_FORMAT), preset=0), "text_archive"),
    "tar.txt": (format_tar(tarfile.USTAR_FORMAT), "text_archive"),
    "wet.txt.bz2": (bz2.compress(WET), "text_archive"),
    "wet.zst": (pyarrow.compress(WET, "zstd", asbytes=True), "text_archive"),
    "zip.gz": (gzip.compress(format_zip()), "text_format"),
    "twice.gz": (gzip.compress(gzip.compress(LINES.encode())), "text_compressed_again"),
    "zeros.txt": (bytes(100), "text_binary"),
    "random.txt": (RANDOM.bytes(5000), "text_binary"),
    "uint16.txt": ((RANDOM.zipf(1.1, 5000) % 50257).astype("<u2").tobytes(), "text_binary"),
    "int32.gz": (gzip.compress(RANDOM.integers(0, 50257, 5000).astype("<i4").tobytes()), "text_binary"),
}


@pytest.mark.parametrize("name", NOT_TEXT)
def test_an_archive_or_binary_file_is_refused_under_any_name(tmp_path, create_job, name):
    content, code = NOT_TEXT[name]
    with pytest.raises(ProgramError, match=pattern(code, file=str(tmp_path / "in" / name))):
        create_job({"a.jsonl": LINES, name: content}, skip_bad_records=True).run()


def test_a_large_archive_is_refused_before_the_work_starts(tmp_path, create_job):
    with pytest.raises(ProgramError, match=pattern("text_archive")):
        create_job({"a.jsonl": LINES, "b.gz": gzip.compress(format_tar(), 0)}, part_size=1024).run()
    assert not (tmp_path / "out").exists()


def test_text_with_control_characters_or_a_signatures_words_is_read(tmp_path, create_job, encode):
    texts = ["WARC/1.0 is a format.\n", "a page\0" + "and a longer page\0" * 9, "\x1b[1mok\x1b[0m\n" * 9, "BZh91 is"]
    files = {f"{index}.txt": text for index, text in enumerate(texts)}
    create_job(files | {"utf16.txt": "文本 text\n".encode("utf-16-le") * 9}).run()
    assert read_documents(tmp_path / "out") == encode([*texts, "文本 text\n" * 9])


def test_a_folders_archives_and_descriptions_are_left_out_and_all_named(tmp_path, create_job, encode, capsys):
    archives = {"corpus.tar.gz": gzip.compress(format_tar()), "crawl.warc.wet.gz": gzip.compress(WET), "a.zip": "PK"}
    others = {f"README_{index}.md": "about" for index in range(25)}
    create_job({"a.jsonl": LINES} | archives | others).run()
    assert read_documents(tmp_path / "out") == encode(["first", "second"])
    log = capsys.readouterr().out
    assert all(str(tmp_path / "in" / name) in log for name in archives | others)
    (tmp_path / "in/a.jsonl").unlink()
    with pytest.raises(ProgramError, match=pattern("tokenize_only_archives")):
        create_job({}, "other").run()


def test_names_tell_descriptions_from_documents():
    descriptions = "README_zh.md readme.zh-CN.md README(1).txt 00README.txt README.md.gz LICENSE-MIT.txt license_en.md"
    others = "CHANGELOG.md md5sum.txt train.bin.gz a.TAR.ZST dump.xml.bz2"
    data = "readme.jsonl notice_0001.txt NOTICE_0001.txt citation.txt shard-0001.gz en.txt.xz a.JSONL.BZ2 breadme.txt"
    assert list(filter(is_data_name, f"{descriptions} {others} {data}".split())) == data.split()


def test_a_compressed_version_beside_its_file_is_left_out_and_named(tmp_path, create_job, encode, capsys):
    files = {"a.jsonl": LINES, "a.jsonl.gz": gzip.compress(LINES.encode()), "a.jsonl.xz": lzma.compress(LINES.encode())}
    files |= {"b.txt": "one", "b.txt.gz": gzip.compress(b"two"), "c.txt": "c " * 900}
    job = create_job(files, part_size=1024)
    job.run_until(1)
    log = capsys.readouterr().out
    assert all(f"{tmp_path}/in/a.jsonl.{suffix} = {tmp_path}/in/a.jsonl" in log for suffix in ("gz", "xz"))
    job.run()
    assert read_documents(tmp_path / "out") == encode(["first", "second", "one", "two", "c " * 900])


def test_links_copies_and_excerpts_are_named_before_the_work_and_still_read(tmp_path, create_job, capsys):
    long = "".join(f"{index:07} " for index in range(30_000)).encode()
    files = {"a.txt": long, "copy.txt": long, "raw/a.txt.gz": gzip.compress(long)}
    files |= {"end.txt": long[:-1] + b"!", "middle.txt": long.replace(b"0015000", b"changed")}
    files |= {"excerpt.txt": long[1:70_000], "excerpt.txt.gz": gzip.compress(long[1:], 0)}
    job = create_job(files)
    (tmp_path / "in/latest.txt").symlink_to("a.txt")
    with pytest.raises(ZeroDivisionError):
        job.run(enter=lambda *_: 1 / 0)
    log = capsys.readouterr().out.replace(f"{tmp_path}/in/", "")
    pairs = "copy.txt = a.txt, excerpt.txt.gz = excerpt.txt, latest.txt = a.txt, raw/a.txt.gz = a.txt"
    assert f"4 ({pairs})" in log
    assert "input files: 8" in log


HUGE = 'a "quote", {brace] and \\ \\\\" ' * 200


def format_table(texts):
    file = io.StringIO()
    csv.writer(file, lineterminator="\n").writerows([["text", "id"], *([text, 1] for text in texts)])
    return file.getvalue()


AROUND = [{"text": "a"}, {"text": HUGE, "more": [{"text": "inner"}]}, {"text": "b"}]
OVERSIZED = {
    "lines.jsonl": (format_records(AROUND), "file", 2),
    "unterminated.jsonl": ('{"text": "a"}\n' + json.dumps(AROUND[1])[:-40] + '\n{"text": "b"}', "file", 2),
    "last.jsonl": (format_lines("ab") + json.dumps(AROUND[1])[:-40], "file", 3),
    "joined.json": ("".join(map(json.dumps, AROUND)), "file", 1),
    "array.json": (json.dumps(AROUND), "file", 1),
    "indented.json": (json.dumps(AROUND, indent=1), "file", 5),
    "objects.json": ("\n".join(json.dumps(row, indent=1) for row in AROUND), "file", 4),
    "line.csv": (format_table(["a", HUGE, "b"]), "file", 3),
    "lines.csv": (format_table(["a", HUGE.replace("and", "\n"), "b"]), "file", 3),
    "unquoted.tsv": (f'text\tid\na\t1\n5" {HUGE}\t1\nb\t1\n', "file", 3),
    "line.txt": (f"a\n{HUGE}\nb\n", "line", 2),
    "paragraph.txt": (f"a\n\nstart\n{HUGE}\nend\n\nb\n", "paragraph", 3),
    "paragraphs.txt": ("a\n\n" + HUGE.replace("and", "\n") + "\n\nb", "paragraph", 3),
}


@pytest.fixture
def small_limit(monkeypatch):
    monkeypatch.setattr(decoding, "MAX_RECORD_CHARACTERS", LIMIT)
    monkeypatch.setattr(decoding, "CHUNK_BYTES", 37)


@pytest.mark.parametrize("name", OVERSIZED)
def test_an_oversized_record_is_refused_or_skipped_by_its_line(tmp_path, create_job, encode, small_limit, name):
    content, split, line = OVERSIZED[name]
    why = pattern("text_record_size", where=pattern("text_line", line=line), limit=LIMIT)
    with pytest.raises(ProgramError, match=pattern("text_bad_record", why=why)):
        create_job({name: content}, "refused", split_text=split).run()
    assert create_job({}, split_text=split, skip_bad_records=True).run()["skipped_records"] == 1
    assert read_documents(tmp_path / "out") == encode("ab")
    assert read_skipped(tmp_path / "out") == [(line, "text_record_size")]


@pytest.mark.parametrize(
    ("name", "content", "skipped"),
    [
        ("a.jsonl", LINES * 30 + f"{{{HUGE}\n" + format_lines([HUGE]) + "bad\n", [61, 62, 63]),
        ("a.csv", format_table(["a\nb", HUGE.replace("and", "\n")]) + "short\n", [4, 205]),
    ],
    ids=["jsonl", "csv"],
)
def test_lines_are_counted_across_oversized_records(tmp_path, create_job, small_limit, name, content, skipped):
    create_job({name: content}, skip_bad_records=True, part_size=1024).run(2)
    assert [line for line, _ in read_skipped(tmp_path / "out")] == skipped


@pytest.mark.parametrize(
    ("name", "content", "code"),
    [
        ("a.csv", 'text,id\n"unclosed,1\n' + "row,1\n" * 200, "text_csv_unclosed"),
        ("a.csv", 'text,id\n"unclosed,1\n' + "row,1\n" * 200 + '"two\nlines",1\n', "text_csv_unclosed"),
        ("a.csv", HUGE, "text_record_size"),
        ("a.json", json.dumps(AROUND)[:-60], "text_record_size"),
    ],
    ids=["unclosed", "reopened", "header", "truncated"],
)
def test_an_oversized_record_without_an_end_is_never_skipped(create_job, small_limit, name, content, code):
    with pytest.raises(ProgramError, match=pattern(code)):
        create_job({name: content}, skip_bad_records=True).run()


@pytest.mark.parametrize("name", ["a.jsonl", "a.csv", "a.txt"])
def test_skipping_takes_bounded_memory_and_shows_progress(create_job, monkeypatch, name):
    monkeypatch.setattr(decoding, "MAX_RECORD_CHARACTERS", 1 << 16)
    monkeypatch.setattr(inputs, "HEAD_BYTES", 1 << 16)
    monkeypatch.setattr(inputs, "BUFFER_BYTES", 1 << 16)
    huge = "word " * 2_000_000
    start = {"a.jsonl": '{"text": "a"}\n{"text": "', "a.csv": 'text\na\n"', "a.txt": "a\n"}[name]
    end = {"a.jsonl": '"}', "a.csv": '"', "a.txt": ""}[name]
    job = create_job({name: start + huge + end}, split_text="line", skip_bad_records=True, part_size=1 << 30)
    entered = set()
    with allocating_less_than(len(huge) / 2):
        assert job.run(enter=lambda *activity: entered.add(activity))["skipped_records"] == 1
    assert len(entered) > 100


@pytest.mark.parametrize("format_rows", [format_records, format_parquet])
def test_nested_fields_are_read_and_suggested(tmp_path, create_job, encode, format_rows):
    rows = [{"Meta": {"a.b": {"text": text}, "id": 1}, "x.y": "flat", "x": {"y": "nested"}} for text in ("a", None)]
    rows += [rows[0] | {"Meta": None}, rows[0] | {"Meta": {"a.b": None}}]
    name = "a.jsonl" if format_rows is format_records else "a.parquet"
    assert create_job({name: format_rows(rows)}, column="meta.a.b.text").run()["empty_documents"] == 3
    assert read_documents(tmp_path / "out") == encode("a")
    create_job({}, "flat", column="x.y").run()
    assert read_documents(tmp_path / "flat") == encode(["flat"] * 4)
    for column, code in (("text", "tokenize_no_field"), ("meta.id.text", "tokenize_no_field"), ("Meta", "text_field")):
        with pytest.raises(ProgramError, match=pattern(code)) as refusal:
            create_job({}, f"out-{column}", column=column).run()
        assert "'Meta.a.b.text'" in str(refusal.value)


def test_binary_parquet_strings_are_decoded(tmp_path, create_job, encode):
    values = ["文本".encode(), b"\xff\xd8 image", None, bytes(20), b"b"]
    create_job({"a.parquet": format_parquet([{"text": value} for value in values])}, skip_bad_records=True).run()
    assert read_documents(tmp_path / "out") == encode(["文本", "b"])
    assert read_skipped(tmp_path / "out") == [(2, "text_encoding"), (4, "text_field")]


PROSE = [
    '{"text": "an example"}\nThat was a record.\n',
    '{"name": 1} is an object, and this is prose.',
    '{"Braces" begin this sentence.\n',
    '{\n  "text": "indented"\n}\n\n' + "A line of prose.\n" * 9000,
]


@pytest.mark.parametrize("text", PROSE, ids=range(len(PROSE)))
def test_prose_that_starts_like_json_is_text(tmp_path, create_job, encode, text):
    create_job({"a.txt": text}, skip_bad_records=True, part_size=1 << 16).run()
    assert read_documents(tmp_path / "out") == encode([text])


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("a.txt", '{"text": "first\n' + LINES + "{'text': 'printed'}\n"),
        ("a.txt", json.dumps([{"text": "first", "pad": "x" * 70_000}, None, {"text": "second"}])),
        ("a.jsonl.txt", LINES + "bad\n" * 9),
        ("a.gz", gzip.compress((LINES + "bad\n").encode())),
    ],
    ids=["damaged", "array", "notepad", "unnamed"],
)
def test_records_under_another_name_stay_records(tmp_path, create_job, encode, name, content):
    create_job({name: content}, skip_bad_records=True).run()
    assert read_documents(tmp_path / "out") == encode(["first", "second"])


def test_prose_after_records_in_a_text_file_is_never_skipped(create_job):
    with pytest.raises(ProgramError, match=pattern("tokenize_mixed_text", where=pattern("text_line", line=201))):
        create_job({"a.txt": LINES * 100 + "And now some prose.\n"}, skip_bad_records=True, part_size=1024).run()


def write_unigram_tokenizer(folder):
    """Write a tokenizer like T5's, whose special tokens are also the model's most likely pieces."""
    special = ["<pad>", "</s>", "<unk>"]
    pieces = [*((token, 0.0) for token in special), *((piece, -2.0) for piece in ["▁", "▁a", *"a</s>pd"])]
    tokenizer = Tokenizer(models.Unigram(pieces, 2))
    tokenizer.pre_tokenizer = pre_tokenizers.Metaspace()
    tokenizer.add_special_tokens(special)
    folder.mkdir()
    tokenizer.save(str(folder / "tokenizer.json"))
    (folder / "tokenizer_config.json").write_text('{"eos_token": "</s>"}')
    return tokenizer


def test_a_unigram_models_special_tokens_are_text_unless_parsed(tmp_path, create_job, monkeypatch):
    monkeypatch.setattr(documents, "MAX_WHOLE_CHARACTERS", 10)
    library = write_unigram_tokenizer(tmp_path / "t5")
    options = {"tokenizer": str(tmp_path / "t5")}
    create_job({"a.jsonl": format_lines(["a</s>", "a<pad>a</s>a", "a ?? sad"])}, **options).run()
    pieces = [["▁a", *"</s>"], ["▁a", *"<pad>a</s>a"], ["▁a", "▁", "<unk>", "▁", *"sad"]]
    assert read_documents(tmp_path / "out") == [[*map(library.token_to_id, each), 1] for each in pieces]
    create_job({}, "parsed", parse_special_tokens=True, **options).run()
    assert read_documents(tmp_path / "parsed")[0] == [library.token_to_id("▁a"), 1]


def test_hiding_special_pieces_keeps_the_librarys_choice_between_equally_likely_tokens(tmp_path, create_job):
    """The library and Python parse some scores to adjacent floats, whose sums then round differently."""
    letters = "abcdefghijklmnopqrstuvwxyz"
    scores = np.random.default_rng(0).uniform(-14, -7, 2 * len(letters)).tolist()
    pieces = [("</s>", 0.0), *zip([*letters, *(letter * 3 for letter in letters)], scores, strict=True)]
    (tmp_path / "t5").mkdir()
    Tokenizer(models.Unigram(pieces)).save(path := str(tmp_path / "t5/tokenizer.json"))
    (tmp_path / "t5/tokenizer_config.json").write_text('{"eos_token": "</s>"}')
    texts = [letter * count for letter in letters for count in (13, 16, 40)]
    create_job({"a.jsonl": format_lines(texts)}, tokenizer=str(tmp_path / "t5")).run()
    assert read_documents(tmp_path / "out") == [
        [*each.ids, 0] for each in Tokenizer.from_file(path).encode_batch(texts)
    ]


def remove_versions(paths):
    """Give plans and receipts the form of release 0.4.0."""
    for path in paths:
        content = json.loads(path.read_bytes())
        path.write_text(json.dumps({name: content[name] for name in content.keys() - {"rules_version", "redundant"}}))


@pytest.mark.parametrize(("is_unigram", "kept"), [(False, 1), (True, 0)])
def test_parts_of_the_last_release_are_kept_unless_they_may_be_wrong(tmp_path, create_job, is_unigram, kept):
    write_unigram_tokenizer(tmp_path / "t5")
    options = {"part_size": 1024, "skip_bad_records": True} | (
        {"tokenizer": str(tmp_path / "t5")} if is_unigram else {}
    )
    files = {"a.jsonl": LINES * 20, "b.jsonl": LINES * 20 + "bad\n", "c.gz": gzip.compress(b"c " * 400, 0)}
    create_job(files | {"d.txt": "d " * 300}, "plain", **options).run()
    job = create_job({}, **options)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("workers.tokens.tokenizing.output.Output.finish", lambda *_: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            job.run()
    (tmp_path / "out/part-00003.json").unlink()
    remove_versions([*tmp_path.glob("out/part-*.json"), tmp_path / "storage/out/plan"])
    job.run()
    assert job.reports[0][:2] == (kept, 4)
    assert read_tree(tmp_path / "out") == read_tree(tmp_path / "plain")


def test_a_job_of_the_last_release_that_selected_other_files_is_refused(tmp_path, create_job, encode):
    job = create_job({"README_zh.md": "about", "a.jsonl": format_lines(TEXTS)}, part_size=4096)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(inputs, "is_data_name", lambda name: True)
        job.run_until(1)
    remove_versions([*tmp_path.glob("out/part-*.json"), tmp_path / "storage/out/plan"])
    with pytest.raises(ProgramError, match=pattern("tokenize_rules_changed", files=str(tmp_path / "in/README_zh.md"))):
        job.run()
    job.resubmit().run()
    assert read_documents(tmp_path / "out") == encode(TEXTS)
