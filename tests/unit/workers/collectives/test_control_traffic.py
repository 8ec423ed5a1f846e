"""The exchange of tensor names and gradient statistics: its size, and its results in any layout."""

import math
import random
import struct
import threading
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from fractions import Fraction
from functools import partial
from types import SimpleNamespace

import pytest

from benchmarks.studies.rehearsal.tensors import Model, place_weights
from tests.unit.workers.collectives.test_collectives import members, together
from workers.collectives.gather import gather_bytes
from workers.collectives.reduce import create_all_reduce
from workers.common.wire.headers import Header, MicroBatchRecord
from workers.common.wire.protocol import AnomalyPolicy, Layout, Member, Plan, encode
from workers.numerics.clipping import add_squares, condense_squares
from workers.numerics.digests import NON_FINITE, add_digests, find_block
from workers.numerics.flat_buffer import aligned_zeros, lay_out
from workers.numerics.mesh import find_groups
from workers.numerics.records import StepRecords, pack_records
from workers.numerics.update_stats import LocalStats, UpdateStats
from workers.rank.membership.step_commit import StepCommit
from workers.rank.membership.tensor_names import TensorNames
from workers.rank.telemetry.step_monitor import StepMonitor

HEADER = Header(0, 0, 1, False, b"", ())
RECORDS = StepRecords(pack_records([MicroBatchRecord(0, 1, 0.5, 1.0, b"", {})]))


def gather_in_memory(count, act):
    """Run `act(rank, reduce)` on one thread per member. Return the results, and the bytes of each all-gather."""
    headers = [None] * count
    barrier = threading.Barrier(count, timeout=60)
    sizes = []

    def gather_headers(rank, header):
        headers[rank] = header
        barrier.wait()
        gathered = tuple(headers)
        if barrier.wait() == 0:
            sizes.append(len(encode(gathered)))
        return gathered

    def run(rank):
        return act(rank, SimpleNamespace(gather_headers=partial(gather_headers, rank)))

    with ThreadPoolExecutor(count) as pool:
        return [*pool.map(run, range(count))], sizes


def build_plan(ranks, layout):
    return Plan("job", 1, 1, tuple(Member(rank, rank, "", 0, 1) for rank in range(ranks)), "", None, layout=layout)


def draw_stats(names, seed=0):
    draw = random.Random(seed)
    squares = {name: draw.random() * 10 ** draw.randrange(-8, 8) for name in names}
    return LocalStats(squares, None, {name: draw.getrandbits(63) | 1 for name in names})


def select(stats, names):
    squares = {name: stats.squares[name] for name in names}
    return LocalStats(squares, None, {name: stats.digests[name] for name in names})


def merge_by_name(all_stats):
    """Return the squared norm and the blocks' digests as release 0.4.0 computed them, from all ranks' dicts."""
    copies = defaultdict(set)
    for stats in all_stats:
        for name, digest in stats.digests.items():
            copies[name].add(digest)
    blocks = defaultdict(int)
    for name, digests in copies.items():
        blocks[find_block(name)] += NON_FINITE if NON_FINITE in digests else add_digests(digests)
    squares = add_squares({name: value for stats in all_stats for name, value in stats.squares.items()})
    return struct.pack("d", squares), [add_digests([blocks[name]]) for name in sorted(blocks)]


def describe(stats):
    return struct.pack("d", stats.squares), [add_digests([digest]) for digest in stats.blocks]


def agree(all_stats, layout):
    plan = build_plan(len(all_stats), layout)

    def act(rank, reduce):
        names = [*all_stats[rank].digests][:: 1 if rank % 2 else -1]  # the statistics may have another order
        tensors = TensorNames(names, names, names, ()).exchange(plan, rank, partial(gather_bytes, reduce, HEADER))
        commit = StepCommit()
        commit.agree(HEADER, reduce, tensors.table, RECORDS, all_stats[rank])
        return commit.stats

    return gather_in_memory(len(all_stats), act)


NAMES = [
    *(f"layers.{layer}.{cell}" for layer in (1, 2, 10) for cell in ("a.weight", "a.bias", "0.weight", "norm")),
    *("layers.1", "layers.1x.weight", "layers.weight", "layers.1/.weight", "scale", "head.a", "head.b.c", "head.d"),
]


@pytest.mark.parametrize("wrong_copies", [0, 1, 3])
@pytest.mark.parametrize("seed", range(6))
def test_the_norm_and_the_digests_are_those_of_a_merge_by_name(seed, wrong_copies):
    draw = random.Random(seed)
    true = draw_stats(NAMES, seed)
    partitions = [draw.sample(NAMES, size) for size in (len(NAMES) - seed, 9, 0)]
    all_stats = [select(true, names) for names in partitions * 2]
    for stats in draw.sample([each for each in all_stats if each.digests], wrong_copies):
        name = draw.choice([*stats.digests])
        stats.squares[name], stats.digests[name] = draw.choice([(math.nan, NON_FINITE), (2.0, 7), (3.0, 9)])
    results, sizes = agree(all_stats, Layout(stages=3))
    assert [*map(describe, results)] == [merge_by_name(all_stats)] * 6
    is_non_finite = any(NON_FINITE in each.digests.values() for each in all_stats)
    assert {each.has_non_finite_gradient for each in results} == {is_non_finite}
    assert len(sizes) == (5 if wrong_copies else 3), "all entries are sent only if copies differ"


