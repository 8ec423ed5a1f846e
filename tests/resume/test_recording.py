"""The parts of a recording that run in one process: the walk of a script's objects, and the digests of batches."""

from contextlib import ExitStack
from unittest.mock import Mock, patch

import mindspore as ms
import numpy as np
import pytest
from mindspore import dataset as ds
from mindspore import nn

from workers.compute.script.fast_forward.batches import Batches, DataState
from workers.compute.script.fast_forward.heap import list_differences, walk
from workers.compute.script.fast_forward.tape import Tape

pytestmark = pytest.mark.mindspore


def test_a_draw_changes_a_value_that_its_generator_owns():
    """A checkpoint leaves out the owners of what a pipeline changes, because prefetching makes them unsteady."""
    for generator in (np.random.default_rng(0), np.random.Generator(np.random.MT19937(0)), np.random.RandomState(0)):
        before = walk([("generator", generator)])
        generator.random()
        after = walk([("generator", generator)])
        assert {after.owners[path] for path in list_differences(before.values, after.values)} == {id(generator)}


def test_a_first_call_changes_no_value_of_a_cell_but_a_hook_does():
    cell = nn.Identity()
    unused = walk([("cell", cell)]).values
    cell(ms.Tensor(1.0))
    assert walk([("cell", cell)]).values == unused
    cell.register_forward_hook(lambda *_: None)
    assert walk([("cell", cell)]).values != unused


@pytest.mark.parametrize("kind", ["create_tuple_iterator", "create_dict_iterator"])
def test_batches_get_digests_without_a_wait_for_the_device(kind):
    data = ds.NumpySlicesDataset({"x": np.array([[1, 2], [1, 3], [1, 2]], np.float32)}, shuffle=False)
    owner = Mock()
    tape = Tape(owner)
    with ExitStack() as undo, patch.object(ms.Tensor, "asnumpy", side_effect=AssertionError):
        Batches(tape, DataState()).install(undo)
        assert len(list(getattr(data, kind)(num_epochs=1))) == 3
    tape.flush()
    first, second, third, end = (event[2] for event in owner.write.call_args.args[0] if event[0] == "batch")
    assert first == third != second
    assert end is None
