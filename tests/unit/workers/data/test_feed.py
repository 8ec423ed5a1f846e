"""Sample reading and collation for the supported dataset types."""

import os
import random
from collections import namedtuple
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from tests.support.messages import pattern
from workers.common.errors import ProgramError
from workers.common.messages.reason import kind_of
from workers.data.arrangement import arrange_data, list_data_notes
from workers.data.collate import bind_keywords, find_keywords
from workers.data.dataset import as_indexable
from workers.data.feed import Feed
from workers.data.seeding import GENERATOR_MONITOR
from workers.program import Context, Evaluation, Program
from workers.rank_hooks import RankHooks

X = np.arange(40, dtype=np.float32).reshape(10, 4)
Y = np.arange(10, dtype=np.int32)
LOSS = max
"""A placeholder, because only the presence of a loss matters."""


def feed(dataset: Any, **parts: Any) -> Feed:
    program = replace(Program(None, list, dataset, LOSS), **parts)
    return Feed(dataset, program, seed=5)


def batch(dataset: Any, **parts: Any) -> list[Any]:
    return [array.tolist() for array in feed(dataset, **parts).fetch(np.array([7, 2]), 0).arrays]


class Array:
    """Another library's array."""

    def __init__(self, values: Any) -> None:
        self.values = values
        self.shape = values.shape
        self.dtype = values.dtype

    def __len__(self) -> int:
        return len(self.values)

    def __getitem__(self, index: int) -> Any:
        return self.values[index]


