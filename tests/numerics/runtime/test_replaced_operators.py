"""Each operator that Muster replaces, compared with MindSpore's own on edge inputs."""

import pickle

import numpy as np
import pytest

from tests.support.ranks.forked import run_module

pytestmark = pytest.mark.mindspore
MODES = "compiled", "uncompiled"


@pytest.fixture(scope="module")
def found(tmp_path_factory):
    folder = tmp_path_factory.mktemp("replaced-operators")
    run_module("tests.numerics.runtime.replaced_operators", folder=folder)
    return pickle.loads((folder / "found.pickle").read_bytes())


def list_pairs(found, names):
    for mode in MODES:
        for name in names:
            for ours, theirs in zip(found[mode][name], found["plain"][name], strict=True):
                yield f"{name}, {mode}", ours, theirs


def test_every_replaced_operator_has_a_case(found):
    assert found["untested"] == []


def test_results_without_randomness_equal_mindspores(found):
    for case, ours, theirs in list_pairs(found, found["exact"]):
        np.testing.assert_array_equal(ours, theirs, case, strict=True)


def test_random_results_have_mindspores_shapes_types_and_distributions(found):
    for case, ours, theirs in list_pairs(found, found["plain"].keys() - {*found["exact"]}):
        assert (ours.shape, ours.dtype) == (theirs.shape, theirs.dtype), case
        values = np.unique(np.concatenate([ours, theirs]).astype(np.float64).round(4))
        shares = [np.searchsorted(np.sort(each, None), values + 1e-4) / each.size for each in (ours, theirs)]
        # The Kolmogorov-Smirnov distance. With at least 2,000 draws each, chance exceeds this with p < 1e-8.
        assert np.abs(shares[0] - shares[1]).max() < 0.1, case


@pytest.mark.parametrize("mode", MODES)
def test_ids_out_of_range_give_zeros_and_no_gradient(found, mode):
    columns, row_gradient, column_gradient = found[mode]["gradients"]
    np.testing.assert_array_equal(columns, np.moveaxis(found["plain"]["lookup"][0], 2, 0))
    # Lazy optimizers update the rows whose gradient is not zero.
    counts = np.tile(np.float32([1, 2, 0, 0, 1]), (3, 1))
    np.testing.assert_array_equal(row_gradient, counts.T)
    np.testing.assert_array_equal(column_gradient, counts)


def test_uncompiled_padding_crops_correctly_after_a_backward_pass(found):
    table = np.arange(1, 16).reshape(5, 3)
    for output, gradient in found["cropped"]:
        np.testing.assert_array_equal(output, np.pad(table[:, 1:], ((0, 0), (0, 2))))
        np.testing.assert_array_equal(gradient, np.tile([0, 1, 1], (5, 1)))
