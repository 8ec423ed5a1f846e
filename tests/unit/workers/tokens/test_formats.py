"""Megatron's format and .npy: the tokens that are read, the selection of files, and the errors of invalid files."""

import gzip
import io
import json
import os
import pickle
import shutil
import struct
from pathlib import Path

import numpy as np
import pytest

from tests.support.allocations import allocating_less_than
from tests.support.datasets.token_sources import read_catalog
from tests.unit.workers.tokens.corpora import (
    END,
    join,
    load,
    make_documents,
    read_tokens,
    refused,
    write_output,
    write_pair,
)
from workers.common.messages.reason import kind_of, parts_of
from workers.common.storage.folder import FolderStorage
from workers.program import Context
from workers.rank_hooks import RankHooks
from workers.tokens import pinning
from workers.tokens.catalog import count_samples
from workers.tokens.dataset import load_dataset
from workers.tokens.locations import open_location
from workers.tokens.megatron import HEADER, MAGIC, MegatronWriter
from workers.tokens.pinning import JobFiles

FIXTURES = Path(__file__).with_name("megatron")
MEGATRON = json.loads((FIXTURES / "documents.json").read_text())
"""What megatron-core reads from the files that it has written, by type."""


@pytest.mark.parametrize("dtype", MEGATRON)
def test_tokens_and_documents_equal_those_of_megatron_core(dtype):
    documents = MEGATRON[dtype]
    data = load(FIXTURES / dtype)
    assert read_tokens(data.train) == join(documents)
    assert data.catalog.documents == len(documents)
    numbers = join([number] * len(document) for number, document in enumerate(documents))
    for index in range(len(data.train)):
        named = parts_of(data.train.name_sample(index))["values"]
        assert named["file"] == f"{FIXTURES / dtype}.bin"
        assert [named["first"], named.get("last", named["first"])] == numbers[index : index + 2]


def test_files_of_mixed_types_are_concatenated_in_sorted_order():
    data = load([FIXTURES / dtype for dtype in MEGATRON], length=5)
    tokens = join(join(MEGATRON[dtype]) for dtype in sorted(MEGATRON))
    assert len(data.train) == count_samples(len(tokens), 5) == 22
    assert read_tokens(data.train) == tokens[:111]
    assert {(column.dtype.name, column.shape) for column in data.train[3]} == {("int32", (5,))}
    assert all(name in data.train.name_sample(2) for name in ("float32.bin, document", "float64.bin, document"))
    with pytest.raises(IndexError):
        data.train[22]


def test_the_writer_gives_the_bytes_of_megatron_core(tmp_path, monkeypatch):
    monkeypatch.setattr("workers.tokens.megatron.WRITE_ENTRIES", 2)
    with MegatronWriter("uint16") as writer:
        writer.add_documents([5, 65535, END], [3, 0])
        writer.add_tokens([7, 8])
        writer.add_tokens(np.array([9, END], np.uint16))
        writer.end_document()
        with pytest.raises(ValueError, match="does not fit"):
            writer.add_tokens([65536])
        part = writer.publish(open_location(tmp_path / "plain", {}))
    assert (part.name, part.tokens, part.documents) == ("plain", 7, 3)
    for name in ("plain.bin", "plain.idx"):
        assert (tmp_path / name).read_bytes() == (FIXTURES / name).read_bytes()


@pytest.mark.parametrize("dtype", ["u1", "<u2", ">u2", "<i4", ">i4", "<u4", "<i8", "<u8", ">f4", "<f8"])
@pytest.mark.parametrize(("shape", "name"), [((24,), "positions 5 to 10"), ((6, 4), "rows 1 to 2")])
def test_arrays_are_read_in_any_type_and_byte_order(tmp_path, dtype, shape, name):
    with (tmp_path / "a.npy").open("wb") as file:
        np.lib.format.write_array(file, np.arange(200, 224).astype(dtype).reshape(shape), (len(shape) * 2 - 1, 0))
    train = load(tmp_path, length=5).train
    assert read_tokens(train) == list(range(200, 221))
    assert train.name_sample(1) == f"{tmp_path}/a.npy, {name}"


def encode_array(array):
    np.save(buffer := io.BytesIO(), array)
    return buffer.getvalue()


