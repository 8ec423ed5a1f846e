"""Data that changes with what has been read is refused, from whichever epoch on. Other state is accepted."""

import functools
import itertools
import logging
import multiprocessing
import time

import numpy as np
import pytest

from tests.elastic.test_data import WHERE, Logging, divide
from tests.support.messages import pattern
from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason, error_code, kind_of
from workers.data.pipeline import Pipeline

ds = pytest.importorskip("mindspore.dataset")
pytestmark = pytest.mark.mindspore
ROWS = 300
EPOCHS = 14
LATE = 10
"""The epoch from which the schedules change the samples."""


def check(build):
    from workers.compute.elastic.data_state import refuse_data_state

    ds.config.set_seed(1)
    data = divide(lambda *_: build.batch(4), 1)
    refuse_data_state(data.dataset, None, EPOCHS * data.batch_count, WHERE)


class Source:
    """Calls a function of itself and the index, which says whether the schedule has begun."""

    def __init__(self, is_late):
        self.is_late = is_late
        self.calls = 0
        self.epoch = 0
        self.size = 1
        self.records = [{"label": index} for index in range(8)]
        self.visits = np.zeros(ROWS, np.int64)
        self.counts = [0] * ROWS
        self.seen = []
        self.cache = {}
        self.shared = multiprocessing.Value("i", 0)
        self.order = [*map(str, range(8))]
        self.slots = [None] * ROWS
        self.draw = functools.cache(lambda index: np.random.rand())
        self.ticks = itertools.count()

    def __len__(self):
        return ROWS

    def __getitem__(self, index):
        return np.float32(index + self.is_late(self, index))


def count_calls(source, index):
    source.calls += 1
    return source.calls > LATE * ROWS


def count_first_rows(source, index):
    source.epoch = source.epoch + (index == 0)
    return source.epoch > LATE


def count_wraps(source, index):
    source.calls += 1
    if source.calls == ROWS:
        source.calls = 0
        source.epoch += 1
    return source.epoch >= LATE


def count_in_array(source, index):
    source.visits[index] += 1
    return source.visits[index] > LATE


def count_in_list(source, index):
    source.counts[index] += 1
    return source.counts[index] > LATE


def count_in_dict(source, index):
    source.cache[index] = source.cache.get(index, 0) + 1
    return source.cache[index] > LATE


def count_by_length(source, index):
    source.seen.append(index)
    return len(source.seen) > LATE * ROWS


def count_with_iterator(source, index):
    return next(source.ticks) > LATE * ROWS


def count_for_one_epoch(source, index):
    source.calls += 1
    return source.calls // ROWS == LATE


def count_in_shared_memory(source, index):
    source.shared.value += 1
    return source.shared.value > LATE * ROWS


def reorder_after_last_row(source, index):
    if index == ROWS - 1:
        source.order.append(source.order.pop(0))
    return int(source.order[0])


def rescale_periodically(source, index):
    source.calls += 1
    if source.calls % 1009 == 0:
        source.size = 2
    return source.size


def number_new_words(source, index):
    return source.cache.setdefault(f"word {index}", len(source.cache))


def track_maximum(source, index):
    source.size = max(source.size, index)
    return source.size


def draw_size_in_first_row(source, index):
    if index == 0:
        source.size = np.random.randint(1000)
    return source.size


def cache_in_dict(source, index):
    return source.cache.setdefault(index, np.random.rand())


def cache_in_slots(source, index):
    source.slots[index] = source.slots[index] or np.random.rand()
    return source.slots[index]


def cache_by_decorator(source, index):
    return source.draw(index)


def keep_statistics(source, index):
    source.calls += 1
    source.visits[index] += 1
    source.seen.append(index)
    source.epoch = index
    return source.cache.setdefault(index, index % 2)


