"""The files of nanoGPT, llm.c and datatrove, those that only resemble them, and the checks of the tokens themselves."""

import shutil
import struct
from pathlib import Path

import numpy as np
import pytest

from tests.support.datasets.token_sources import read_catalog
from tests.unit.workers.tokens.corpora import END, join, load, make_documents, read_tokens, refused, write_pair
from tests.unit.workers.tokens.writers.generate import DOCUMENTS, FOLDER, LLMC_DOCUMENTS
from workers.common.messages.reason import kind_of, parts_of
from workers.common.storage.folder import FolderStorage
from workers.tokens.catalog import MAX_FILES_FOR_ZERO_GAPS
from workers.tokens.pinning import JobFiles
from workers.tokens.stores import FileSystem

DS = "00000_unshuffled.ds"
TOKENS = (50_000 ** np.random.default_rng(0).random(4000)).astype("<u2") + 20
"""Their frequencies follow Zipf's law, as those of text do."""


def list_codes(notes):
    return [kind_of(note) for note in notes]


def write_llmc(path, tokens):
    path.write_bytes(struct.pack("<iii1012x", 20240520, 1, len(tokens)) + np.array(tokens, "<u2").tobytes())


@pytest.fixture
def ds(tmp_path):
    """A copy of a .ds file with 4 bytes per token, and of its index and metadata."""
    return shutil.copytree(FOLDER / "datatrove/uint32", tmp_path / "ds") / DS


@pytest.mark.parametrize("model", LLMC_DOCUMENTS)
def test_a_document_of_llm_c_begins_with_its_delimiter(model):
    documents = LLMC_DOCUMENTS[model]
    tokens = join(documents)
    data = load(FOLDER / "llmc" / model, length=len(tokens) - 1, mask_documents=True)
    assert read_tokens(data.train) == tokens
    assert data.train[0][1].tolist() == join(range(len(document)) for document in documents)[:-1]
    assert (data.end_token, list_codes(data.notes)) == (tokens[0], ["tokens_delimiter_inferred"])


def test_a_fork_of_llm_c_with_another_tokenizer_needs_the_end_token(tmp_path):
    write_llmc(tmp_path / "a.bin", [5, 1, 6, 7, 1, 8])
    with refused("tokens_end_unknown"):
        load(tmp_path, mask_documents=True)
    assert load(tmp_path, length=5, mask_documents=True, end_token=1).train[0][1].tolist() == [0, 0, 1, 2, 0]


def test_documents_with_another_end_token_point_to_the_tokenizer(ds):
    with refused("tokens_end_absent", DS, "another tokenizer"):
        load(ds, mask_documents=True, end_token=123_456)


@pytest.mark.parametrize("max_probed", [0, 8])
@pytest.mark.parametrize("names", [("train.bin", "val.bin"), ("web_train_000001.bin", "web_val_000000.bin")])
def test_validation_files_beside_the_training_files_are_left_out(tmp_path, monkeypatch, names, max_probed):
    monkeypatch.setattr("workers.tokens.listing.MAX_PROBED", max_probed)
    training, validation = (tmp_path / name for name in names)
    for path, tokens in {training: TOKENS[:600], validation: TOKENS[600:900]}.items():
        write_llmc(path, tokens) if "_" in path.name else tokens.tofile(path)
    for files in (tmp_path, tmp_path / "*.bin"):
        data = load(files)
        assert read_tokens(data.train) == TOKENS[:600].tolist()
        assert parts_of(data.notes[-1]) == {"kind": "tokens_validation_left_out", "values": {"files": names[1]}}
    data = load(training, validation_files=validation)
    assert read_tokens(data.validation) == TOKENS[600:900].tolist()
    assert "tokens_validation_left_out" not in list_codes(data.notes)


