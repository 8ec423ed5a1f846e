"""The refusal, before the first step, of an isolated job whose manifests the storage gateway would refuse."""

from functools import partial
from unittest.mock import Mock

import msgspec
import numpy as np
import pytest

from tests.support.messages import has_code
from tests.unit.workers.collectives.test_control_traffic import HEADER, build_plan, gather_in_memory
from tests.unit.workers.common.storage.test_streaming import begin, storage  # noqa: F401
from workers.collectives.gather import gather_bytes
from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.common.storage.checkpoints.lineage import key
from workers.common.wire.protocol import Layout
from workers.numerics.state import State
from workers.rank.checkpoints import manifest_size
from workers.rank.features.checkpointer import Checkpointer
from workers.rank.membership.tensor_names import TensorNames
from workers.weights.index import Origin

# ruff: noqa: F811 - `storage` is a fixture
FROZEN = frozenset(f"layers.{index}.shared.weight" for index in range(8))


def build_partition(position):
    """Return a state with replicated frozen weights, and with slices of trained ones and their moments."""
    trained = [f"layers.{index}.linear.weight@{position}" for index in range(8)]
    arrays = {name: np.zeros(1 << 14, np.float32) for name in FROZEN}
    arrays |= {prefix + name: np.zeros((64, 64), np.float32) for name in trained for prefix in ("", "m/", "v/")}
    state = State(arrays, (*FROZEN, *trained))
    return state, {name: Origin(name) for name in state.weights}


@pytest.mark.parametrize("degree", [1, 2])
def test_the_limit_is_checked_within_five_percent_of_the_real_manifest(storage, monkeypatch, degree):
    plan = build_plan(2 * degree, Layout(tensor=degree))
    partitions = [build_partition(rank % degree) for rank in range(2 * degree)]

    def exchange(rank, reduce):
        names = TensorNames((), (), partitions[rank][0].names, FROZEN)
        return names.exchange(plan, rank, partial(gather_bytes, reduce, HEADER))

    tensors, _ = gather_in_memory(2 * degree, exchange)
    for rank in reversed(range(degree)):
        state, origins = partitions[rank]
        fields = {"origins": msgspec.to_builtins(origins), "duplicates": tensors[rank].duplicates, "frozen": FROZEN}
        begin(storage, state.arrays, job=plan.job, writer=(rank, degree), share=(0, 1), **fields).wait()
    size = storage.size(key(plan.job, 1))
    monkeypatch.setattr(manifest_size, "SUMMARY_BYTES", 200)

    def enter(root, limit):
        monkeypatch.setattr(manifest_size, "MAX_PARSED_BYTES", int(limit))
        generation = Mock(tensors=tensors[-1], **{"group.rank": 2 * degree - 1, "rank_state.work.storage": root})
        generation.rank_state.state, generation.rank_state.checkpointing.origins = partitions[-1]
        Checkpointer(generation).after_step()

    enter("/storage", 0)
    enter("gateway:/socket", 1.05 * size)
    with pytest.raises(ProgramError) as raised:
        enter("gateway:/socket", 0.95 * size)
    assert has_code(Reason.from_error(raised.value), "too_many_tensors", count=8 + 24 * degree, tensor=degree)
