"""Packed rows give the samples of their documents, and no field of a tokenized record is ignored without a note."""

import csv
import json

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from service.control.effects import work_of
from service.control.state.job import Phase
from service.control.state.membership import adopt_numerics_version
from tests.support.builders import job
from tests.support.messages import has_code, pattern
from tests.unit.workers.text.conftest import chat, list_codes, write_records
from workers.common.errors import ProgramError
from workers.common.storage.artifacts.replays import ReplayRequest, request_key
from workers.common.storage.folder import FolderStorage
from workers.common.wire.reports import RankReport
from workers.text.dataset import TextOptions, load_dataset, preview
from workers.text.loader import inherit_legacy_reading

pytestmark = pytest.mark.slow
SEPARATE = (
    {"input_ids": [1, 2, 3], "labels": [-100, -100, 3]},
    {"input_ids": [4, 5], "labels": [4, 5]},
    {"input_ids": [6, 7, 8, 9], "labels": [-100, 7, -100, 9]},
)
ROW = {name: [token for record in SEPARATE for token in record[name]] for name in ("input_ids", "labels")}
PADDED = {"input_ids": [*ROW["input_ids"], 0, 0], "labels": [*ROW["labels"], -100, -100]}
LENGTHS = {"seq_lengths": [3, 2, 4]}
POSITIONS = [0, 1, 2, 0, 1, 0, 1, 2, 3]
NUMBERS = [1, 1, 1, 2, 2, 3, 3, 3, 3]
TRAINED = [int(label != -100) for label in ROW["labels"]]
ROWS = {
    "TRL": ROW | LENGTHS,
    "TRL with masks": LENGTHS | {"input_ids": ROW["input_ids"], "completion_mask": TRAINED, "assistant_masks": [1] * 9},
    "a mask of floats": LENGTHS | {"input_ids": ROW["input_ids"], "loss_mask": [*map(float, TRAINED)]},
    "labels of floats": ROW | LENGTHS | {"labels": [*map(float, ROW["labels"])]},
    "ms-swift": {"input_ids": ROW["input_ids"], "loss_scale": [*map(float, TRAINED)], "position_ids": POSITIONS},
    "LLaMA-Factory's weights": ROW | {"loss_weights": [*map(float, TRAINED)], "position_ids": POSITIONS},
    "TRL with padded documents": {
        "input_ids": [1, 2, 3, 0, 0, 4, 5, 6, 7, 8, 9],
        "loss_mask": [0, 0, 1, 1, 1, 1, 1, 0, 1, 0, 1],
        "attention_mask": [1, 1, 1, 0, 0, 1, 1, 1, 1, 1, 1],
        "seq_lengths": [4, 3, 4],
    },
    "TRL's bfd_split": ROW | LENGTHS | {"position_ids": [0, 1, 2, 9, 10, 0, 1, 2, 3]},
    "padding after the lengths": PADDED | {"seq_lengths": [3, 2, 4, 0]},
    "LLaMA-Factory": PADDED | {"position_ids": [*POSITIONS, 0, 0], "attention_mask": [1] * 11, "images": None},
    "neat_packing": PADDED | {"position_ids": [*POSITIONS, 0, 0], "attention_mask": [*NUMBERS, 0, 0]},
    "numbered mask": PADDED | {"attention_mask": [*NUMBERS, 0, 0]},
    "padding on the left": {
        "input_ids": [0, 0, *ROW["input_ids"]],
        "labels": [-100, -100, *ROW["labels"]],
        "attention_mask": [0, 0] + [1] * 9,
        "position_ids": [1, 1, *POSITIONS],
    },
    "another case": ROW | {"Seq_Lengths": LENGTHS["seq_lengths"]},
}


def list_samples(samples):
    return [np.array(sample).tolist() for sample in samples or ()]


def write_csv(path, rows):
    with path.open("w", newline="") as file:
        csv.writer(file).writerows([rows[0], *(row.values() for row in rows)])


WRITERS = {
    "jsonl": lambda path, rows: path.write_text("\n".join(map(json.dumps, rows))),
    "parquet": lambda path, rows: pq.write_table(pa.Table.from_pylist(rows), path),
    "csv": write_csv,
}


