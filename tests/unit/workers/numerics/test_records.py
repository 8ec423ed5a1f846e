"""The arrays of a step's micro-batch records give the same bits as the arithmetic of release 0.4.0 on each record."""

import math
import random
import struct
from array import array

import numpy as np
import pytest

from tests.unit.workers.collectives.test_collectives import members, together
from workers.collectives.reduce import create_all_reduce
from workers.common.wire.headers import Header, MicroBatchRecord
from workers.numerics.flat_buffer import aligned_zeros, lay_out
from workers.numerics.mesh import find_groups
from workers.numerics.metrics import aggregate_metrics
from workers.numerics.records import NO_RECORDS, StepRecords, pack_records
from workers.numerics.reduction import tree_sum
from workers.numerics.state import ids_digest, pack_sample_ids

EXTREMES = (0.0, -0.0, 1e300, 1.7e308, math.inf, -math.inf, math.nan)


def draw_records(draw, count, extreme_share):
    def draw_number():
        is_extreme = draw.random() < extreme_share
        return draw.choice(EXTREMES) if is_extreme else draw.uniform(-1, 1) * 10 ** draw.randrange(-8, 8)

    for index in range(count):
        names = ["always", *draw.sample(["a", "b", "tokens_seen", "损失"], draw.randrange(3))]
        metrics = {name: (draw_number(), draw_number()) for name in draw.sample(names, len(names))}
        numbers = index, draw.randrange(1, 99), draw_number(), draw_number()
        yield MicroBatchRecord(*numbers, ids_digest(np.array([index])), metrics, draw.choice([None, 0, 4096]))


def average(pairs):
    total, weight = map(tree_sum, zip(*pairs, strict=True))
    return total / weight if weight else math.nan


def describe(metrics):
    return [(name, value.hex()) for name, value in metrics.items()]


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("extreme_share", [0, 0.05, 1])
@pytest.mark.parametrize("count", [1, 2, 7, 100])
def test_results_do_not_depend_on_which_rank_sends_a_record(count, extreme_share):
    draw = random.Random(f"{count} {extreme_share}")
    records = [*draw_records(draw, count, extreme_share)]
    shuffled = draw.sample(records, count)
    found = StepRecords(packed for rank in range(3) for packed in pack_records(shuffled[rank::3]))

    expected = {"loss": average((each.loss, each.weight) for each in records)}
    if counts := [each.tokens for each in records if each.tokens is not None]:
        expected["tokens"] = float(sum(counts))
    for name in sorted({name for each in records for name in each.metrics}):
        expected[name] = average(each.metrics[name] for each in records if name in each.metrics)
    assert describe(aggregate_metrics(found)) == describe(expected)
    assert found.weight.hex() == tree_sum([each.weight for each in records]).hex()
    assert found.samples == sum(each.samples for each in records)
    assert found.pack_mean_losses() == array("f", [each.loss / (each.weight or 1) for each in records]).tobytes()
    assert found.pack_sample_ids() == pack_sample_ids(each.ids for each in records)
    assert str(found.list_losses()) == str([(each.micro_batch, each.loss, each.weight) for each in records])


def test_the_ledger_hashes_each_index_in_four_bytes():
    assert pack_sample_ids([b"x", b"y"]) == struct.pack(">IcIc", 0, b"x", 1, b"y")


def test_an_evaluation_without_samples_has_no_metrics():
    assert aggregate_metrics(NO_RECORDS, "eval_") == {}
    assert (bool(NO_RECORDS), NO_RECORDS.weight) == (False, 0.0)


def test_the_first_micro_batch_with_an_unmasked_non_finite_column_is_found():
    columns = {4: (0, 2), 1: (0,), 0: (), 3: (1,)}
    records = [MicroBatchRecord(index, 1, 0.0, 1.0, b"", {}, None, each) for index, each in columns.items()]
    found = StepRecords(pack_records(records))
    assert found.non_finite_columns == {0, 1, 2}
    assert [found.find_non_finite(masked) for masked in (set(), {0}, {0, 1})] == [1, 3, 4]


@pytest.mark.parametrize("count", [1, 6, 21])
def test_a_grid_without_gradients_sends_only_headers(count):
    """With 21 members, the last round forwards more headers than its receivers lack."""

    def act(rank, group):
        reduce = create_all_reduce(rank.plan, group, find_groups(rank.plan, rank.rank), lay_out([]), aligned_zeros)
        records = pack_records([MicroBatchRecord(rank.rank, 1, 0.0, 2.0, b"", {})])
        header = Header(0, 0, 1, False, bytes(rank.rank), records)
        exchanges = []
        exchange = group.exchange
        group.exchange = lambda *arguments: exchanges.append(arguments[0]) or exchange(*arguments)
        totals = reduce.collect(header, count, {(rank.rank, rank.rank + 1): aligned_zeros(0)})
        reduce.finish(totals, aligned_zeros(0))
        has_headers = all(message.header for outgoing in exchanges for message in outgoing.values())
        return [len(each.state) for each in totals.headers], totals.weight, has_headers

    with members(count, count, is_grid=True) as ranks:
        assert together(ranks, act) == [([*range(count)], 2.0 * count, True)] * count