def draw_tokens(vocab_size):
    """Return tokens whose frequencies follow Zipf's law, as those of text do."""
    return (vocab_size ** np.random.default_rng(0).random(2000)).astype(int)


@pytest.mark.parametrize(("dtype", "vocab_size"), [("uint16", 50_280), ("uint32", 50_280), ("uint32", 262_144)])
def test_the_type_of_raw_tokens_is_inferred(tmp_path, dtype, vocab_size):
    tokens = draw_tokens(vocab_size)
    tokens[:1001].astype(dtype).tofile(tmp_path / "a.npy")
    tokens[1001:].astype(dtype).tofile(tmp_path / "b.npy")
    data = load(tmp_path)
    assert read_tokens(data.train) == tokens.tolist()
    [note] = data.catalog.notes
    assert (kind_of(note), parts_of(note)["values"]["dtype"]) == ("tokens_raw_inferred", dtype)
    tokens.astype("uint32" if dtype == "uint16" else "uint16").tofile(tmp_path / "c.npy")
    with refused("tokens_raw_mixed", tmp_path / "c.npy"):
        read_catalog(tmp_path, {})


RAW = draw_tokens(50_280)
NOT_RAW = {
    **{dtype: RAW.astype(dtype).tobytes() for dtype in ("int64", ">u4", "float32", "float64")},
    "odd size": RAW.astype("uint16").tobytes()[:-1],
    "half a token": RAW.astype("uint32").tobytes()[:-2],
    "masked labels": np.where(RAW % 9, RAW, -100).astype("int32").tobytes(),
    "tiny vocabulary": (RAW % 4).astype("uint16").tobytes(),
    "zeros": bytes(4096),
    "text": "一行\ta line\n".encode() * 256,
    "gzip": gzip.compress(RAW.astype("uint16").tobytes(), mtime=0).ljust(4096, b"a"),
    "pickle": pickle.dumps(RAW.astype("uint16")).ljust(8192, b"a"),
}
INDEX = (FIXTURES / "int32.idx").read_bytes()
DATA = (FIXTURES / "int32.bin").read_bytes()
ARRAY = encode_array(np.arange(9))
INVALID = {
    "short data": ("a.bin", DATA[:-4], "tokens_size"),
    "long data": ("a.bin", DATA + DATA, "tokens_size"),
    "short index": ("a.idx", INDEX[:-8], "tokens_size"),
    "empty index": ("a.idx", b"", "tokens_size"),
    "multimodal": ("a.idx", (FIXTURES / "multimodal.idx").read_bytes(), "tokens_index_multimodal"),
    "legacy": ("a.idx", b"TNTIDX\0\0" + bytes(60), "tokens_index_legacy"),
    "fairseq": ("a.idx", struct.pack("<9sQBQiq", MAGIC, 1, 4, 1, 14, 0), "tokens_index_legacy"),
    "LFS pointer": ("a.idx", b"version https://git-lfs.github.com/spec/v1\n", "tokens_index_unknown"),
    "unknown type": ("a.idx", INDEX[:17] + b"\x09" + INDEX[18:], "tokens_index_version"),
    "wrong boundary": ("a.idx", INDEX[:-16] + struct.pack("<qq", 99, 7), "tokens_index_damaged"),
    "lone data": ("b.bin", DATA, "tokens_bin_alone"),
    "lone index": ("b.idx", INDEX, "tokens_unpaired"),
    "empty array file": ("b.npy", b"", "tokens_npy_empty"),
    "few raw tokens": ("b.npy", DATA, "tokens_npy_raw"),
    **{f"raw, {name}": ("b.npy", content, "tokens_npy_raw") for name, content in NOT_RAW.items()},
    "short array": ("b.npy", ARRAY[:-1], "tokens_size"),
    "short header": ("b.npy", ARRAY[:40], "tokens_size"),
    "appended arrays": ("b.npy", ARRAY * 2, "tokens_size"),
    "damaged header": ("b.npy", ARRAY.replace(b"shape", b"shap'"), "tokens_npy_header"),
    "Fortran order": ("b.npy", encode_array(np.ones((2, 3), int).T), "tokens_npy_fortran"),
    "objects": ("b.npy", encode_array(np.array([[1], [2, 3]], object)), "tokens_npy_type"),
    "float16": ("b.npy", encode_array(np.ones(4, np.float16)), "tokens_npy_type"),
    "three axes": ("b.npy", encode_array(np.ones((2, 2, 2), int)), "tokens_npy_type"),
}


