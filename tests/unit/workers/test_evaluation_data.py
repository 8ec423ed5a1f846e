"""An evaluation covers all its samples, and the program's collate function does not mix them."""

from types import SimpleNamespace

import numpy as np
import pytest

from workers.common.messages.reason import kind_of
from workers.compute.engine.evaluation import evaluate
from workers.data.arrangement import arrange_data, list_data_notes, may_differ_from_release
from workers.data.feed import Feed
from workers.program import Evaluation, Program

X = np.arange(1, 23, dtype=np.float32).reshape(11, 2)
Y = np.arange(11, dtype=np.int32) % 3
BATCH = 4


def convert(items):
    inputs, labels = zip(*items, strict=True)
    return np.stack(inputs) / 2, np.eye(3, dtype=np.float32)[list(labels)]


def mix(items):
    share = np.float32(np.random.beta(1, 1) if np.random.rand() < 0.3 else 1)
    return tuple(share * column + (1 - share) * column[::-1] for column in convert(items))


def mask(items):
    inputs, labels = convert(items)
    return inputs * (np.random.rand(*inputs.shape) < 0.5), labels


def mix_full_batches(items):
    assert len(items) == BATCH
    return mix(items)


def arrange(collate=None, own=None, **options):
    program = Program(None, list, (X, Y), collate=collate, evaluate=Evaluation((X, Y), ("total",), sum, own), **options)
    return arrange_data(program, shuffle=True, batch=BATCH)


@pytest.mark.parametrize(
    ("collate", "own", "notes"),
    [
        (convert, None, []),
        (mix, None, ["note_collate_unmixed"]),
        (mask, convert, []),
        (mask, None, ["note_collate_random"]),
    ],
)
def test_an_evaluation_is_converted_but_not_mixed(collate, own, notes):
    program = arrange(collate, own)
    assert [*map(kind_of, list_data_notes(program, Feed((X, Y), program, 0), BATCH))] == notes
    feed = Feed((X, Y), program, 0, training=False)
    inputs, labels = map(
        np.concatenate, zip(*(feed.fetch(np.array([n, 10 - n]), 0).arrays for n in range(11)), strict=True)
    )
    assert np.allclose(labels[::2], np.eye(3)[Y])
    assert np.allclose(inputs[::2], X / 2) == (notes != ["note_collate_random"])
    assert may_differ_from_release(program, BATCH) == (collate is mix)


def pick_negatives(items):
    inputs, labels = convert(items)
    return inputs, np.roll(inputs, np.random.randint(1, len(items)), 0), labels


@pytest.mark.parametrize("collate", [mix_full_batches, pick_negatives])
def test_a_collate_that_cannot_be_unmixed_is_kept_with_a_note(collate):
    program = arrange(collate)
    assert [*map(kind_of, list_data_notes(program, Feed((X, Y), program, 0), BATCH))] == ["note_collate_random"]


def test_a_deterministic_collate_may_return_columns_of_objects():
    program = arrange(lambda items: {"x": convert(items)[0], "boxes": [[1], [1, 2]], "info": [{"a": X}, {"a": Y}]})
    assert program.evaluate.collate.decision[1] == []


def run_evaluation(program, compute):
    sizes = set()

    def run_batch(arrays, number):
        sizes.add(len(arrays[0]))
        return (float(compute(arrays[0])),)

    step = SimpleNamespace(model=SimpleNamespace(program=program), evaluate=run_batch)
    return np.sum([record.metrics["total"] for record in evaluate(step, 2, BATCH, (0, 2))], axis=0).tolist(), sizes


def test_all_samples_are_evaluated_even_if_the_network_needs_full_batches():
    assert run_evaluation(arrange(), np.sum) == ([X.sum(), 11], {4, 3})
    assert run_evaluation(arrange(drop_remainder=True), np.sum) == ([X.sum(), 11], {4})


def test_sums_that_couple_samples_leave_out_the_short_batch(caplog):
    assert run_evaluation(arrange(drop_remainder=True), np.max) == ([8 + 16, 8], {4})
    assert "omits its last 3 samples" in caplog.text
