"""Samples, packing, the validation split, counts and caching of `ctx.text_dataset`."""

import hashlib

import numpy as np
import pytest
from tokenizers import Tokenizer, models, normalizers

from tests.support.messages import has_code, pattern
from tests.unit.workers.text.conftest import TEMPLATE, chat, write_records
from workers.common.errors import ProgramError
from workers.common.wire import progress
from workers.text import packing, tokenizer
from workers.text.dataset import TextOptions, preview

pytestmark = pytest.mark.slow


def test_a_packed_sample_has_no_label_across_documents(ctx, tmp_path):
    masked = {"input_ids": [5, 0, 7], "labels": [-100, -100, 7]}
    padded = {"input_ids": [1, 8, 0, 9], "attention_mask": [0, 1, 1, 1]}
    (sample,) = ctx.text_dataset(write_records(tmp_path, masked, padded), length=7).train
    assert {column.dtype for column in sample} == {np.dtype(np.int32)}
    assert np.array(sample).tolist() == [
        [5, 0, 7, 8, 0, 9, 0],
        [0, 1, 2, 0, 1, 2, 0],
        [-100, 7, -100, 0, 9, -100, -100],
    ]


def test_validation_files_are_kept_apart_and_share_the_length(ctx, tmp_path):
    held_out = write_records(tmp_path, {"input_ids": [7] * 9}).rename(tmp_path / "held.jsonl")
    path = write_records(tmp_path, {"input_ids": [1, 2]}, {"input_ids": [3, 4]})
    together = ctx.text_dataset([path, held_out], length=99, shrink=True)
    data = ctx.text_dataset(path, length=99, shrink=True, validation_files=held_out)
    assert [set(ids) for ids, _, _ in (*data.train, *data.validation)] == [{0, 1, 2, 3, 4}, {0, 7}]
    assert (data.counts.length, together.validation) == (24, None)
    held_out.write_text('{"input_ids": [7]}')
    with pytest.raises(ProgramError, match=pattern("text_no_validation")):
        ctx.text_dataset(path, length=99, validation_files=held_out)


def test_validation_records_that_are_trained_on_become_a_note(ctx, tmp_path):
    one, two, three = ({"input_ids": [1, 2, last]} for last in (3, 4, 5))
    held_out = write_records(tmp_path, three, three, one | {"labels": [-100, -100, 3]}).rename(tmp_path / "held.jsonl")
    [_, note] = ctx.text_dataset(write_records(tmp_path, one, two, two), length=9, validation_files=held_out).notes
    assert has_code(note, "text_validation_overlap", count=1, where=pattern("text_line", file="held.jsonl", line=3))


def test_every_document_is_in_exactly_one_split(ctx, tmp_path, monkeypatch):
    monkeypatch.setattr(packing, "PACKING_WINDOW", 100)
    sizes = np.random.default_rng(0).integers(2, 39, 333).tolist()
    path = write_records(tmp_path, *({"input_ids": [index] * size} for index, size in enumerate(sizes)))
    packed, padded = (ctx.text_dataset(path, length=37, validation=0.1, pack=pack) for pack in (True, False))
    train, held_out, unpacked = (
        [label for _, _, labels in samples for label in labels if label >= 0]
        for samples in (packed.train, packed.validation, padded.validation)
    )
    assert np.bincount(train + held_out).tolist() == [size - 1 for size in sizes]
    assert not set(train) & set(held_out)
    assert (sorted(held_out), len(padded.validation), len(padded.train)) == (unpacked, 33, 300)
    assert len(packed.train) + len(packed.validation) < 1.1 * sum(sizes) / 37


def test_small_data_keeps_a_training_sample_and_can_shrink(ctx, tmp_path):
    for count in (1, 2):
        path = write_records(tmp_path, *[{"input_ids": [1] * 9}] * count)
        data = ctx.text_dataset(path, length=99, validation=0.01, shrink=True)
        assert (len(data.train), len(data.train[0][0]), data.validation is None) == (1, 24, count == 1)


