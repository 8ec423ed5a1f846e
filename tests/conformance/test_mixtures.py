"""The reference accepts a mixture's order, and finds each kind of wrong order."""

from types import SimpleNamespace

import pytest

from tests.unit.workers.data.test_mixture import MICRO_BATCHES, SIZE, Tokens, columns, mix
from workers.common.messages.reason import kinds_in
from workers.conformance.samples import Epochs
from workers.program import Program

pytestmark = pytest.mark.mindspore
SOURCES = {"a": columns(0, 30), "b": columns(0, 7), "c": columns(0, 50)}
WEIGHTS = {"a": 0.7, "b": 1 / 3}
PHASES = {20: {"b": 1, "c": 9}}


def compare(dataset, job, *, begin=0, shuffle=True, change=lambda origins: origins):
    """Return the codes of what the reference finds if the program has `dataset`, and the job reads `job`."""
    from workers.conformance.reference.batches import ProgramData
    from workers.conformance.reference.mixtures import compare_sources

    work = SimpleNamespace(shards=MICRO_BATCHES, shard_batch=SIZE, shuffle=shuffle)
    window = change([job.locate(position) for position in range(begin, begin + 400)])
    data = ProgramData(Program(None, list, dataset), 1, is_training=True)
    finding = compare_sources(work, data, Epochs(len(job), [], False, job.sizes, {begin: window}))
    return kinds_in(finding.difference or finding.note) - {"conformance_data", "conformance_training_set"}


def test_a_right_order_agrees():
    for begin, shuffle, weights in ((0, True, WEIGHTS), (101, True, None), (10**12, False, WEIGHTS)):
        stream = mix(SOURCES, weights, PHASES, shuffle=shuffle).train
        assert compare(stream, stream, begin=begin, shuffle=shuffle) == {"conformance_stream_agrees"}
    assert compare(Tokens(0, 9), mix({"default": Tokens(0, 9)}).train) == {"conformance_stream_agrees"}


def test_each_kind_of_wrong_order_is_found():
    stream = mix(SOURCES, WEIGHTS, PHASES).train
    for weights, phases in (({"a": 0.7, "b": 0.4}, PHASES), (WEIGHTS, {21: PHASES[20]}), (WEIGHTS, None)):
        assert compare(stream, mix(SOURCES, weights, phases).train) == {"conformance_source_share"}
    assert "conformance_size" in compare(stream, mix(SOURCES | {"b": columns(0, 6)}, WEIGHTS, PHASES).train)
    assert compare(stream, stream, shuffle=False) == {"conformance_source_order"}
    repeating = [
        lambda origins: [(name, epoch, row // 2) for name, epoch, row in origins],
        lambda origins: [(name, 2 * epoch + row % 2, row) for name, epoch, row in origins],
    ]
    for change in repeating:
        assert compare(stream, stream, change=change) == {"conformance_source_order"}