SCHEDULES = {
    count_calls: "calls",
    count_first_rows: "epoch",
    count_wraps: "epoch",
    count_in_array: "visits",
    count_in_list: "counts",
    count_in_dict: "cache",
    count_by_length: "seen",
    count_with_iterator: "ticks",
    count_for_one_epoch: "calls",
    count_in_shared_memory: "shared",
    reorder_after_last_row: "order",
    number_new_words: "cache",
    track_maximum: "size",
    draw_size_in_first_row: "size",
}


@pytest.mark.parametrize("schedule", SCHEDULES)
def test_a_counter_in_a_source_is_refused_before_the_training(schedule):
    with pytest.raises(ProgramError, match=pattern("elastic_data_state")) as caught:
        check(ds.GeneratorDataset(Source(schedule), ["a"]))
    assert f"source.{SCHEDULES[schedule]}" in str(caught.value)


@pytest.mark.parametrize("schedule", [count_calls, count_first_rows, count_wraps])
def test_a_schedule_that_begins_long_after_the_job_is_accepted(schedule, monkeypatch):
    monkeypatch.setitem(globals(), "LATE", 4 * EPOCHS)
    check(ds.GeneratorDataset(Source(schedule), ["a"]))


class Timing(ds.DSCallback):
    def __init__(self):
        super().__init__()
        self.times = []

    def ds_epoch_begin(self, context):
        self.times.append(time.time())
        logging.getLogger("data").info("epoch %d", context.cur_epoch_num)


class Fading(ds.DSCallback):
    def __init__(self, scales):
        super().__init__()
        self.scales = scales

    def ds_epoch_begin(self, context):
        self.scales.append(0.5)


class Postponing(ds.DSCallback):
    def ds_epoch_begin(self, context):
        global LATE  # noqa: PLW0603 - as a script does
        LATE += 1


def test_a_dataset_callback_is_refused_only_if_it_can_change_the_data():
    scales = [1.0]

    def rows(callback):
        return ds.NumpySlicesDataset(np.arange(8), ["a"]).map(lambda a: a * scales[-1] + LATE, callbacks=callback)

    check(rows(Timing()))
    check(rows(Logging()))
    for callback in (Fading(scales), Postponing()):
        with pytest.raises(ProgramError) as caught:
            check(rows(callback))
        assert error_code(Reason.from_error(caught.value).parts) == "elastic_dataset_callback"


def test_a_cache_is_refused_only_if_it_keeps_random_results():
    for function in (cache_in_dict, cache_in_slots, cache_by_decorator):
        with pytest.raises(ProgramError, match=pattern("elastic_data_cache")):
            check(ds.GeneratorDataset(Source(function), ["a"]))
    cached = Source(lambda source, index: source.cache.setdefault(index, index) + np.random.rand())
    check(ds.GeneratorDataset(cached, ["a"]))


def test_caches_and_statistics_are_accepted():
    source = Source(keep_statistics)
    check(ds.GeneratorDataset(source, ["a"]))
    assert 0 < source.calls < ROWS


def shift_a_copy(source, index):
    record = dict(source.records[index % 8])
    record["label"] += source.records[0]["label"]
    return record["label"]


def limit_errors(source, index):
    if source.calls > 5:
        raise RuntimeError("too many damaged files")
    if index < 0:
        source.calls += 1
    return 0


def cache_with_flags(source, index):
    if not source.visits[index]:
        source.visits[index] = 1
        source.cache[index] = index % 2
    return source.cache[index]


@pytest.mark.parametrize("function", [shift_a_copy, limit_errors, cache_with_flags])
def test_the_checks_accept_a_source_without_a_schedule_and_leave_it_intact(function):
    source = Source(function)
    check(ds.GeneratorDataset(source, ["a"], shuffle=False))
    assert [source[index] for index in range(ROWS)] == [Source(function)[index] for index in range(ROWS)]


def convert_once(source, index):
    if index not in source.cache:
        source.visits[index] += 1
        source.cache[index] = True
    return source.visits[index]