@pytest.mark.parametrize("case", INVALID)
def test_an_invalid_file_is_refused_by_name(tmp_path, case):
    name, content, code = INVALID[case]
    for each, data in {"a.bin": DATA, "a.idx": INDEX, name: content}.items():
        (tmp_path / each).write_bytes(data)
    with refused(code, tmp_path / name):
        read_catalog(tmp_path, {})


@pytest.mark.parametrize(
    ("value", "dtype", "vocab_size", "code"),
    [
        (1000, "uint16", 1000, "tokens_beyond_vocabulary"),
        (2**32 + 5, "int64", None, "tokens_beyond_vocabulary"),
        (2**31, "float32", None, "tokens_beyond_vocabulary"),
        (-100, "int16", None, "tokens_negative"),
        (1.5, "float32", None, "tokens_not_integral"),
        (float("inf"), "float64", None, "tokens_not_integral"),
    ],
)
def test_an_invalid_token_is_named_with_its_document(tmp_path, value, dtype, vocab_size, code):
    write_pair(tmp_path / "a", [[999, 4, END]] * 300 + [[], [value, END]], dtype)
    train = load(tmp_path, length=2, vocab_size=vocab_size).train
    assert train[0][0].tolist() == [999, 4]
    with refused(code, value, f"{tmp_path}/a.bin, document 301 "):
        train[449]


