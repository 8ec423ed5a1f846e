"""Digests and norms on an emulated NPU, compared with NumPy."""

import hashlib
import math
from unittest.mock import patch

import numpy as np
import pytest
import xxhash

from tests.cann.node import create_node
from tests.cann.traces import record
from tests.cann.worker import Worker
from workers.numerics.digests import NON_FINITE

pytestmark = pytest.mark.mindspore
LARGE = (1 << 20) + 4099
SHAPES = (), (1,), (3, 7), (511,), (513,), (16, 64), (5, 3, 1031), (LARGE,)
HUGE = (1 << 29) + 12_345
"""More than 2 GiB in float32."""


def hash_in_numpy(array, name):
    """The definition of a digest, in 64-bit integers and without batches."""
    data = array.reshape(-1).view(np.uint8)
    words = data[: data.size // 4 * 4].view(np.int32)
    if words.size > 1 << 20:
        width = math.isqrt(words.size) | 1
        matrix = words[: words.size // width * width].reshape(-1, width)
        words = np.concatenate([matrix.sum(0, np.int64), matrix.sum(1, np.int64), words[matrix.size :]])
    words = np.concatenate([words, data[data.size // 4 * 4 :]]).astype(np.int32)
    rows = np.pad(words, (0, -words.size % 512)).reshape(-1, 512)
    sums = np.concatenate([rows.view(np.int16).sum(0, np.int64), rows.sum(1, np.int64).astype(np.int32).view(np.int16)])
    drawn = np.frombuffer(hashlib.shake_128(b"muster").digest(16 * sums.size), np.int32).reshape(-1, 4)
    lanes = (sums @ (drawn | 1)).astype(np.int32)
    return xxhash.xxh3_64_intdigest(lanes.tobytes(), xxhash.xxh32_intdigest(name.encode()))


def draw(shape, seed=0):
    return np.array(np.random.default_rng(seed).standard_normal(shape, np.float32))


def upload_all(arrays):
    from workers.compute.device.arrays import upload

    return {name: upload(array) for name, array in arrays.items()}


def measure(arrays):
    from workers.compute.device.statistics import measure_gradients

    values = upload_all(arrays)
    with record() as trace:
        squares, digests = measure_gradients(values)
    assert not trace.compiled_kernels
    return squares, digests


def digest(arrays):
    from workers.compute.device.statistics import digest_values

    return digest_values(upload_all(arrays))


def test_results_match_numpy_and_do_not_depend_on_the_other_tensors(npu):
    arrays = {str(shape): draw(shape, seed) for seed, shape in enumerate(SHAPES)}
    squares, digests = npu.call(measure, arrays)
    for name, array in arrays.items():
        assert math.sqrt(squares[name]) == pytest.approx(np.linalg.norm(array.astype(np.float64)), rel=1e-6)
        assert digests[name] == hash_in_numpy(array, name) >> 1 | 1
        assert npu.call(measure, {name: array}) == ({name: squares[name]}, {name: digests[name]})


def digest_misaligned(array):
    import mindspore as ms

    from workers.compute.device.arrays import DeviceArray, upload
    from workers.compute.device.statistics import digest_values

    return digest_values({"view": DeviceArray(upload(array).tensor.view(ms.bfloat16)[1:])})["view"]


def test_any_type_and_length_is_hashed(npu):
    values = draw(1027) * 50
    arrays = {dtype: values.astype(dtype) for dtype in ("bool", "int8", "float16", "int64", "float64")}
    arrays |= {"byte": np.array(7, np.uint8), "scalar": np.array(7), "large": draw(2 * LARGE + 1).astype(np.float16)}
    assert npu.call(digest, arrays) == {name: hash_in_numpy(array, name) for name, array in arrays.items()}
    assert npu.call(digest_misaligned, values) == hash_in_numpy(values.view(np.uint16)[1:], "view")


@pytest.mark.parametrize("size", [4096, LARGE])
def test_the_digest_changes_with_any_bit_position_or_sign(size):
    array = draw(size)
    words = array.view(np.uint32)
    changed = [array, -array, 2 * array, 256 * array, array[::-1].copy(), np.roll(array, 512)]
    for bit in range(32) if size < LARGE else (0, 31):
        for index in 0, size // 2, size - 1:
            changed.append(words.copy())
            changed[-1][index] ^= np.uint32(1 << bit)
    for distance in 1, 512, math.isqrt(size) | 1:
        swapped = array.copy()
        swapped[[0, distance]] = array[[distance, 0]]
        negated = array.copy()
        negated[: 2 * distance] *= -1
        changed += [swapped, negated]
    assert len({hash_in_numpy(each, "") for each in changed}) == len(changed)


@pytest.mark.parametrize("size", [1000, LARGE])
def test_the_norm_survives_the_limits_of_float32(npu, size):
    limits = np.finfo(np.float32)
    finite = {str(scale): draw(size) * np.float32(scale) for scale in (1e-21, 1e37)}
    finite |= {"zero": np.zeros(size, np.float32), "negative zero": np.full(7, -0.0, np.float32)}
    finite |= {"largest": np.full(1000, limits.max), "smallest": np.full(1000, limits.smallest_subnormal)}
    spoiled = {"nan": draw(size), "inf": draw(size)}
    spoiled["nan"][-1] = np.nan
    spoiled["inf"][0] = -np.inf
    squares, digests = npu.call(measure, finite | spoiled)
    for name, array in finite.items():
        assert math.sqrt(squares[name]) == pytest.approx(np.linalg.norm(array.astype(np.float64)), rel=1e-6, abs=0)
    assert {name for name in digests if digests[name] == NON_FINITE} == spoiled.keys()
    assert not any(math.isfinite(squares[name]) for name in spoiled)


def count_work(count):
    from workers.compute.device.statistics import measure_gradients

    values = upload_all({str(index): draw((8, 64 + 64 * (index % 2))) for index in range(count)})
    measure_gradients(values)  # uploads the multipliers
    with record() as trace:
        measure_gradients(values)
    return trace.kernels.total(), trace.synchronizations, trace.downloaded_bytes


def test_hundreds_of_small_tensors_share_their_launches_and_one_download(npu):
    launches, synchronizations, downloaded = npu.call(count_work, 200)
    assert launches < 50
    assert (synchronizations, downloaded) == (1, 200 * 20)


def measure_queued_bytes():
    from workers.compute.device.statistics import Digests
    from workers.compute.internals.memory_pool import USED, read_pool

    before = read_pool(USED)
    digests = Digests()
    digests.add("large", upload_all({"": draw(LARGE)})[""])
    return read_pool(USED) - before


def test_a_queued_digest_does_not_keep_a_large_tensor(npu):
    assert npu.call(measure_queued_bytes) < LARGE / 10


def run_self_test():
    from workers.compute.device import statistics

    def sum_saturating(words, axis):
        sums = words.asnumpy().sum(axis, np.int64).clip(-(2**31), 2**31 - 1)
        return upload_all({"": sums.astype(np.int32)})[""].tensor

    check = statistics.has_device_statistics.__wrapped__
    with patch.object(statistics, "_sum_words", sum_saturating):
        saturating = check()
    return check(), saturating


def test_a_device_whose_integers_saturate_leaves_the_statistics_to_the_host(npu):
    assert npu.call(run_self_test) == (True, False)


def measure_huge():
    import mindspore as ms

    from workers.compute.device.statistics import measure_gradients

    array = np.resize(draw(1_000_003), HUGE)
    values = upload_all({"huge": array})
    ms.runtime.reset_max_memory_allocated()
    before = ms.runtime.memory_allocated()
    squares, digests = measure_gradients(values)
    temporary = ms.runtime.max_memory_allocated() - before
    wanted = sum(np.square(part, dtype=np.float64).sum() for part in np.array_split(array, 64))
    return squares["huge"] / wanted, digests["huge"] == hash_in_numpy(array, "huge") >> 1 | 1, temporary


@pytest.mark.endurance
def test_a_tensor_above_2_gib_needs_no_copy(tmp_path):
    worker = Worker(create_node(tmp_path))
    try:
        ratio, has_digest, temporary = worker.call(measure_huge)
    finally:
        worker.close()
    assert ratio == pytest.approx(1, rel=2e-6)
    assert has_digest
    assert temporary < 16 << 20
