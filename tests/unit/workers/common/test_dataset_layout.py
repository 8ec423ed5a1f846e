"""The files and records of a dataset's splits, compared with a recording of `datasets` 5.2.0."""

import json

import pytest
import yaml

from tests.support.messages import has_code, pattern
from tests.unit.workers.common.dataset_cases import CARD, CARD_FILES, LAYOUTS, RECORDING, SIZES, SLICES, write_layout
from workers.common.errors import ProgramError
from workers.common.jobfolder.dataset_layout import Dataset, is_dataset_id, list_folder, open_dataset

EXPECTED = json.loads(RECORDING.read_bytes())
COUNTS = SIZES["train"] | SIZES["test"]
SIZED = Dataset("sized", {split: [*sizes] for split, sizes in SIZES.items()}, COUNTS)


def open_files(files, card=None, config=None):
    return open_dataset(
        "acme/qa@1", files.split(), config, lambda _: CARD.encode() if card is None else card, yaml.safe_load
    )


def count(file, limit):
    return min(COUNTS[file], limit or COUNTS[file])


def list_records(files):
    return [(file, index) for file in files for index in range(COUNTS[file])]


@pytest.mark.parametrize("name", LAYOUTS)
def test_a_folder_has_the_splits_of_the_library(name, tmp_path):
    files, config = LAYOUTS[name]
    assert open_files(" ".join(list_folder(write_layout(tmp_path, files))), config=config).splits == EXPECTED[name]


@pytest.mark.parametrize("name", LAYOUTS)
def test_the_uploaded_files_of_a_split_give_that_split_again(name):
    files, config = LAYOUTS[name]
    for split, names in EXPECTED[name].items():
        uploaded = " ".join([*names, *({"README.md"} & {*files.split()})])
        assert open_files(uploaded, config=config).list_files(split) == names


@pytest.mark.parametrize("expression", SLICES)
def test_a_slice_has_the_records_of_the_library(expression):
    selected = SIZED.select(expression, count)
    found = [record for file, span in selected for record in list_records([file])[slice(*span or [None])]]
    parts = (list_records(SIZES[split])[start:stop] for split, start, stop in EXPECTED[expression])
    assert found == [record for part in parts for record in part]


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_card_from_windows_is_read(encoding):
    card = CARD.replace("\n", "\r\n").encode(encoding)
    assert open_files(CARD_FILES, card, "中文").splits == EXPECTED["default configuration"]


def test_a_file_with_two_keywords_is_read_once():
    assert open_files("train_x.train.jsonl").splits == {"train": ["train_x.train.jsonl"]}


def test_a_link_to_a_folder_repeats_no_file(tmp_path):
    write_layout(tmp_path, "qa/v2/a.jsonl disk/b.jsonl")
    for link, target in {"latest": "v2", "v2/up": "../..", "more": "../disk", "more/self": "."}.items():
        (tmp_path / "qa" / link).symlink_to(target)
    assert sorted(list_folder(tmp_path / "qa")) == ["more/b.jsonl", "v2/a.jsonl"]


def test_a_script_is_found_in_a_path_with_an_at_sign():
    with pytest.raises(ProgramError, match=pattern("dataset_script")):
        open_dataset("/home/li@corp/qa", ["qa.py", "train.jsonl"], None, bytes, yaml.safe_load)


def test_the_note_on_a_split_counts_its_missing_shards():
    files = [f"data/train-0000{n}-of-00003-{n}f.parquet" for n in range(3)]
    assert not has_code(open_files(" ".join(files)).describe("train[:1]", files[:1]), "dataset_shards_missing")
    assert has_code(open_files(files[0]).describe("train", files[:1]), "dataset_shards_missing", found=1, total=3)


def test_the_notes_name_the_files_that_are_not_read():
    [note] = open_files("a.csv b.csv c.parquet Notes.md README.md .gitattributes", b"").describe_unused(["a.csv"])
    assert has_code(note, "dataset_unused", files="b.csv, c.parquet, Notes.md")


@pytest.mark.parametrize(
    ("files", "card", "config", "split", "code"),
    [
        ("qa.py train.jsonl", "", None, "train", "dataset_script"),
        ("a.png", "", None, "train", "dataset_no_files"),
        ("test.jsonl", "", None, "train", "dataset_no_split"),
        (CARD_FILES, CARD, "fr", "train", "dataset_no_config"),
        (CARD_FILES, CARD.replace("true", "false"), None, "train", "dataset_needs_config"),
        (CARD_FILES, CARD.replace("default:", "field:"), "中文", "train", "dataset_reader_options"),
        (CARD_FILES, CARD.replace("default:", "comment:"), "中文", "train", "dataset_reader_options"),
        (CARD_FILES, CARD.replace("z.jsonl", "y.jsonl"), "en", "train", "dataset_files_missing"),
        (CARD_FILES, "---\nconfigs: [en]\n---", None, "train", "dataset_card_invalid"),
        ("a", "", None, "train[:0.5]", "dataset_split_invalid"),
        ("a", "", None, "train[:101%]", "dataset_split_invalid"),
        ("a", "", None, "train[10:50%]", "dataset_split_invalid"),
        ("a", "", None, "train[5:5]", "dataset_split_empty"),
    ],
)
def test_a_refusal_names_its_cause(files, card, config, split, code):
    with pytest.raises(ProgramError, match=pattern(code)):
        (SIZED if files == "a" else open_files(files, card.encode(), config)).select(split, count)


def test_a_mistyped_path_is_no_hub_id(tmp_path):
    (tmp_path / "data").mkdir()
    names = ["acme/qa", "acme/qa@refs/pr/1", "data/qa@main", "data/qa", "dta/qa.jsonl", "qa", "./a/b", "a/b/c", "/a/b"]
    assert [name for name in names if is_dataset_id(name, tmp_path)] == names[:3]