@pytest.mark.parametrize("suffix", WRITERS)
@pytest.mark.parametrize("name", ROWS)
def test_a_row_gives_the_samples_of_its_documents(ctx, tmp_path, name, suffix):
    WRITERS[suffix](path := tmp_path / f"rows.{suffix}", [ROWS[name]])
    data = ctx.text_dataset(path, length=9, strict=True)
    labels = [-100, 3, -100, 5, -100, 7, -100, 9, -100]
    assert list_samples(data.train) == [[ROW["input_ids"], POSITIONS, labels]]
    assert (data.counts.records, list_codes(data.notes)) == (3, ["text_rows_split"])


@pytest.mark.parametrize("options", [{"length": 1}, {"length": 2}, {"length": 8, "validation": 0.3, "shrink": True}])
def test_truncation_and_the_split_apply_to_each_document(ctx, tmp_path, options):
    expected = ctx.text_dataset(write_records(tmp_path, *SEPARATE), pack=False, **options)
    path = write_records(tmp_path, ROWS["LLaMA-Factory"])
    data = ctx.text_dataset(path, pack=False, **options)
    assert list_samples(data.train) == list_samples(expected.train)
    assert list_samples(data.validation) == list_samples(expected.validation)
    assert data.counts == expected.counts == preview([path], None, TextOptions(pack=False, **options)).counts


def test_validation_files_are_split_and_compared_by_document(ctx, tmp_path):
    held_out = write_records(tmp_path, ROWS["TRL"]).rename(tmp_path / "held.jsonl")
    data = ctx.text_dataset(write_records(tmp_path, *SEPARATE[1:]), length=4, pack=False, validation_files=held_out)
    assert list_samples(data.validation)[1:] == list_samples(data.train)
    assert has_code("\n".join(data.notes), "text_validation_overlap", count=2)


@pytest.mark.parametrize(
    ("fields", "code", "values"),
    [
        ({"seq_lengths": [3, 2, 5]}, "text_lengths_sum", {"total": 10, "count": 9}),
        ({"seq_lengths": [3, 2, 3]}, "text_lengths_sum", {"total": 8}),
        ({"seq_lengths": [2**62] * 4 + [9]}, "text_lengths_sum", {}),
        ({"seq_lengths": [10, -1]}, "text_field", {"field": "seq_lengths"}),
        ({"seq_lengths": "[]"}, "text_field", {"field": "seq_lengths"}),
        ({"labels": []}, "text_field", {"field": "labels"}),
        ({"completion_mask": []}, "text_field", {"field": "completion_mask"}),
        ({"seq_lengths": 9}, "text_field", {"field": "seq_lengths"}),
        ({"position_ids": POSITIONS[1:]}, "text_field", {"field": "position_ids"}),
        ({"position_ids": [0, 1, 2, 1, 2, 0, 1, 2, 3]}, "text_position_jump", {"index": 3, "value": 1}),
        ({"attention_mask": [1, 1, 1, 2, 2, 1, 1, 1, 1]}, "text_mask_order", {"index": 5, "value": 1}),
        ({"seq_lengths": [3, 3, 3], "position_ids": POSITIONS}, "text_boundaries_differ", {"index": 5}),
        ({"seq_lengths": [3, 2, 3, 1], "attention_mask": NUMBERS}, "text_boundaries_differ", {"index": 8}),
    ],
)
def test_inconsistent_boundaries_make_a_bad_record(ctx, tmp_path, fields, code, values):
    path = write_records(tmp_path, ROWS["TRL"], ROW | fields)
    with pytest.raises(ProgramError, match=pattern(code, where=pattern("text_line", line=2), **values)):
        ctx.text_dataset(path, length=9)
    assert ctx.text_dataset(path, length=9, skip_bad_records=True).skipped == {path.name: [2]}


@pytest.mark.parametrize(
    ("fields", "options"),
    [
        ({}, {}),
        ({"position_ids": [*range(5, 14)], "attention_mask": [1] * 9}, {}),
        (LENGTHS, {"ignore_columns": ["seq_lengths"]}),
    ],
)
def test_a_row_without_boundaries_is_one_document(ctx, tmp_path, fields, options):
    data = ctx.text_dataset(write_records(tmp_path, ROW | fields), length=9, **options)
    assert (data.train[0][1].tolist(), list_codes(data.notes)) == ([*range(9)], [])


def test_each_unread_field_beside_token_ids_is_named(ctx, tmp_path):
    fields = {"text": "a", "seq_idx": NUMBERS, "cu_seqlens": [0, 3, 5, 9], "special_tokens_mask": [0] * 9}
    [_, note] = ctx.text_dataset(write_records(tmp_path, ROW | fields), length=9, strict=True).notes
    assert has_code(note, "text_token_fields_ignored")
    assert all(repr(name) in note for name in fields)


