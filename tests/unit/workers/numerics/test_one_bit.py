"""1-bit gradients: the quantizer against a plain reference, and its all-reduce in every topology."""

import socket
import struct
from types import SimpleNamespace

import msgspec
import numpy as np
import pytest

from tests.unit.workers.collectives.test_collectives import members, together
from tests.unit.workers.collectives.test_mixed_reduce import mixed
from workers.collectives import one_bit_reduce
from workers.collectives.reduce import create_all_reduce
from workers.common.wire.headers import Header, MicroBatchRecord
from workers.common.wire.protocol import Layout
from workers.numerics.flat_buffer import aligned_zeros, lay_out, merged
from workers.numerics.mesh import find_groups
from workers.numerics.one_bit import MEAN, SHARED, decode_blocks, draw_signs, encode_blocks, identify_blocks, to_blocks
from workers.numerics.records import pack_records
from workers.numerics.reduction import combine_below, cover
from workers.numerics.rounding import rounded

HADAMARD = np.array([[(-1) ** (row & column).bit_count() for column in range(256)] for row in range(256)])
KEY = (7, 3, 1)
SEED = 7
MICRO_BATCHES = 5
WEIGHT = 3.0
SLOTS = {
    "bias": ("rounded", (4095,)),
    "odd": ("rounded", (59, 73)),
    "even": ("rounded", (16, 256)),
    "peak": ("max", (5000,)),
}
QUANTIZED = {"odd", "even"}


def draw(size, seed=0):
    return np.random.default_rng(seed).standard_normal(size).astype(np.float32)


def quantize(values, key=KEY, name="w"):
    identities = identify_blocks(name, values.size)
    codes = encode_blocks(to_blocks(values.reshape(-1)), identities, key)
    return decode_blocks(codes, identities, key).reshape(-1)[: values.size]


def quantize_plainly(values):
    """Quantize one block at a time with an explicit matrix, in int64 and float64."""
    own = draw_signs(identify_blocks("w", values.size), KEY)
    (common,) = draw_signs(SHARED, KEY)
    found = []
    for block, signs in zip(np.pad(values, (0, -values.size % 256)).reshape(-1, 256), own, strict=True):
        rotation = ((HADAMARD * common.astype(float)) @ HADAMARD * signs).astype(np.int64)
        peak = np.abs(block).max()
        integers = np.rint(block / peak * 4096).astype(np.int64)
        rotated = rotation @ integers
        scale = rounded(np.array([integers @ integers / np.abs(rotated).sum() * float(peak) / 4096]))
        found.append((rotation.T @ np.where(rotated < 0, -1, 1)).astype(np.float32) * scale)
    return np.concatenate(found)[: values.size]


@pytest.mark.parametrize("size", [1, 255, 256, 257, 700])
def test_quantizer_equals_the_reference(size):
    np.testing.assert_array_equal(quantize(draw(size)), quantize_plainly(draw(size)))


def test_rotation_is_exact_at_its_largest_sum():
    own = draw_signs(identify_blocks("w", 256), KEY)
    (common,) = draw_signs(SHARED, KEY)
    values = (np.where((HADAMARD[0] * common) @ HADAMARD < 0, -1, 1) * own[0]).astype(np.float32)
    values[::7] *= np.float32(0.9997)
    np.testing.assert_array_equal(quantize(values), quantize_plainly(values))


@pytest.mark.parametrize("values", [draw(256), np.pad(np.float32([3, -1]), (5, 249))], ids=["dense", "sparse"])
@pytest.mark.slow
def test_quantizer_is_unbiased(values):
    estimates = np.concatenate([quantize(np.tile(values, 8), (1, step, 0)) for step in range(250)]).reshape(-1, 256)
    errors = (estimates - values) / np.linalg.norm(values)
    assert np.square(errors).sum(axis=1).mean() == pytest.approx(np.pi / 2 - 1, rel=0.1)
    assert np.linalg.norm(errors.mean(axis=0)) < 0.05, "one estimate is off by 0.75"


def test_errors_are_independent_between_keys_tensors_and_blocks():
    values = np.tile(draw(256), 16)
    estimates = [quantize(values, key) for key in (KEY, (8, 3, 1), (7, 4, 1), (7, 3, 2), (7, 3, MEAN))]
    estimates += [quantize(values, name="v"), np.roll(estimates[0], 256)]
    assert np.abs(np.corrcoef(np.array(estimates) - values) - np.eye(7)).max() < 0.1


@pytest.mark.parametrize("exponent", [-100, 100])
def test_quantizer_is_independent_of_the_loss_scale(exponent):
    np.testing.assert_array_equal(quantize(np.ldexp(draw(300), exponent)), np.ldexp(quantize(draw(300)), exponent))


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("bits", [0x7F800000, 0xFF800000, 0x7FC00000, 0x7FFFFFFF], ids=hex)
def test_non_finite_and_zero_blocks_are_preserved(bits):
    values = draw(768)
    values.view(np.uint32)[3] = bits
    values[256:512] = 0
    broken, zero, ordinary = quantize(quantize(values)).reshape(3, 256)
    assert np.isnan(broken).all()
    assert zero.tobytes() == bytes(1024)
    assert np.isfinite(ordinary).all()
    assert not np.isfinite(rounded(values)[3]), "small tensors are rounded to bfloat16"


def compute_gradient(slot, micro_batch):
    values = draw(slot.end - slot.begin, (micro_batch, *slot.name.encode())) * np.float32(10.0 ** (micro_batch % 3))
    return rounded(values) if slot.kind == "rounded" and slot.name not in QUANTIZED else values


def sum_subtree(slot, node):
    leaves = {(micro_batch, micro_batch + 1): compute_gradient(slot, micro_batch) for micro_batch in range(*node)}
    return combine_below(node, leaves, lambda left, right: merged(slot.kind, left, right, None))