def test_data_is_packed_only_if_it_fills_enough_samples(ctx, tmp_path):
    path = write_records(tmp_path, *[{"input_ids": [1] * 4}] * 60, {"input_ids": [1] * 40})  # 3.5 samples of 80
    packed, padded = (ctx.text_dataset(path, length=99, shrink=True, min_packed_samples=count) for count in (3, 4))
    assert [(len(data.train), data.counts.length) for data in (packed, padded)] == [(4, 80), (61, 40)]
    assert [has_code(data.notes[-1], "text_not_packed") for data in (packed, padded)] == [False, True]


def pack_for_steps(ctx, path, packs_per_step=1, pack_length=4096, is_forced=False):
    options = {"pack_length": pack_length, "packs_per_step": packs_per_step}
    options["min_packed_samples"] = 0 if is_forced else 100 * packs_per_step
    return ctx._pack_text(path, None, validation_files=(), length=99, shrink=True, **options)


@pytest.mark.parametrize(
    ("count", "options", "records", "is_large"),
    [
        (796, {}, 4, False),  # the usual step has four records, and from 800 records four packs of two
        (796, {"packs_per_step": 2}, 2, False),
        (796, {"packs_per_step": 4}, 1, False),
        (792, {"is_forced": True}, 8, False),
        (806, {}, 13, True),
        (810, {"pack_length": 72}, 9, False),
        (1600, {"packs_per_step": 8}, 4, True),
        (20000, {}, 20, True),
    ],
)
def test_packs_for_steps_grow_with_the_data(ctx, tmp_path, count, options, records, is_large):
    data = pack_for_steps(ctx, write_records(tmp_path, *[{"input_ids": [1] * 8}] * count), **options)
    assert (len(data.train), data.counts.length) == (pytest.approx(count / records, rel=0.005), 8 * records)
    assert data._has_large_steps == has_code(data.notes[-1], "text_large_steps") == is_large


def test_packs_for_steps_mix_the_lengths_and_a_long_record_does_not_widen_them(ctx, tmp_path):
    sizes = [2] * 200 + [8] * 200 + [90]
    data = pack_for_steps(ctx, write_records(tmp_path, *[{"input_ids": [1] * size} for size in sizes]))
    packs = [
        np.diff([*np.flatnonzero(positions[ids > 0] == 0), ids.sum()]).tolist() for ids, positions, _ in data.train
    ]
    assert sorted(size for pack in packs for size in pack) == sizes
    assert [pack for pack in packs if sum(pack) > 24] == [[90]]
    assert sum({*pack} == {2, 8} for pack in packs) > 0.5 * len(packs), "longest first mixes only one"


def test_copies_of_a_document_stay_on_one_side_of_the_split(ctx, tmp_path):
    def split(copies, **options):
        path = write_records(tmp_path, *[{"input_ids": [index] * 2} for index in range(20)] * copies)
        data = ctx.text_dataset(path, length=2, pack=False, validation=0.2, **options)
        return [sorted(int(ids[0]) for ids, _, _ in samples) for samples in (data.train, data.validation)]

    assert split(1, group_duplicates=True) == split(1)
    assert split(3, group_duplicates=True) == [sorted(side * 3) for side in split(1)]
    assert set.intersection(*map(set, split(3))), "existing calls split by position"


def test_truncated_and_dropped_records_become_notes(ctx, model, tmp_path):
    records = (
        chat("a", "b" * 8),
        chat("a", "b" * 9),
        chat("a" * 9999, "b"),
        chat("a", " "),
        chat("a"),
        chat("a" * 10, "b"),
    )
    counts = ctx.text_dataset(write_records(tmp_path, *records).name, "model", length=10, template="plain").counts
    assert (counts.records, counts.documents, counts.trained_tokens) == (6, 2, 18)
    assert has_code(ctx._hooks.notes[0], "text_summary", truncated=1, dropped=4)
    expected = ("text_truncated", 1, 2), ("text_dropped_long", 2, 3), ("text_dropped_empty", 2, 4)
    for note, (code, count, line) in zip(ctx._hooks.notes[1:-1], expected, strict=True):
        assert has_code(note, code, count=count, where=pattern("text_line", line=line))