@pytest.mark.parametrize(
    ("names", "dtype"),
    [
        (["web_text_document.bin"], "<u2"),
        (["train.bin"], "<u2"),
        (["train.bin", "val.bin"], "<i4"),
        (["train.bin", "val.bin", "val.idx"], "<u2"),
    ],
)
def test_a_bin_file_that_may_lack_its_index_is_never_read(tmp_path, names, dtype):
    for name in names:
        TOKENS.astype(dtype).tofile(tmp_path / name)
    for files in (tmp_path, tmp_path / names[0]):
        with refused("tokens_bin_alone", tmp_path / names[0]):
            load(files)


LITGPT = struct.pack("<7sQBQ", b"LITPKDS", 1, 8, len(TOKENS)) + TOKENS.tobytes()
LLMC = (FOLDER / "llmc/llama-3.bin").read_bytes()
REFUSED = {
    "litgpt": (LITGPT, "tokens_unsupported_writer"),
    "litdata": ((FOLDER / "litdata/chunk-0-0.bin").read_bytes(), "tokens_unsupported_writer"),
    "llm.c's test": ((FOLDER / "llmc/hellaswag_val.bin").read_bytes(), "tokens_llmc_other"),
    "truncated llm.c": (LLMC[:-10], "tokens_size"),
}


@pytest.mark.parametrize("name", ["a.bin", "a.npy"])
@pytest.mark.parametrize("case", REFUSED)
def test_a_header_never_counts_as_tokens(tmp_path, case, name):
    content, code = REFUSED[case]
    (tmp_path / name).write_bytes(content)
    with refused(code, tmp_path / name):
        load(tmp_path)


def test_a_renamed_file_of_llm_c_is_refused(tmp_path):
    write_llmc(tmp_path / "a.npy", TOKENS)
    with refused("tokens_llmc_renamed", "a.npy"):
        load(tmp_path)


def test_the_remedy_for_an_index_that_omits_the_end_tokens_works(tmp_path):
    documents = [[*tokens, END] for tokens in TOKENS.reshape(40, -1).tolist()]
    write_pair(tmp_path / "a", [document[:-1] for document in documents], "int32")
    np.array(documents, "<i4").tofile(tmp_path / "a.bin")
    with refused("tokens_index_omits_end", "a.bin", 40):
        load(tmp_path)
    (tmp_path / "a.idx").unlink()
    (tmp_path / "a.bin").rename(tmp_path / "a.npy")
    assert read_tokens(load(tmp_path, end_token=END, mask_documents=True).train) == join(documents)


@pytest.mark.parametrize("selection", ["", DS, "*.ds", "*"])
@pytest.mark.parametrize("dtype", DOCUMENTS)
def test_tokens_and_documents_equal_those_that_datatrove_was_given(tmp_path, dtype, selection):
    documents = DOCUMENTS[dtype]
    access = JobFiles({}, storage=FolderStorage(tmp_path), job="job")
    for _ in ("pinning", "restart"):
        data = load(FOLDER / "datatrove" / dtype / selection, access, mask_documents=True)
        assert read_tokens(data.train) == join(documents)
        assert (data.end_token, data.catalog.documents) == (1, len(documents))
        assert list_codes(data.notes) == ["tokens_end_inferred"]
    numbers = join([number] * len(document) for number, document in enumerate(documents))
    assert [parts_of(data.train.name_sample(at))["values"]["first"] for at in range(len(data.train))] == numbers[:-1]


@pytest.mark.parametrize("removed", [".index", ".metadata"])
def test_either_file_beside_a_ds_file_gives_its_type(ds, removed):
    Path(f"{ds}{removed}").unlink()
    assert read_tokens(load(ds.parent).train) == join(DOCUMENTS["uint32"])
    for path in ds.parent.glob("*.ds.*"):
        path.unlink()
    with refused("tokens_ds_alone", ds):
        load(ds.parent)


@pytest.mark.parametrize(
    ("text", "encoding"), [("a\n9\n9 T", "ascii"), ("词|b|4\r\n9\r\n", "utf-8-sig"), ("\na|4 \n\n9", "utf-16")]
)
def test_old_or_edited_metadata_is_read(ds, text, encoding):
    Path(f"{ds}.index").unlink()
    Path(f"{ds}.metadata").write_bytes(text.encode(encoding))
    assert read_tokens(load(ds).train) == join(DOCUMENTS["uint32"])


