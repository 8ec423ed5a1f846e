"""Runs a case with its gradient on the current device, and compares the results of two devices."""

from collections.abc import Callable
from dataclasses import dataclass

import mindspore as ms
import numpy as np
from mindspore import Tensor, ops

from tests.cann.tensors import round_to_bfloat16, widen

TOLERANCES = {"float32": 2e-5, "float16": 4e-3, "bfloat16": 3e-2}
"""The largest error, relative to a result's largest element."""


@dataclass(frozen=True)
class Case:
    function: Callable
    inputs: tuple
    """Arrays, or shapes of normally distributed ones. The floating-point inputs get gradients."""
    formula: Callable | None = None
    """What the CPU computes instead, if it lacks the operator."""
    dtype: str = "float32"
    """The type of the floating-point inputs on the device. The CPU computes in float32."""
    tolerance: float | None = None
    has_gradient: bool = True


def case(function, *inputs, **options):
    return Case(function, inputs, **options)


def forward(function, *inputs, **options):
    return Case(function, inputs, has_gradient=False, **options)


def draw(shape, seed):
    """Return normally distributed values that every floating-point type holds exactly."""
    return widen(round_to_bfloat16(np.random.default_rng(seed).normal(size=shape)), "bfloat16")


def flatten(results):
    """Return the tensors and arrays in nested tuples and lists. A list of numbers is one array."""
    if not isinstance(results, tuple | list):
        return [results]
    if results and isinstance(results[0], int | float):
        return [np.array(results)]
    return [leaf for each in results for leaf in flatten(each)]


def is_float(value):
    return isinstance(value, Tensor) and value.is_floating_point()


def convert_to_array(value):
    if not isinstance(value, Tensor):
        return np.asarray(value)
    return (value.to(ms.float32) if is_float(value) else value).asnumpy().copy()


def upload(array, dtype, is_strided):
    """Return a tensor. A strided one is every other element of its storage, from an offset."""
    stored = np.stack([np.zeros_like(array), array], -1) if is_strided else array
    tensor = Tensor(stored, getattr(ms, dtype) if array.dtype == np.float32 else None)
    return tensor[..., 1] if is_strided else tensor


def evaluate(case, function, dtype, is_strided=False):
    """Return a function's results, and the gradients of a weighted sum of them."""
    arrays = [draw(each, seed) if isinstance(each, tuple) else each for seed, each in enumerate(case.inputs)]
    inputs = [upload(array, dtype, is_strided) for array in arrays]

    def weigh(*operands):
        results = flatten(function(*operands))
        terms = [x.to(ms.float32) * Tensor(draw(x.shape, seed)) for seed, x in enumerate(filter(is_float, results), 9)]
        outputs.extend(results)
        return sum(ops.sum(term) for term in terms)

    outputs = []
    if case.has_gradient:
        gradients = ms.grad(weigh, tuple(index for index, x in enumerate(inputs) if is_float(x)))(*inputs)
    else:
        outputs = function(*inputs)
        gradients = []
    return [convert_to_array(each) for each in flatten([outputs, gradients])]


def assert_close(case, results, expected):
    tolerance = case.tolerance or TOLERANCES[case.dtype]
    assert [each.shape for each in results] == [each.shape for each in expected]
    for index, (result, reference) in enumerate(zip(results, expected, strict=True)):
        largest = np.abs(reference.astype(float)).max(initial=0)
        np.testing.assert_allclose(result.astype(float), reference, 0, tolerance * largest, err_msg=f"result {index}")
