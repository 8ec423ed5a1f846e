"""A restore reaches the memory that `@jit` functions hold, and sets the values of every kind of tensor."""

import mindspore as ms
import numpy as np
import pytest
from mindspore import Parameter, Tensor, ops
from mindspore.common.initializer import initializer

from workers.compute.device.restoring import locate_tensor, restore_tensor, restore_view, restoring_values
from workers.compute.script.cells import Cells, to_array

pytestmark = pytest.mark.mindspore


def test_a_jit_function_that_has_run_updates_the_restored_values():
    count = Parameter(Tensor([0.0], ms.float32), "count")

    @ms.jit
    def add(x):
        return ops.assign_add(count, x)

    add(ops.ones(1))
    restore_tensor(count, np.array([7], np.float32))
    add(ops.ones(1))
    assert count.asnumpy() == 8


def test_every_type_is_written_in_place():
    for dtype in (ms.float16, ms.bfloat16, ms.float64, ms.int8, ms.uint16, ms.int64, ms.bool_, ms.complex64):
        for shape in ((), (1,), (3, 2)):
            parameter = Parameter(Tensor(np.zeros(shape), dtype), "p")
            address = locate_tensor(parameter)
            restore_tensor(parameter, to_array(Tensor(np.ones(shape), dtype)))
            assert (locate_tensor(parameter), parameter.dtype, parameter.shape) == (address, dtype, shape)
            assert (to_array(parameter) == 1).all()


def test_a_tensor_whose_memory_cannot_be_written_gets_new_memory():
    base = ops.zeros((2, 3))
    views = base[0], base[1], base.T, base[0].broadcast_to((2, 3))
    targets = [(each, each.shape) for each in (*views, initializer("normal", (2,)), Tensor(np.zeros(0, np.float32)))]
    for tensor, shape in [*targets, (ops.zeros(2), (5,))]:
        values = np.random.default_rng(0).random(shape, np.float32)
        restore_tensor(tensor, values)
        assert tensor.init is None
        assert np.array_equal(tensor.asnumpy(), values)
    assert not base.asnumpy().any()


def test_a_view_is_restored_in_the_memory_that_it_shares():
    for dtype in (ms.float32, ms.bfloat16):
        for select in (lambda base: base[1], lambda base: base[:, 1], lambda base: base.T, lambda base: base[1, 2]):
            base = Tensor(np.zeros((2, 3)), dtype)
            view = select(base)
            values = np.arange(1, view.size + 1, dtype=np.float32).reshape(view.shape)
            restore_view(view, values)
            assert np.array_equal(select(to_array(base)), values)
            assert to_array(base).sum() == values.sum()


def test_undoing_an_assignment_leaves_its_source_unchanged():
    buffer = Parameter(ops.zeros(2), "buffer")
    batch = ops.ones(2)
    with restoring_values([buffer]):
        buffer.set_data(batch)
    assert (buffer.asnumpy().tolist(), batch.asnumpy().tolist()) == ([0, 0], [1, 1])


def test_aliases_get_their_own_values_from_a_checkpoint_that_lists_no_moved_parameters():
    cell = ms.nn.Cell()
    cell.weight = Parameter(ops.zeros(2), "weight")
    cell.average = Parameter(ops.zeros(2), "average").set_data(cell.weight)
    cells = Cells()
    cells.add(cell)
    cells.write({"weight": np.ones(2, np.float32), "average": np.full(2, 2, np.float32)}, {})
    assert {key: values.tolist() for key, values in cells.read().items()} == {"weight": [1, 1], "average": [2, 2]}