def test_plain_text_predicts_every_token_once(ctx, model, tmp_path, monkeypatch):
    monkeypatch.setattr(tokenizer, "SEGMENT_CHARACTERS", 17)
    text = "you say yes\nyet 你好 you yawn  yearly and yell\n\n" * 9
    (tmp_path / "a.txt").write_text(text, "gb18030", newline="\r\n")
    reference = Tokenizer.from_file(str(model / "tokenizer.json"))
    reference.no_truncation()
    reference.no_padding()
    for path in ("a.txt", write_records(tmp_path, {"text": f"<s>{text}</s>"})):
        ids, _, labels = np.concatenate(list(ctx.text_dataset(path, model, length=13).train), axis=1)
        assert [ids[0], *labels[labels >= 0]] == reference.encode(text + "</s>").ids


def test_segments_get_no_extra_sentencepiece_prefix(tmp_path, monkeypatch):
    monkeypatch.setattr(tokenizer, "SEGMENT_CHARACTERS", 9)
    reference = Tokenizer(models.BPE({"▁": 0, "a": 1, "\n": 2, "▁a": 3}, [("▁", "a")]))
    reference.normalizer = normalizers.Sequence([normalizers.Prepend("▁"), normalizers.Replace(" ", "▁")])
    reference.save(str(tmp_path / "tokenizer.json"))
    text = "aa a\n" * 4 + "aa " * 9 + "a" * 20
    segments = tokenizer.Tokenizer(tmp_path).encode_text([text])
    assert [token for ids in segments for token in ids] == reference.encode(text).ids


def test_a_flat_array_is_cut_into_complete_windows(ctx, tmp_path):
    np.save(tmp_path / "a.npy", np.arange(11, dtype=np.uint16))
    samples = np.array(list(ctx.text_dataset("a.npy", length=3).train))
    assert samples.tolist() == [[[0, 1, 2], [0, 1, 2], [1, 2, 3]], [[4, 5, 6], [0, 1, 2], [5, 6, 7]]]


def test_tokenization_is_repeated_only_if_its_inputs_change(ctx, model, tmp_path, monkeypatch):
    reports = []
    path = write_records(tmp_path, chat("a", "b"))
    monkeypatch.setattr(progress.STARTUP, "handler", reports.append)
    monkeypatch.setattr(progress, "MIN_INTERVAL_SECONDS", 0)

    def is_tokenized(**options):
        reports.clear()
        data = ctx.text_dataset(path, model, length=64, **options)
        assert (data.digest, data.stop_tokens) == (hashlib.sha256(path.read_bytes()).hexdigest(), (259,))
        return any(item and item.phase == "tokenizing" and item.done >= item.total for item in reports)

    assert is_tokenized()
    assert not is_tokenized(pack=False, validation=0.5)
    write_records(tmp_path, chat("a", "c"))
    assert is_tokenized()
    (model / "chat_template.jinja").write_text(TEMPLATE)
    assert is_tokenized()
    for prefix in "ab":
        (tmp_path / "own.jinja").write_text(prefix + TEMPLATE)
        assert is_tokenized(template="own.jinja")


@pytest.mark.parametrize(
    ("record", "options", "code"),
    [
        ({"input_ids": [1, 2], "labels": [2, -100]}, {}, "text_labels"),
        ({"input_ids": [1, 2], "labels": [1]}, {}, "text_field"),
        ({"input_ids": [1, 9]}, {"vocab_size": 9}, "text_token_id"),
        ({"input_ids": [1]}, {}, "text_no_samples"),
        ({"input_ids": [1, 2]}, {"validation": 5}, "text_option"),
        ({"text": "a"}, {}, "text_no_tokenizer"),
        ({"title": "a"}, {}, "text_schema"),
    ],
)
def test_invalid_input_is_refused(ctx, tmp_path, record, options, code):
    with pytest.raises(ProgramError, match=pattern(code)):
        ctx.text_dataset(write_records(tmp_path, record), length=8, **options)


def test_a_preview_reports_whether_it_read_all_records(tmp_path):
    path = write_records(tmp_path, *[{"input_ids": [1, 2, 3]}] * 3)
    for limit in (2, 3):
        result = preview([path], None, TextOptions(8), limit)
        assert (result.counts.records, result.is_complete) == (limit, limit == 3)
        assert result.spans == [("1", False), (" 2 3", True)]


def test_records_are_read_from_assets(ctx, tmp_path):
    write_records(tmp_path, {"Label": 1})
    (tmp_path / "b.csv").write_text("label\n2\n")
    assert [record.text("label") for record in ctx.records(["data.jsonl", ctx.asset("b.csv")], ["label"])] == ["1", "2"]