@pytest.mark.parametrize("copied_bytes", [0, 1 << 20])
def test_a_row_that_is_converted_in_place_once_is_not_converted_again(copied_bytes, monkeypatch):
    monkeypatch.setattr("workers.compute.elastic.data_state.MAX_COPIED_BYTES", copied_bytes)
    source = Source(convert_once)
    check(ds.GeneratorDataset(source, ["a"], shuffle=False))
    assert [source[index] for index in range(ROWS)] == [index + 1 for index in range(ROWS)]


def test_stored_rows_that_the_checks_cannot_restore_are_not_trained_on(monkeypatch):
    monkeypatch.setattr("workers.compute.elastic.data_state.MAX_MEASURED_ROWS", ROWS - 1)
    source = Source(convert_once)
    source.visits = [0] * ROWS
    with pytest.raises(ProgramError, match=pattern("elastic_data_state")):
        check(ds.GeneratorDataset(source, ["a"], shuffle=False))


def test_a_source_may_keep_an_npz_file_open(tmp_path):
    np.savez(tmp_path / "rows.npz", rows=np.arange(ROWS))
    with np.load(tmp_path / "rows.npz") as file:
        check(ds.GeneratorDataset(Source(lambda source, index: file["rows"][index]), ["a"]))


def test_a_counter_that_periodically_changes_a_setting_is_refused():
    """The message names either, since a trial of the counter may also hit the period."""
    with pytest.raises(ProgramError, match=r"source\.(calls|size)"):
        check(ds.GeneratorDataset(Source(rescale_periodically), ["a"]))


def test_a_source_that_scales_its_stored_rows_is_refused():
    table = np.ones(ROWS)

    def scale_in_place(source, index):
        table[index] *= 1 + (index > 100)
        return table[index]

    with pytest.raises(ProgramError, match=pattern("refused_reread")):
        check(ds.GeneratorDataset(Source(scale_in_place), ["a"], shuffle=False))


def test_counters_in_transforms_and_samplers_are_refused():
    calls = 0

    def fade(column, *_):
        nonlocal calls
        calls += 1
        return column if calls < LATE * ROWS // 4 else np.negative(column)

    class Counting:
        passes = 0

        def __iter__(self):
            Counting.passes += 1
            return iter(range(ROWS))

    def rows(**options):
        return ds.NumpySlicesDataset(np.arange(1, ROWS + 1), ["a"], **options)

    per_batch = rows().batch(1, per_batch_map=lambda a, info: (fade(a),), input_columns=["a"])
    for pipeline in (rows().map(fade), per_batch, rows(sampler=Counting())):
        calls = 0
        with pytest.raises(ProgramError, match=pattern("elastic_data_state")):
            check(pipeline)


class Curriculum:
    def __init__(self, late):
        self.late = late
        self.passes = 0

    def __len__(self):
        return 8

    def __iter__(self):
        yield from (np.float32(row + (self.passes == self.late)) for row in range(8))
        self.passes += 1


def test_every_pass_of_a_generator_that_the_job_uses_is_checked():
    check(ds.GeneratorDataset(Curriculum(EPOCHS), ["a"]))
    with pytest.raises(ProgramError, match=pattern("refused_generator_pass", number=str(EPOCHS))) as caught:
        check(ds.GeneratorDataset(Curriculum(EPOCHS - 1), ["a"]))
    assert error_code(Reason.from_error(caught.value).parts) == "refused_generator_pass"


def test_a_program_fails_in_the_epoch_in_which_its_generator_changes():
    pipeline = Pipeline(ds.GeneratorDataset(Curriculum(3), ["a"]))
    pipeline.select_epoch(2)[0]
    with pytest.raises(ProgramError, match=pattern("refused_generator_pass", number="4")):
        pipeline.select_epoch(3)[0]


def test_a_program_is_told_that_its_dataset_callback_is_not_called():
    pipeline = Pipeline(ds.NumpySlicesDataset(np.arange(4), ["a"]).map(abs, callbacks=Logging()))
    assert [*map(kind_of, pipeline.list_notes())] == ["note_dataset_callback"]
