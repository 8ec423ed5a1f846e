"""In the copying mode, MindSpore is given only anonymous memory; and only floating-point inputs are tracked."""

import mmap
from pathlib import Path

import mindspore as ms
import numpy as np
import psutil
import pytest
from mindspore import Parameter, Tensor, ops

from workers.compute.blocks import memory
from workers.compute.blocks.differentiation import backpropagate, make_input, running_eagerly
from workers.compute.device import arrays
from workers.compute.device.runtime import is_graph_mode, set_graph_mode
from workers.compute.internals import autograd
from workers.compute.optimizers.memory import watch_access

pytestmark = pytest.mark.slow
PIECE_BYTES = 1 << 19


def is_anonymous(array):
    for line in Path("/proc/self/maps").read_text().splitlines():
        span, _, _, _, inode, *_ = line.split()
        begin, end = (int(address, 16) for address in span.split("-"))
        if begin <= array.ctypes.data < end:
            return inode == "0"
    raise LookupError


@pytest.fixture(autouse=True)
def _eager():
    was_graph_mode = is_graph_mode()
    set_graph_mode(False)
    yield
    set_graph_mode(was_graph_mode)


@pytest.fixture
def sources(monkeypatch):
    """Whether each array that MindSpore gets is anonymous, and its size in bytes."""
    found = []
    wrap = arrays.wrap_array
    arrays.set_copying(True)
    with monkeypatch.context() as patch:
        patch.setattr(arrays, "MAX_STAGED_BYTES", PIECE_BYTES)
        patch.setattr(arrays, "wrap_array", lambda x: found.append((is_anonymous(x), x.nbytes)) or wrap(x))
        yield found
    arrays.set_copying(False)


@pytest.mark.parametrize("is_graph", [False, True])
@pytest.mark.parametrize("rows", [1, 100, 333])
@pytest.mark.parametrize("kind", ["file", "shared"])
def test_mapped_arrays_are_staged_in_pieces(sources, tmp_path, kind, rows, is_graph):
    set_graph_mode(is_graph)
    values = np.arange(rows * 1000, dtype=np.float32).reshape(rows, 1000)
    values.tofile(tmp_path / "weights")
    if kind == "file":
        mapped = np.asarray(np.memmap(tmp_path / "weights", np.float32, "r", shape=values.shape))
    else:
        (mapped := np.ndarray(values.shape, np.float32, mmap.mmap(-1, values.nbytes)))[...] = values
    assert not is_anonymous(mapped)
    assert np.array_equal(arrays.to_host(arrays.upload(mapped)), values)
    assert all(anonymous and size <= PIECE_BYTES for anonymous, size in sources)


def test_a_device_without_slices_gets_one_anonymous_copy(sources, monkeypatch):
    monkeypatch.setattr(arrays, "_can_write_slices", lambda is_graph_mode: False)
    arrays.upload(np.frombuffer(mmap.mmap(-1, 4 * PIECE_BYTES), np.float32))
    assert sources[-1] == (True, 4 * PIECE_BYTES)


def test_generated_values_are_anonymous_and_equal_to_the_cpus(sources):
    generated = memory.generate_values((700, 1000), np.float32, 5)
    placeholder = memory.get_placeholders().view((9,), "f")
    assert (is_anonymous(generated), is_anonymous(placeholder), np.isnan(placeholder).all()) == (True, True, True)
    generated[...] = 0
    memory.get_noise().reset()
    arrays.LINK.is_copying = False
    expected = memory.generate_values((700, 1000), np.float32, 5)
    arrays.LINK.is_copying = True
    assert (is_anonymous(expected), np.array_equal(generated, expected)) == (False, True)


def test_watched_weights_are_anonymous(sources):
    weight = Parameter(Tensor(np.ones(5000, np.float32)), "weight")
    with watch_access([weight]) as was_accessed:
        assert not was_accessed()
        weight.asnumpy()
        assert was_accessed()
    assert sources[-1] == (True, 20_000)


def test_the_self_check_passes_if_integers_cannot_be_tracked(monkeypatch):
    """As in MindSpore 2.11."""
    monkeypatch.setattr(autograd, "CAN_TRACK_INTEGERS", False)
    native = autograd.TensorPy._requires_grad
    tracked = []

    def set_tracked(tensor, value):
        tracked.extend([tensor.dtype] if value else [])
        native.__set__(tensor, value)

    monkeypatch.setattr(Tensor, "_requires_grad", property(native.__get__, set_tracked), raising=False)
    autograd.check_autograd()
    assert make_input(np.array([True]), is_tracked=True).asnumpy().tolist() == [True]
    assert set(tracked) == {ms.float32}


def test_integer_inputs_are_not_cached_by_value():
    """As constants, they would leak about 40 kB in each pass."""
    table = Parameter(Tensor(np.ones((1000, 4), np.float32)), "table")

    def run(firsts):
        for first in firsts:
            ids = make_input(np.arange(first, first + 8, dtype=np.int32))
            with running_eagerly(records=True):
                total = (ops.gather(table, ids, 0).sum() * ids).sum()
            backpropagate([(total, np.ones((), np.float32))], [table], keeps_tape=False)
        return psutil.Process().memory_info().rss

    before = run(range(20))
    assert run(range(20, 220)) - before < 2 << 20