@pytest.mark.parametrize(
    ("suffix", "size", "code"),
    [
        ("", 18, "tokens_size"),  # half of it would pass for uint16
        (".index", 16, "tokens_ds_counts"),
        (".index", 20, "tokens_index_damaged"),
        (".metadata", 10, "tokens_ds_metadata"),
    ],
)
def test_a_truncated_file_of_datatrove_is_refused(ds, suffix, size, code):
    path = Path(f"{ds}{suffix}")
    path.write_bytes(path.read_bytes()[:size])
    with refused(code, ds):
        load(ds.parent)


def test_an_index_without_its_ds_file_is_refused(ds):
    shutil.copy(f"{ds}.index", ds.parent / "lost.ds.index")
    with refused("tokens_unpaired", "lost.ds.index"):
        load(ds.parent)


def test_ds_files_stay_ignored_where_release_0_4_0_read_other_files(ds):
    write_pair(ds.parent, [[3, 4]])  # the folder's name is also a prefix
    assert read_tokens(load(ds.parent).train) == [3, 4]
    np.save(ds.parent / "a.npy", [5, 6])
    data = load(ds.parent)
    assert (read_tokens(data.train), data.catalog.ignored) == ([5, 6], (str(ds),))
    assert read_tokens(load(ds.parent / "*.ds").train) == join(DOCUMENTS["uint32"])


@pytest.mark.parametrize("zeros", [slice(1000, None), slice(17_000, None), slice(1000, 12_000)])
def test_a_file_that_its_writer_did_not_fill_is_named(tmp_path, zeros):
    tokens = np.tile(TOKENS, 5)
    tokens[::3] = 0  # an end token
    np.save(tmp_path / "a.npy", tokens)
    tokens[zeros] = 0
    np.save(tmp_path / "b.npy", tokens)
    [note] = load(tmp_path).notes
    assert parts_of(note) == {"kind": "tokens_zero_filled", "values": {"files": f"{tmp_path}/b.npy"}}


def test_an_unfilled_file_is_named_among_many(tmp_path):
    tokens = np.tile(TOKENS, 5)
    for number in range(MAX_FILES_FOR_ZERO_GAPS):
        np.save(tmp_path / f"{number}.npy", tokens[number:])
    tokens[1000:] = 0
    np.save(tmp_path / "b.npy", tokens)
    assert {"kind": "tokens_zero_filled", "values": {"files": f"{tmp_path}/b.npy"}} in map(
        parts_of, load(tmp_path).notes
    )


def test_an_end_token_that_never_occurs_is_named(tmp_path):
    tokens = np.tile(TOKENS, 50)
    tokens[-1] = END
    tokens.tofile(tmp_path / "a.npy")
    assert list_codes(load(tmp_path, mask_documents=True, end_token=END).notes) == ["tokens_raw_inferred"]
    for absent in (END + 1, END + 65_536):
        assert kind_of(load(tmp_path, mask_documents=True, end_token=absent).notes[-1]) == "tokens_end_missing"
    write_pair(tmp_path / "b", make_documents(9))  # it gives the end token, which the array then lacks
    tokens[:-1].tofile(tmp_path / "a.npy")
    assert kind_of(load(tmp_path, mask_documents=True).notes[-1]) == "tokens_end_missing"


def test_the_checks_read_little_of_each_file(tmp_path, monkeypatch):
    for number in range(100):
        np.save(tmp_path / f"{number}.npy", TOKENS)
    access = JobFiles({}, storage=FolderStorage(tmp_path / ".storage"), job="job")
    load(tmp_path, access)
    reads = []
    read_range = FileSystem.read_range
    monkeypatch.setattr(FileSystem, "read_range", lambda *call: reads.append(call) or read_range(*call))
    read_catalog(tmp_path, {})
    assert len(reads) == 2 * 100
    for end_token, most in {int(TOKENS[9]): 1, END: 65}.items():
        reads.clear()
        load(tmp_path, access, mask_documents=True, end_token=end_token)
        assert 0 < len(reads) <= most
