"""The walk of a script's objects gives the same paths and owners in a recording and in a fast-forward."""

import mindspore as ms
import numpy as np
import pytest
from mindspore import nn

from workers.compute.script.fast_forward.heap import list_differences, walk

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
