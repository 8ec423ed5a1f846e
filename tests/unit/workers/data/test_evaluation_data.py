"""An evaluation covers all its samples, and the program's collate function does not mix them."""

from types import SimpleNamespace

import numpy as np
import pytest

from tests.support.messages import pattern
from workers.common.errors import ProgramError
from workers.common.messages.reason import kind_of
from workers.compute.engine.evaluation import batches_of_each_size, evaluate
from workers.data.arrangement import arrange_data, list_data_notes, may_differ_from_release
from workers.data.evaluation_batches import PREFETCH_SAMPLES, list_metric_names
from workers.data.feed import Feed
from workers.data.mixture import Mixture, NamedParts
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


def mix_distinct(items):
    if len({item[0].tobytes() for item in items}) < len(items):
        raise RuntimeError("a sample is repeated")
    return mix(items)


def test_the_check_of_a_mixture_accepts_a_collate_that_needs_distinct_samples():
    feed = Feed(Mixture({"only": [*zip(X, Y, strict=True)]}), arrange(mix_distinct), 0)
    assert len(feed.fetch(np.arange(BATCH), 0).arrays[0]) == BATCH


@pytest.mark.parametrize("collate", [mix_full_batches, pick_negatives, mix_distinct])
def test_a_collate_that_cannot_be_unmixed_is_kept_with_a_note(collate):
    program = arrange(collate)
    assert [*map(kind_of, list_data_notes(program, Feed((X, Y), program, 0), BATCH))] == ["note_collate_random"]


def test_a_deterministic_collate_may_return_columns_of_objects():
    program = arrange(lambda items: {"x": convert(items)[0], "boxes": [[1], [1, 2]], "info": [{"a": X}, {"a": Y}]})
    assert program.evaluate.collate.decision[1] == []


def run_evaluation(program, compute):
    sizes = set()

    def run_batch(arrays, number, keep_outputs, samples):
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


class Remote(list):
    """A source whose samples all have its length as their value, and which records what is announced."""

    def __init__(self, length):
        super().__init__([(np.float32(length),)] * length)
        self.announced = set()

    def prefetch(self, indices):
        self.announced.update(indices)


def evaluate_parts(sources, workers, on_batch, **options):
    program = Program(None, list, (X, Y), evaluate=Evaluation(NamedParts(sources), ("total",), sum), **options)

    def run_batch(arrays, number, keep_outputs, samples):
        on_batch(arrays[0])
        return (float(arrays[0].sum()),)

    step = SimpleNamespace(model=SimpleNamespace(program=program), evaluate=run_batch)
    return program, evaluate(step, 2, BATCH, workers)


@pytest.mark.parametrize("drop_remainder", [False, True])
def test_no_batch_spans_two_parts_and_each_size_is_compiled(drop_remainder):
    sources = {"a": Remote(6), "empty": Remote(0), "b": Remote(1), "c": Remote(7), "d": Remote(4)}
    batches = []
    program, records = evaluate_parts(sources, (0, 2), batches.append, drop_remainder=drop_remainder)
    assert [record.metrics for record in records] == [
        {"total": (37, 7), "total/a": (36, 6), "total/b": (1, 1)},
        {"total": (65, 11), "total/c": (49, 7), "total/d": (16, 4)},
    ]
    assert all(len(set(batch)) == 1 for batch in batches)
    compiled = {len(arrays[0]) for arrays in batches_of_each_size(program, BATCH)}
    assert compiled == {*map(len, batches)} == ({4} if drop_remainder else {1, 2, 3, 4})
    assert list_metric_names(program.evaluate) == ["eval_total", *(f"eval_total/{name}" for name in "abcd")]


def test_a_rank_prefetches_only_its_own_samples_and_not_all_at_once():
    source = Remote(1000)
    counts = []
    evaluate_parts({"a": source}, (1, 2), lambda _: counts.append(len(source.announced)))
    assert counts[:2] == [PREFETCH_SAMPLES + BATCH, PREFETCH_SAMPLES + 2 * BATCH]
    assert source.announced == set(range(500, 1000))


def test_a_part_may_not_make_a_metric_name_too_long_for_the_store():
    with pytest.raises(ProgramError, match=pattern("refused_metric", length=125)):
        list_metric_names(Evaluation(NamedParts({"p" * 64: Remote(1)}), ("m" * 60,), sum))