def test_lists_are_named_first_among_many_unread_fields(ctx, tmp_path):
    fields = {f"score{index}": 1 for index in range(30)} | {"cu_seqlens": [0, 3, 5, 9]}
    [_, note] = ctx.text_dataset(write_records(tmp_path, ROW | fields), length=9).notes
    assert has_code(note, "text_token_fields_ignored", fields=r"'cu_seqlens', .*'score18', \.\.\.")


def test_fractional_weights_are_refused_or_named(ctx, tmp_path):
    path = write_records(tmp_path, ROW | {"loss_scale": [2.0] * 9})
    with pytest.raises(ProgramError, match=pattern("text_token_flag", field="loss_scale")):
        ctx.text_dataset(path, length=9, strict=True)
    assert has_code(ctx.text_dataset(path, length=9).notes[1], "text_token_fields_ignored", fields="'loss_scale'")


@pytest.mark.parametrize(
    ("fields", "codes"),
    [
        ({"loss_mask": [0, 0, 1, 1, 0], "attention_mask": [1, 1, 1, 1, 0]}, []),
        ({"loss_mask": [0, 1, 1, 0, 0], "attention_mask": [1, 1, 1, 1, 0]}, ["text_mask_shifted"]),
        ({"assistant_masks": [0, 0, 1, 1, 0]}, []),
        ({"attention_mask": [0, 0, 1, 1, 1]}, ["text_mask_removes_text"]),
        ({"input_ids": [1, 2, 3, 4, 4], "labels": [1, 2, 3, 4, -100], "attention_mask": [1, 1, 1, 0, 0]}, []),
        ({"loss_mask": [-100, -100, 1, 1, 1]}, ["text_mask_values"]),
        ({"completion_mask": [0, 0, 1, 2, 2]}, ["text_mask_values"]),
    ],
)
def test_masks_that_may_have_another_meaning_are_noted(ctx, tmp_path, fields, codes):
    data = ctx.text_dataset(write_records(tmp_path, {"input_ids": [1, 2, 3, 4, 5]} | fields), length=9)
    assert list_codes(data.notes) == codes


@pytest.mark.parametrize(("rules", "is_legacy"), [("6", True), ("7", False)])
def test_a_job_without_a_checkpoint_and_its_replay_keep_the_reading_of_its_release(tmp_path, rules, is_legacy):
    storage = FolderStorage(tmp_path)
    before = job(Phase.RUNNING, numeric_class={"rules": rules}, probe={"loss": "1"})
    reported = {"rules": "7"}
    assert inherit_legacy_reading(storage, work_of(before, 1, ""), reported) == is_legacy
    after = adopt_numerics_version(before, RankReport("ready", probe=before.probe, numeric_class=reported))
    assert inherit_legacy_reading(storage, work_of(after, 1, ""), {}) == is_legacy
    replay = msgspec.structs.replace(work_of(job(Phase.RUNNING, numeric_class={}), 1, ""), replay="check")
    request = ReplayRequest("source", 0, 1, False, after.numeric_class, {}, None, {}, {})
    storage.replace(request_key(replay.job), [msgspec.msgpack.encode(request)])
    assert inherit_legacy_reading(storage, replay, {}) == is_legacy


def test_a_legacy_job_keeps_whole_rows_in_a_cache_of_its_own(tmp_path):
    path = write_records(tmp_path, ROWS["neat_packing"], ROW | {"seq_lengths": [99]}, ROW)
    assert len(load_dataset([path], None, TextOptions(9, False, skip_bad_records=True)).train) == 4
    data = load_dataset([path], None, TextOptions(9, False, skip_bad_records=True, is_legacy=True))
    assert list_samples(data.train) == [[ROW["input_ids"], [*range(9)], [*ROW["labels"][1:], -100]]] * 3
    assert has_code(data.notes[1], "text_rows_not_split", count=2, total=3)


def test_a_legacy_job_skips_the_records_that_its_release_refused(model):
    answers = {"loss_mask": 1}, {"value": None}
    records = [{"messages": [chat("a")["messages"][0], {"role": "assistant", "content": "b"} | x]} for x in answers]
    path = write_records(model.parent, chat("a", "b"), chat("a", "b") | {"used_in_training": "Nano"}, *records)
    for is_legacy, skipped in ((False, {}), (True, {path.name: [2, 3, 4]})):
        options = TextOptions(64, strict=True, skip_bad_records=True, is_legacy=is_legacy)
        assert load_dataset([path], model, options).skipped == skipped