@pytest.mark.slow
def test_columns_are_accepted_in_any_container() -> None:
    import pandas as pd

    table = pd.DataFrame(X.astype(np.float64), columns=list("abcd"))
    wanted = batch((X, Y))
    for dataset in (
        (X.tolist(), Y.tolist()),
        [X, Y],
        (Array(X), Array(Y)),
        (table, pd.Series(Y.astype(np.int64))),
        {"x": X, "y": Y},
        {"x": X.tolist(), "y": table["a"] // 4},
    ):
        assert batch(dataset) == wanted, dataset
    types = [array.dtype for array in feed((table, Y.tolist())).fetch(Y[:2], 0).arrays]
    assert types == [np.float32, np.int32], "as MindSpore's layers and losses take them"


def test_rows_in_a_list_are_samples() -> None:
    assert feed([*X, *X]).length == 20
    assert feed(list(zip(X, Y, strict=True))).length == 10
    assert feed([[1, 2, 3], [4, 5, 6]]).length == 2
    assert batch(list(zip(X, Y.tolist(), strict=True))) == batch((X, Y))


def test_arrays_in_a_tuple_are_columns_however_few_samples_they_have() -> None:
    few = feed((X[:1], Y[:1]))
    assert few.length == 1
    assert [array.shape for array in few.fetch(np.array([0]), 0).arrays] == [(1, 4), (1,)]


def test_jobs_of_older_releases_find_the_same_data() -> None:
    """Older jobs store a digest of these values, in which a NumPy row is wrapped in a tuple."""
    assert [type(feed(dataset).sample(3)) for dataset in (X, (X, Y), Array(X))] == [tuple, tuple, np.ndarray]


def test_an_item_of_one_array_is_its_row() -> None:
    seen = []

    def note(item: Any, rng: Any) -> Any:
        seen.append(np.shape(item))
        return item

    alone, in_a_tuple = (batch(dataset, transform=note) for dataset in (X, (X,)))
    assert (seen[0], seen[-1]) == ((4,), (1, 4))
    assert alone == in_a_tuple == batch(X)


def test_no_named_column_is_dropped_or_guessed_without_a_note() -> None:
    def list_notes(construct: Any, names: str, **parts: Any) -> list[str]:
        reader = feed(dict.fromkeys(names.split(), X), network=SimpleNamespace(construct=construct), **parts)
        reader.fetch(np.array([0]), 0)
        return [kind_of(note) for note in reader.column_notes or []]

    assert list_notes(lambda ids, mask=None: 0, "label mask ids") == []
    assert list_notes(lambda ids, mask=None: 0, "ids maks", loss=None) == ["note_unused_columns"]
    assert list_notes(lambda ids, mask=None: 0, "ids maks") == ["note_label_column"]
    assert list_notes(lambda a, b: 0, "ids mask label") == ["note_columns_in_order"]
    assert list_notes(lambda ids, **kwargs: 0, "ids index", loss=None) == ["note_unused_columns"]
    assert list_notes(lambda ids, **kwargs: kwargs, "ids label") == []
    for construct in (lambda ids, *, mask=None: 0, lambda ids, **kwargs: kwargs, lambda **batch: lambda: batch):
        with pytest.raises(ProgramError, match=pattern("refused_keyword_columns")):
            list_notes(construct, "ids mask", loss=None)


def test_named_columns_map_to_network_arguments() -> None:
    def construct(ids: Any, mask: Any, kind: Any = None) -> None:
        """See nn.Cell."""

    network = SimpleNamespace(construct=construct)
    rows = [{"text": f"no. {y}", "label": int(y), "mask": x > 9, "ids": x} for x, y in zip(X, Y, strict=True)]
    wanted = batch((X, X > 9, Y))
    assert batch(rows, network=network) == wanted
    assert batch({"label": Y, "mask": X > 9, "ids": X}, network=network) == wanted
    assert (
        batch(
            X,
            network=network,
            collate=lambda items: {"mask": np.stack(items) > 9, "label": [7, 2], "ids": np.stack(items)},
        )
        == wanted
    )
    assert batch(rows, network=network, loss=None) == wanted[:2], "without a loss nothing takes the label"
    with pytest.raises(ProgramError, match=pattern("refused_parts")):
        batch([row | {"weight": 1.0} for row in rows], network=network)
    with pytest.raises(ProgramError, match=r"column 0 .* a sample is text"):
        batch(rows)


def test_named_columns_may_skip_optional_parameters() -> None:
    def call(construct: Any, names: str, **parts: Any) -> tuple[Any, list[int]]:
        """Return what the network gets, and the values of all columns. Each holds its position in `names`."""
        columns = {name: np.full(4, place) for place, name in enumerate(names.split())}
        given = Program(SimpleNamespace(construct=construct), list, as_indexable(columns), **parts)
        program = arrange_data(given, shuffle=True, batch=2)
        values = [int(array[0]) for array in Feed(program.dataset, program, 0).fetch(np.array([0]), 0).arrays]
        network = bind_keywords(construct, find_keywords(program, is_training=True))
        return network(*values[: -1 if parts else None]), values

    def model(ids: Any, mask: Any = None, kinds: Any = None, labels: Any = None) -> Any:
        return ids, mask, kinds, labels

    assert call(model, "labels ids") == ((1, None, None, 0), [1, 0])
    assert call(model, "kinds labels ids") == ((2, None, 0, 1), [2, 0, 1])
    assert call(model, "kinds labels ids", loss=abs) == ((2, None, 0, None), [2, 0, 1])
    assert call(model, "label kinds ids", loss=abs) == ((2, None, 1, None), [2, 1, 0])
    early_label = call(lambda ids, labels=None, mask=None: (ids, labels, mask), "ids labels mask", loss=abs)
    assert early_label == ((0, None, 2), [0, 2, 1]), "the loss gets the labels, and not the last parameter's column"
    for construct, names, parts in (
        (lambda ids, mask, labels=None: 0, "ids labels", {}),
        (lambda ids, mask=None, labels=None, /: 0, "ids labels", {}),
        (model, "ids maks labels", {"loss": abs}),
    ):
        with pytest.raises(ProgramError, match=pattern("refused_parts")):
            call(construct, names, **parts)
    rows = [{"ids": 0, "mask": 1}, {"ids": 0, "labels": 1}]
    program = arrange_data(Program(SimpleNamespace(construct=model), list, rows), shuffle=True, batch=1)
    with pytest.raises(ProgramError, match=pattern("refused_varying_columns", found="labels")):
        Feed(rows, program, 0).fetch(np.array([1]), 0)


@pytest.mark.parametrize(
    ("parameters", "fields", "has_loss", "code"),
    [
        ("ids, mask", "ids mask label", True, ""),
        ("x", "image label", True, ""),
        ("x, mask=None, gt=None", "x gt", True, ""),
        ("source, decoded", "source target label", True, ""),
        ("x, y", "x y weight", True, ""),
        ("ids, mask", "mask ids label", True, "refused_column_order"),
        ("ids, mask, extra", "mask ids other answer", True, "refused_column_order"),
        ("image", "label image", True, "refused_column_order"),
        ("ids, mask=None, labels=None", "ids labels", False, "refused_column_order"),
        ("ids, mask=None, labels=None", "ids labels mask", True, "refused_column_order"),
        ("x", "label image", True, "note_column_order"),
        ("tokens, mask", "mask ids label", True, "note_column_order"),
        ("x", "noisy x", True, "note_column_order"),
        ("x", "y x", True, "note_column_order"),
    ],
)
def test_an_order_that_contradicts_the_names_is_never_silent(parameters, fields, has_loss, code) -> None:
    def judge(dataset: Any, **parts: Any) -> str:
        reader = feed(dataset, network=network, loss=abs if has_loss else None, **parts)
        try:
            reader.fetch(np.array([0]), 0)
        except ProgramError as error:
            return kind_of(error.args[0])
        return "".join(map(kind_of, reader.column_notes))

    network = SimpleNamespace(construct=eval(f"lambda {parameters}: 0"))
    named = namedtuple("Named", fields)
    columns = named(*[X] * len(named._fields))
    rows = [named(*row) for row in zip(*columns, strict=True)]
    assert judge(columns) == judge(rows) == judge(X, collate=lambda _: named(*[X[:1]] * len(columns))) == code
    assert judge(columns, transform=lambda row, _: row) == (code and "note_column_order"), "it may reorder them"


def test_an_evaluation_table_has_the_column_order_of_the_training_table() -> None:
    class Table(Array):
        def __init__(self, columns: str) -> None:
            super().__init__(X)
            self.columns = columns.split()

        def to_numpy(self) -> Any:
            return X

    def list_notes(columns: str) -> list[Any]:
        evaluation = Evaluation(as_indexable((Table(columns), Y)))
        program = Program(None, list, as_indexable((Table("a b c d"), Y)), abs, evaluate=evaluation)
        return list_data_notes(program, Feed(program.dataset, program, 0), 2)

    assert list_notes("a b c d") == []
    with pytest.raises(ProgramError, match=pattern("refused_column_orders", one="b, d", other="d, b")):
        list_notes("a d c b")


def test_what_cannot_be_stacked_is_named() -> None:
    for dataset, words in (
        ([(x, str(y)) for x, y in zip(X, Y, strict=True)], r"column 1 .* a sample is text.*collate\(items\)"),
        ([(x, None) for x in X], r"column 1 .* a sample is a NoneType"),
        ([X[0, : 1 + y % 4] for y in range(10)], r"different shapes \(\(3,\), \(4,\)\); pad it.*collate"),
    ):
        with pytest.raises(ProgramError, match=words):
            batch(dataset)


def test_transform_may_modify_its_input() -> None:
    def double(item: Any, rng: Any) -> Any:
        item[0][...] *= 2
        return item

    x = X.copy()
    for dataset in ((x, Y), list(zip(x, Y, strict=True))):
        assert batch(dataset, transform=double) == batch((X * 2, Y))
        assert np.array_equal(x, X)


def own_draws(generator: Any, share: float = 1.0, seeded: bool = False) -> Any:
    """Return a transform that samples a random number for every item, and modifies some items with it."""

    def transform(item: Any, rng: Any) -> Any:
        if seeded:
            generator.seed(int(item[0]))
        return item * (1 + (generator.random() < share) * generator.random())

    return transform


@pytest.mark.slow
def test_user_rng_is_refused_if_it_affects_the_result() -> None:
    GENERATOR_MONITOR.begin(nullcontext)
    for generator in (np.random.default_rng(3), np.random.RandomState(3), random.Random(3)):
        read = feed(np.ones((1000, 1)), transform=own_draws(generator, share=0.002))
        with pytest.raises(ProgramError, match=pattern("refused_reread")):  # noqa: PT012
            for first in range(0, 1000, 8):
                read.fetch(np.arange(first, first + 8), 0)
    batch(X, transform=own_draws(random.Random(3), seeded=True))


def test_hidden_randomness_is_detected_without_side_effects() -> None:
    context = Context(0, {}, Path(), hooks := RankHooks())
    GENERATOR_MONITOR.begin(hooks.aside)

    def noted(item: Any, rng: Any) -> Any:
        context.metric("mean", item.mean())
        return item

    read = feed(X, transform=noted)
    for _ in range(4):
        read.fetch(np.array([0]), 0)
        assert hooks.take_metrics() == {"mean": (1.5, 1.0)}
    hidden = feed(X, transform=lambda item, rng: item + os.urandom(1)[0])
    with pytest.raises(ProgramError, match=pattern("refused_reread")):  # noqa: PT012
        for _ in range(64):
            hidden.fetch(Y, 0)


def test_numpy_and_random_are_seeded_per_sample() -> None:
    def drawn(item: Any, rng: Any) -> Any:
        return np.array([np.random.rand(), random.random()])

    one = feed(X, transform=drawn)
    two = feed(X, transform=drawn)
    whole = one.fetch(Y, 1).arrays[0]
    assert np.array_equal(two.fetch(Y[4:6], 1).arrays[0], whole[4:6])
    assert not np.array_equal(two.fetch(Y[4:6], 2).arrays[0], whole[4:6])
    assert len(np.unique(whole)) == 20