@pytest.mark.parametrize("is_wrong", [False, True])
def test_a_non_finite_gradient_is_found_within_a_sum_of_digests(is_wrong):
    true = draw_stats(NAMES)
    all_stats = [select(true, names) for names in (NAMES[:6], NAMES[6:]) * 2]
    for stats in all_stats[:1] if is_wrong else all_stats[::2]:
        stats.squares[NAMES[2]] = math.nan
        stats.digests[NAMES[2]] = NON_FINITE
    results, sizes = agree(all_stats, Layout(stages=2))
    assert [*map(describe, results)] == [merge_by_name(all_stats)] * 4
    assert all(each.has_non_finite_gradient for each in results)
    assert len(sizes) == (5 if is_wrong else 3)


def test_more_replicas_add_no_bytes_per_tensor():
    stats = draw_stats([f"layers.{index // 100}.weight_{index}" for index in range(2000)])
    few, many = (agree([stats] * ranks, Layout(optimizer=2))[1][-1] for ranks in (2, 12))
    assert 8 * 2000 < few < 9 * 2000
    assert few < many < few + 10 * 50


def test_a_replicated_tensor_is_a_duplicate_on_all_but_its_first_position():
    keys = [["a", "frozen", "step"], ["b", "frozen", "step"], ["a", "c", "step"]] * 2
    plan = build_plan(6, Layout(stages=3))

    def act(rank, reduce):
        names = TensorNames((), (), keys[rank], ["frozen"])
        tensors = names.exchange(plan, rank, partial(gather_bytes, reduce, HEADER))
        return tensors.duplicates, tensors.select_first_copies(["a", "b", "c", "frozen"])

    duplicates, first_copies = zip(*gather_in_memory(6, act)[0], strict=True)
    assert duplicates == (set(), {"frozen", "step"}, {"a", "step"}) * 2
    assert first_copies == ({"a", "frozen"}, {"b"}, {"c"}, set(), set(), set())


@pytest.mark.slow
def test_34_ranks_take_the_first_step_of_lora_on_qwen3_30b_a3b():
    layout = Layout(tensor=2)
    shares = place_weights(Model(parts=2, lora=8), layout)
    weights = [[each.name for each in share.weights] for share in shares]
    trained = [[each.name for each in share.trained] for share in shares]
    true = draw_stats({*weights[0], *weights[1]})
    names = [TensorNames(trained[part], trained[part], shares[part].shapes, weights[part]) for part in range(2)]

    def act(rank, group):
        part = rank.rank % 2
        sent = []
        exchange = group.exchange

        def count_bytes(outgoing, incoming):
            sent.extend(len(message.header) for message in outgoing.values())
            return exchange(outgoing, incoming)

        group.exchange = count_bytes
        reduce = create_all_reduce(rank.plan, group, find_groups(rank.plan, rank.rank), lay_out([]), aligned_zeros)
        tensors = names[part].exchange(rank.plan, rank.rank, partial(gather_bytes, reduce, HEADER))
        monitor = StepMonitor(AnomalyPolicy(), 1, 1, [0])
        monitor.initial_weights = add_digests(map(true.digests.get, tensors.select_first_copies(weights[part])))
        monitor.begin(tensors, reduce.gather_headers(monitor.annotate_header(HEADER, {})), RECORDS)
        commit = StepCommit()
        commit.agree(HEADER, reduce, tensors.table, RECORDS, select(true, trained[part]))
        fingerprint = monitor.take_fingerprint(commit.stats, SimpleNamespace(device_gradients=None))
        return fingerprint.schema.initial_weights, fingerprint.gradients, sum(sent) < 200_000

    gradients = add_digests(true.digests[name] for name in {*trained[0], *trained[1]})
    assert len(true.digests) > 19_000
    with members(34, 34, layout=layout, is_grid=True) as ranks:
        assert together(ranks, act) == [(add_digests(true.digests.values()), gradients, True)] * 34


APPLIED = UpdateStats(9.0, 0.1, blocks=(5, 7))


def build_survivor(history):
    """Return a rank's commit state and its applied steps, after a failure in the step with index 4."""
    commit = StepCommit()
    if history in ("applied", "restored", "begun"):
        commit.stats = APPLIED
        commit.mark_applied(4, shares_weights=history == "begun")
    if history in ("applied", "restored"):
        commit.stats = UpdateStats(1.0)  # of a later attempt
    if history in ("summed", "restored", "begun"):
        commit.records = RECORDS
    return commit, {"applied": 5, "copied": 5, "new": -1}.get(history, 4)


@pytest.mark.parametrize(
    ("histories", "completes"),
    [
        (["new", "summed", "copied", "applied"], [False, True, False, False]),
        (["summed", "begun"], [True, True]),
        (["summed", "summed"], [False, False]),
        (["summed", "copied"], [False, False]),
        (["summed", "restored", "copied"], [False, False, False]),
    ],
)
def test_a_step_is_completed_only_with_the_statistics_that_a_member_has_applied(histories, completes):
    def act(rank, reduce):
        commit, applied = build_survivor(histories[rank])
        headers = reduce.gather_headers(commit.annotate_header(Header(applied, applied, 2, False, b"", ())))
        return commit.stats if commit.recover(reduce, headers, rank, applied) else None

    assert gather_in_memory(len(histories), act)[0] == [APPLIED if each else None for each in completes]


def test_condensed_squares_have_the_same_sum_however_they_are_split():
    squares = [*draw_stats(range(1000)).squares.values()]
    total = sum(map(Fraction, squares))
    for cut in range(0, 1000, 37):
        terms = condense_squares(squares[:cut]) + condense_squares(squares[cut:])
        assert len(terms) <= 8
        assert sum(map(Fraction, terms)) == total
    assert condense_squares([1.0, math.inf]) == (math.inf,)