def test_files_above_4_gib_are_read_and_searched_in_constant_memory(tmp_path):
    """The file is sparse, and has 100,000 documents of 30,000 tokens."""
    count = 100_000
    starts = np.arange(count + 1, dtype="<i8")
    index = [HEADER.pack(MAGIC, 1, 8, count, count + 1), np.full(count, 30_000, "<i4"), starts[:-1] * 60_000, starts]
    (tmp_path / "a.idx").write_bytes(b"".join(index))
    with (tmp_path / "a.bin").open("wb") as file:
        file.truncate(count * 60_000)
        for sample in (110_000_000, 290_000_000):
            file.seek(sample * 20)
            file.write(np.arange(sample // 10**7, sample // 10**7 + 11, dtype="<u2"))
    with allocating_less_than(600_000):  # the index has 2 MB
        train = load(tmp_path, length=10).train
        assert [train[sample][2][-1] for sample in (110_000_000, 290_000_000)] == [21, 39]
        assert train.name_sample(290_000_000).endswith("document 96666")


@pytest.fixture
def tree(tmp_path):
    """A folder whose file number n holds the token n twice, among files that are no token files."""
    for number, name in enumerate(["a.v1", "b [1]", "sub/c", "sub/deep/维基 百科%20#?"]):
        write_pair(tmp_path / name, [[number, number]])
    write_pair(tmp_path / "empty", [])
    np.save(tmp_path / "z.npy", [4, 4])
    (tmp_path / "a.v1/cache/GPTDataset_indices").mkdir(parents=True)
    for name in ("a.v1/cache/GPTDataset_indices/0f-GPTDataset-train-sample_index", "a_indexmap_9ns_8sl_1s_doc_idx"):
        np.save(tmp_path / name, [9, 9])
    for name in ("README.md", "._a.bin", "manifest.json", "y.bin.gz"):
        (tmp_path / name).write_text("{}")
    (tmp_path / "sub/loop").symlink_to(tmp_path / "sub")
    return tmp_path


@pytest.mark.parametrize(
    ("names", "numbers"),
    [
        ([""], [0, 1, 2, 3, 4]),
        (["sub/"], [2, 3]),
        (["z.npy", "a.v1"], [0, 4]),
        (["b [1].idx"], [1]),
        (["a.v1.bin", "a.v1.idx"], [0]),
        (["*.bin"], [0, 1]),
        (["**/*.idx"], [0, 1, 2, 3]),
        (["s?b/de*"], [3]),
    ],
)
@pytest.mark.parametrize("max_probed", [0, 8])
def test_folders_prefixes_files_and_globs_select_files(tree, monkeypatch, names, numbers, max_probed):
    monkeypatch.setattr("workers.tokens.listing.MAX_PROBED", max_probed)
    data = load([f"{tree}/{name}" for name in names])
    assert read_tokens(data.train) == sorted(numbers * 2)
    assert data.catalog.ignored == ((f"{tree}/y.bin.gz",) if names == [""] else ())
    assert [kind_of(note) for note in data.notes] == ["tokens_ignored"] * len(data.catalog.ignored)


def test_a_name_that_is_not_utf_8_is_read_and_escaped(tmp_path):
    np.save(tmp_path / os.fsdecode("语料.npy".encode("gbk")), [3, 4])
    train = load(tmp_path, JobFiles({}, storage=FolderStorage(tmp_path / ".storage"), job="job")).train
    assert read_tokens(train) == [3, 4]
    assert train.name_sample(0) == rf"{tmp_path}/\xd3\xef\xc1\xcf.npy, positions 0 to 1"


@pytest.mark.parametrize(("limit", "digest"), [(0, "6fed83b5f9340ac1"), (pinning.MAX_HASHED_BYTES, "ab87356ecdf2a72b")])
def test_the_fingerprint_that_checkpoints_store_stays_the_same(tmp_path, monkeypatch, limit, digest):
    monkeypatch.setattr(pinning, "MAX_HASHED_BYTES", limit)
    write_pair(tmp_path / "a", [[*range(3, 300 + number), END] for number in range(200)])
    assert load(tmp_path, length=8, mask_documents=True, validation=3).train.fingerprint()[:16] == digest


def test_a_wrong_selection_is_refused(tree):
    for names, code in [(["nothing"], "not_found"), (["y.*"], "other_files"), (["sub", "sub/c"], "repeated")]:
        with refused(f"tokens_{code}", tree):
            load([tree / name for name in names])
    (tree / "gone.npy").symlink_to("nowhere")
    with refused("tokens_file_missing", "gone.npy"):
        load(tree)
    for name in ("relative", "oss://bucket/data", "s3://Bucket", "s3://bucket/../x"):
        with refused("tokens_location", name):
            load(name)


def test_a_program_names_its_assets_and_gets_the_notes(tree):
    access = JobFiles({}, str(tree / "sub"), {"extra": str(tree)})
    hooks = RankHooks(load_tokens=lambda files, **options: load_dataset(access, files, **options))
    context = Context(0, {}, tree / "sub", hooks)
    data = context.token_dataset(["extra/[yz].*", "c"], length=1, mask_documents=False)
    assert read_tokens(data.train) == [2, 2, 4, 4]
    assert data.train.name_sample(0) == "c.bin, document 0"
    assert hooks.notes == [*data.notes] != []


def test_the_manifest_lists_exactly_the_parts_of_a_finished_output(tmp_path):
    folder = tmp_path / "out"
    write_output(folder, [make_documents(5), [[1000, END]]])
    (folder / "skipped.jsonl").touch()
    data = load(folder, mask_documents=True)
    assert (data.end_token, data.notes, data.catalog.documents) == (END, (), 6)
    with refused("tokens_beyond_vocabulary", "part-00001.bin"):
        data.train[-1]
    with refused("tokens_end_differs"):
        load(folder / "part-00000", mask_documents=True, end_token=3)
    write_output(tmp_path / "other", [make_documents(5)], tokenizer_digest="other")
    with refused("tokens_two_tokenizers", "other", "out"):
        load(tmp_path)
    part = write_pair(folder / "part-00002", [[1, END]])
    with refused("tokens_part_unlisted", part.name):
        load(folder)
    for file in folder.glob("part-0000[12].*"):
        file.unlink()
    with refused("tokens_part_missing", "part-00001.bin"):
        load(folder)
    manifest = (folder / "manifest.json").read_text()
    newer = manifest.replace('"version": 1', '"version": 2')
    for text, code in [(manifest[:-9], "damaged"), (manifest[:9], "damaged"), ("", "damaged"), (newer, "version")]:
        (folder / "manifest.json").write_text(text)
        with refused(f"tokens_manifest_{code}"):
            load(folder)


@pytest.mark.parametrize(
    ("sign", "files"), [("unfinished.json", ""), ("unfinished.json", "*.bin"), ("tokenizer/tokenizer.json", "")]
)
def test_an_unfinished_output_is_refused(tmp_path, sign, files):
    write_pair(tmp_path / "part-00000", make_documents(5))
    shutil.copy(tmp_path / "part-00000.bin", tmp_path / "part-00001.bin")
    open_location(tmp_path / sign, {}).write(b"{}")
    with refused("tokens_unfinished", tmp_path):
        load(tmp_path / files)


def test_positions_restart_after_the_end_token(tmp_path):
    write_pair(tmp_path / "a", [[5, 6, 7, END], [END], [8, END], [9, 10, 11, 12, 13, END]])
    data = load(tmp_path, length=6, mask_documents=True)
    assert [kind_of(note) for note in data.notes] == ["tokens_end_inferred"]
    assert [column.tolist() for column in data.train[0]] == [[5, 6, 7, 2, 2, 8], [0, 1, 2, 3, 0, 0], [6, 7, 2, 2, 8, 2]]
    assert data.train[1][1].tolist() == [0, 0, 1, 2, 3, 4]
    data.train[1][0][:] = 0  # as a transform may
    assert data.train[1][0].tolist() == [2, 9, 10, 11, 12, 13]
    assert load(tmp_path, length=6, end_token=END).train[0][1].tolist() == [0, 1, 2, 3, 4, 5]


def test_documents_without_the_end_token_are_reported(tmp_path):
    write_pair(tmp_path / "a", make_documents(40))
    write_pair(tmp_path / "bare", [document[:-1] for document in make_documents(40)])
    write_pair(tmp_path / "lines", [[5, 10, 6, 10], [7, 10]])  # each ends in a newline, which is no end token
    np.save(tmp_path / "v.npy", [1, END, 3])
    for name in ("bare", "lines", "v.npy"):
        with refused("tokens_end_unknown", name):
            load(tmp_path / name, mask_documents=True)
    with refused("tokens_end_absent", "bare.bin"):
        load(tmp_path / "bare", mask_documents=True, end_token=END)
    [note] = load([tmp_path / "a", tmp_path / "bare"], mask_documents=True, end_token=END).notes
    assert (kind_of(note), parts_of(note)["values"]["file"]) == ("tokens_end_irregular", f"{tmp_path}/bare.bin")
    assert load(tmp_path / "v.npy", mask_documents=True, end_token=END).notes == ()


@pytest.mark.parametrize("held_out", [1, 3, 7, 12, 19])
def test_validation_samples_are_evenly_spaced_and_never_trained(tmp_path, held_out):
    np.save(tmp_path / "a.npy", np.arange(62))
    data = load(tmp_path, length=3, validation=held_out)
    train, validation = ([ids[0] // 3 for ids, _, _ in each] for each in (data.train, data.validation))
    assert (len(train), len(validation)) == (count_samples(62, 3, held_out), held_out)
    assert sorted(train + validation) == list(range(20))
    assert set(np.diff([-1, *validation])) <= {20 // held_out, 20 // held_out + 1}


def test_validation_files_replace_the_split(tmp_path):
    np.save(training := tmp_path / "a.npy", np.arange(9))
    np.save(other := tmp_path / "b.npy", np.arange(20, 25))
    assert load(training).validation is None
    assert read_tokens(load(training, validation_files=other).validation) == [20, 21, 22, 23, 24]
    data = load(training, validation_files=other, validation=2)
    assert (len(data.train), [ids[0] for ids, _, _ in data.validation]) == (8, [21, 23])
    with refused("tokens_validation_overlap", other):
        load(tmp_path, validation_files=other)


@pytest.mark.parametrize(
    ("options", "code"),
    [
        ({"length": 0}, "tokens_option"),
        ({"length": "8"}, "tokens_option"),
        ({"validation": 0.1}, "tokens_option"),
        ({"end_token": 9, "vocab_size": 9}, "tokens_option"),
        ({"mask_documents": "false"}, "tokens_mask_option"),
        ({"files": []}, "tokens_files_option"),
        ({"files": [0.3, "/data"]}, "tokens_files_option"),
        ({"length": 14}, "tokens_too_few"),
        ({"validation": 13}, "tokens_all_held_out"),
    ],
)
def test_invalid_options_are_refused(options, code):
    with refused(code):
        load(**{"files": FIXTURES / "int32"} | options)
