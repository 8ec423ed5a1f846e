"""Which compile errors and which differences in outputs make a block run as Python."""

import numpy as np
import pytest

from tests.support.messages import has_code
from workers.compute.blocks.fallback import PythonRun, compare_outputs, describe_compile_error

pytestmark = [pytest.mark.mindspore]


@pytest.mark.parametrize(
    "text",
    [
        "The name 'memory' is not defined, or not supported in graph mode.",
        "The local variable 'memory_mask' is not defined in false branch, but defined in true branch.",
        "External object has no attribute allocation",
    ],
)
def test_names_in_a_compile_error_are_no_lack_of_resources(text):
    assert has_code(describe_compile_error(NameError(text)), "python_compiler")


@pytest.mark.parametrize(
    "text",
    [
        "Device(id:0) memory isn't enough and alloc failed, kernel name: Add, alloc size: 1024B.",
        "Allocate dynamic workspace memory failed",
        "Memory not enough: total mem less than used mem",
        "Memory malloc failed.",
        "Failed to allocate memory for device tensor store: x",
        "std::bad_alloc",
        "[Errno 12] Cannot allocate memory",
        "[Errno 24] Too many open files",
        "[Errno 28] No space left on device",
    ],
)
def test_a_lack_of_resources_is_no_reason_for_python(text):
    assert not describe_compile_error(RuntimeError(text))


def differs(python, graph):
    return bool(compare_outputs(PythonRun(outputs=[np.array(python, np.complex128)]), [np.array(graph, np.complex128)]))


@pytest.mark.parametrize("mask", [-np.inf, np.nan, -1e9, float(np.finfo(np.float32).min)])
def test_a_mask_does_not_hide_a_miscompilation(mask):
    assert not differs([1, 2, mask], [1, 2.0001, mask])
    assert differs([1, 2, mask], [1, 5, mask])
    assert differs([1, 2, mask], [1, mask, 2])
    assert differs([1, 2, mask], [1, 2, 0])
    assert differs([1, 2, 0], [1, 2, mask])


def test_large_values_may_round_differently():
    assert not differs([1, 9999.999, 1e6], [1, 10000.001, 1e6 + 1])
