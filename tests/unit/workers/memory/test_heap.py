"""The memory that micro-batches of several sizes add on the CPU kernels."""

import pytest

from workers.memory.heap import SavedActivations, add_heap_growth
from workers.numerics.placement import BlockCall, CallCost, Trace


@pytest.mark.parametrize(
    ("tensors", "expected"),
    [
        ([(100, 2.0), (400, 1.0)], 0),
        ([(400, 0.5)], 200),
        ([(100, 2.0), (400, 0.5)], 150),
        ([(1000, 2.0), (100, 0.1)], 0),
        ([(400, 0.5), (4000, 0.1)], 440),
    ],
    ids=["heap only", "pool only", "both", "the traced pass has the most", "the smaller share has the most"],
)
def test_the_growth_is_that_of_the_worst_smaller_micro_batch(tensors, expected):
    saved = SavedActivations()
    for address, (size, share) in [*enumerate(tensors)] * 2:
        saved.note(address, size, share)
    assert saved.estimate_growth() == expected


def test_a_fused_function_has_all_its_tensors_and_a_copy_of_its_input_on_the_heap():
    saved = SavedActivations()
    with saved.fusing(100, 0.5):
        saved.note(1, 400, 0.25)
    saved.note(2, 80, 0.25)
    assert saved.estimate_growth() == (400 + 100) // 2
    saved.clear()
    with saved.fusing(100, 0.5):
        pass
    assert saved.estimate_growth() == 0


def test_the_growth_counts_as_activations_that_tensor_parallel_ranks_divide():
    cost = CallCost(saved_bytes=100, peak_bytes=150, partitioned_bytes=50, heap_growth_bytes=40)
    [call] = add_heap_growth(Trace((BlockCall("b", 1, frozenset(), frozenset(), (), cost),), {}, ())).calls
    assert (call.cost.saved_bytes, call.cost.peak_bytes, call.cost.partitioned_bytes) == (140, 190, 70)
