"""The owners and the gather schedule of a weight sharding group."""

from collections import Counter
from dataclasses import replace

import pytest

from workers.common.wire.protocol import Layout
from workers.numerics.mesh import Mesh
from workers.numerics.placement import BlockCall, ParameterInfo, Trace, mark_outer
from workers.numerics.weight_sharding import find_unscheduled, shard_weights

LAYERS = 32
WIDTH = 960
LAYER = {"q": WIDTH, "k": 320, "v": 320, "o": WIDTH, "gate": 2560, "up": 2560, "down": 2560, "norm": 1}
"""The rows of SmolLM2-360M's tensors."""


def create_trace(frozen_layers=0):
    rows = {f"{index}.{name}": count for index in range(LAYERS) for name, count in LAYER.items()}
    blocks = {"embed": ["table"]} | {str(index): [f"{index}.{name}" for name in LAYER] for index in range(LAYERS)}
    blocks |= {"norm": ["norm"], "head": ["table"]}
    frozen = {"table"}.union(*(blocks[str(index)] for index in range(frozen_layers))) if frozen_layers else ()
    sizes = rows | {"table": 49152, "norm": 1}
    infos = {name: ParameterInfo(4 * WIDTH * n, name not in frozen, False, None, False) for name, n in sizes.items()}
    calls = (
        BlockCall(block, 1.0, frozenset(names), frozenset([(index - 1, 0)] if index else ()), (4,), index=index)
        for index, (block, names) in enumerate(blocks.items())
    )
    return Trace(tuple(calls), infos, ())


def shard(trace, layout, position=0, stages=((0, LAYERS + 3),)):
    optimizer = {name: 2 * info.nbytes for name, info in trace.parameters.items() if info.is_trained}
    return shard_weights(trace, stages, Mesh(layout, position), (), optimizer)


def sum_by_owner(sharding, trace, names):
    totals = Counter()
    for name in names:
        totals[sharding.owners[name]] += trace.parameters[name].nbytes
    return totals


@pytest.mark.parametrize("ranks", [2, 3, 4])
def test_owners_have_equal_memory_and_share_each_layer(ranks):
    trace = create_trace()
    sharding = shard(trace, Layout(weights=ranks))
    loads = sum_by_owner(sharding, trace, trace.parameters)
    loads[sharding.owners["table"]] += 0.4 * trace.parameters["table"].nbytes  # the sums of its second gradient
    assert max(loads.values()) < 1.04 * min(loads.values())
    for window in sharding.schedules[0].windows[1:-1]:
        sent = sum_by_owner(sharding, trace, window.names)
        assert max(sent.values()) < sent.total() * (1 / ranks + 0.3)


def test_a_tied_weight_has_one_owner_and_a_slot_in_each_stage():
    layout = Layout(stages=2, weights=3)
    first, last = (shard(create_trace(), layout, at, ((0, 20), (20, LAYERS + 3))) for at in (0, 5))
    assert first.owners == last.owners
    assert first.schedules[0].windows[0].slots == ("table@embed",)
    assert last.schedules[0].windows[-1].slots == ("table@head",)
    assert (last.schedules[0].resident, last.schedules[0].last_slots) == ({"norm"}, ("norm",))


def test_frozen_layers_are_gathered_once_and_their_small_tensors_are_replicated():
    sharding = shard(create_trace(frozen_layers=2), Layout(weights=2))
    assert [window.has_backward for window in sharding.schedules[0].windows[:4]] == [False, False, False, True]
    assert {"0.norm", "0.up", "2.norm"} - sharding.owners.keys() == {"0.norm"}


def test_a_stack_has_one_owner():
    trace = create_trace(frozen_layers=LAYERS)
    stacked = {name: replace(trace.parameters[name], stack="5.gate") for name in ("5.gate", "5.up", "5.down")}
    sharding = shard(replace(trace, parameters=trace.parameters | stacked), Layout(weights=4))
    assert len({sharding.owners[name] for name in stacked}) == 1


def test_weights_that_another_pass_reads_outside_their_windows_become_resident():
    trace = create_trace()
    calls = [("embed", ["table"]), ("3", ["3.q"]), ("3", ["3.k"]), ("1", ["1.q"]), ("head", ["table", "7.up", "norm"])]
    unscheduled = find_unscheduled(trace, calls)
    assert unscheduled == {"1.q", "7.up"}
    assert shard(mark_outer(trace, unscheduled), Layout(weights=2)).schedules[0].resident == {"norm", *unscheduled}