def compute_mean(name, step, occupied):
    """Return the expected bytes of a slot, without any routing or chunking."""
    [slot] = lay_out([(name, *SLOTS[name])]).slots
    if name not in QUANTIZED:
        total = sum_subtree(slot, (0, occupied))
        return (total if slot.kind == "max" else rounded(total / np.float32(WEIGHT * occupied))).tobytes()
    total = 0
    for micro_batch in range(occupied):
        blocks = to_blocks(compute_gradient(slot, micro_batch))
        identities = identify_blocks(name, slot.end)
        total += decode_blocks(
            encode_blocks(blocks, identities, (SEED, step, micro_batch)), identities, (SEED, step, micro_batch)
        )
    return quantize(total / np.float32(WEIGHT * occupied), (SEED, step, MEAN), name)[: slot.end].tobytes()


def run_step(reduce, layout, groups, step, occupied):
    """All-reduce one step in place, as training does."""
    micro_batches = range(groups.micro_batches[0], min(groups.micro_batches[1], occupied))
    mine = {}
    diverted = {}
    sums = SimpleNamespace(divert=lambda names, consume: diverted.update(dict.fromkeys(names, consume)))
    reduce.begin((SEED, step), occupied, None, sums)
    for node in cover(occupied, *groups.micro_batches):
        mine[node] = np.full(layout.size, np.nan, np.float32)
        for slot in layout.slots:
            if slot.name in diverted:
                for micro_batch in range(*node):
                    diverted[slot.name](micro_batch, slot.name, compute_gradient(slot, micro_batch).reshape(slot.shape))
            else:
                slot.cut(mine[node])[:] = sum_subtree(slot, node)
    records = pack_records(
        MicroBatchRecord(micro_batch, 2, 0.5, WEIGHT, bytes(16), {})
        for micro_batch in micro_batches
        if groups.reports_loss
    )
    result = next(iter(mine.values()), layout.empty())
    reduce.finish(reduce.collect(Header(step, step, 1, False, b"", records), occupied, mine), result)
    return {slot.name: slot.cut(result).tobytes() for slot in layout.slots}


def assign(*ranges):
    def change(plan):
        pairs = zip(plan.members, ranges, strict=True)
        changed = tuple(msgspec.structs.replace(member, begin=begin, end=end) for member, (begin, end) in pairs)
        return msgspec.structs.replace(plan, members=changed)

    return change


FIRST = ("odd", "bias")
SECOND = ("peak", "even", "bias")


@pytest.mark.parametrize(
    ("count", "options", "change", "held"),
    [
        (1, {}, None, None),
        (3, {"near": 3}, None, None),
        (3, {"nodes": 2}, assign((0, 1), (1, 5), (5, 5)), None),
        (5, {"nodes": 2, "is_grid": True}, None, None),
        pytest.param(11, {"is_grid": True}, None, None, marks=pytest.mark.slow),
        (4, {"layout": Layout(stages=2)}, assign((0, 2), (0, 2), (2, 5), (2, 5)), [FIRST, SECOND] * 2),
        (5, {"layout": Layout(tensor=2)}, mixed, [(*FIRST, "even"), SECOND] * 2 + [sorted(SLOTS)]),
    ],
    ids=["one rank", "shared memory", "uneven and standby", "grid", "large grid", "stages", "degraded replica"],
)
def test_mean_is_independent_of_the_topology(monkeypatch, count, options, change, held):
    monkeypatch.setattr(one_bit_reduce, "CHUNK_BLOCKS", 6 + count)
    held = held or [SLOTS] * count
    steps = list(enumerate((2, MICRO_BATCHES)))

    def act(rank, group):
        plan = change(rank.plan) if change else rank.plan
        layout = lay_out([(name, *SLOTS[name]) for name in held[rank.rank]])
        groups = find_groups(plan, rank.rank)
        zeros = aligned_zeros if group.memory is None else group.memory.floats
        reduce = create_all_reduce(plan, group, groups, layout, zeros, is_one_bit=True)
        results = [run_step(reduce, layout, groups, *each) for each in steps]
        reduce.gather_headers(Header(0, 0, 1, False, b"", ()))  # all peers have read the shared buffers
        return results

    with members(count, MICRO_BATCHES, **options) as ranks:
        found = together(ranks, act)
    wanted = [{name: compute_mean(name, *each) for name in SLOTS} for each in steps]
    assert found == [[{name: means[name] for name in names} for means in wanted] for names in held]


def count_received_bytes(group):
    """Return tcpi_bytes_received of struct tcp_info, summed over the rank's connections."""
    infos = (link.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 136) for link in group.links.values())
    return sum(struct.unpack_from("Q", info, 128)[0] for info in infos)


def measure_traffic(count, *, is_one_bit):
    """Return the bytes of one step between `count` nodes, with the share of small tensors of examples/topics_gpt."""
    kind = "rounded" if is_one_bit else "gradient"
    layout = lay_out([("weight", kind, (426_000,)), ("biases", kind, (3584,))])

    def act(rank, group):
        groups = find_groups(rank.plan, rank.rank)
        reduce = create_all_reduce(rank.plan, group, groups, layout, aligned_zeros, is_one_bit=is_one_bit)
        run_step(reduce, layout, groups, 0, count)
        return count_received_bytes(group)

    with members(count, count, nodes=count) as ranks:
        return sum(together(ranks, act))


@pytest.mark.slow
@pytest.mark.parametrize("count", [2, 4])
def test_sockets_carry_25_times_fewer_bytes(count):
    assert 25 <= measure_traffic(count, is_one_bit=False) / measure_traffic(count, is_one_bit=True) < 32
