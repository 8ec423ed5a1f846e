"""The order of calls in a pipeline, and the copies of parameters that its stages hold."""

from itertools import product

import pytest

from tests.support.messages import pattern
from workers.common.errors import ProgramError
from workers.common.wire.protocol import Layout
from workers.numerics.mesh import Mesh
from workers.numerics.placement import BlockCall, ParameterInfo, Trace, choose_stages, order_calls, place_parameters


def make_trace(*calls, reads=()):
    """Each call is a block, which has the weight of its name, and the calls whose outputs it takes."""
    made = [
        BlockCall(name, 1.0, frozenset([name]), frozenset((each, 0) for each in sources), (4,), index=index)
        for index, (name, *sources) in enumerate(calls)
    ]
    made[-1] = BlockCall(
        "<loss>", 1.0, frozenset(), made[-1].sources, (4,), index=len(made) - 1, reads=frozenset(reads)
    )
    parameters = {call.block: ParameterInfo(4, True, False, None, False) for call in made[:-1]}
    return order_calls(Trace(tuple(made), parameters, ()))


def test_a_stage_holds_the_same_layers_for_both_calls_of_an_encoder():
    trace = make_trace(("a",), ("b", 0), ("c", 1), ("a",), ("b", 3), ("c", 4), ("", 2, 5))
    assert [call.index for call in trace.calls] == [0, 3, 1, 4, 2, 5, 6]
    table = place_parameters(trace, choose_stages(trace, Mesh(Layout(stages=3))))
    assert {name: [use.stage for use in uses] for name, uses in table.items()} == {"a": [0], "b": [1], "c": [2]}


@pytest.mark.parametrize(
    "calls",
    [
        [("a",), ("b", 0), ("a", 1), ("b", 2), ("", 3)],
        [("a",), ("b", 0), ("a", 0), ("b", 2), ("", 1, 3)],
    ],
    ids=["the second call takes the first one's result", "the order of an output's gradients would change"],
)
def test_dependent_calls_are_refused_with_the_block(calls):
    with pytest.raises(ProgramError, match=pattern("pipeline_repeated_block", block="a")):
        choose_stages(make_trace(*calls), Mesh(Layout(stages=2)))


def test_a_stage_holds_a_layer_together_with_the_reference_that_shares_its_weights():
    calls = [
        BlockCall(
            f"{model}.{layer}", 1.0, frozenset([layer]), frozenset({(index - 1, 0)} if at else ()), (4,), index=index
        )
        for index, (model, (at, layer)) in enumerate(product(("reference", "policy"), enumerate("abc")))
    ]
    loss = BlockCall("<loss>", 1.0, frozenset(), frozenset({(2, 0), (5, 0)}), (4,), index=6)
    trace = order_calls(Trace((*calls, loss), dict.fromkeys("abc", ParameterInfo(4, False, False, None, False)), ()))
    assert [call.index for call in trace.calls] == [0, 3, 1, 4, 2, 5, 6]


def test_a_copy_does_not_rename_the_gradient_slot():
    uses = place_parameters(make_trace(("a",), ("b", 0), ("", 1), reads=["a"]), ((0, 1), (1, 3)))["a"]
    assert [(use.stage, use.is_copy, use.slot == "a") for use in uses] == [(0, False, True), (1, True, False)]
