"""In-process resharding: the lifetime of partitions, and transfers in which a rank both sends and receives."""

from dataclasses import replace

import msgspec
import numpy as np
import pytest

from tests.unit.workers.collectives.test_collectives import members, together
from workers.common.errors import PartitionReleased, PeerLost, ProgramError
from workers.common.wire.protocol import Layout
from workers.numerics import grid
from workers.numerics.mesh import Mesh
from workers.numerics.state import State
from workers.rank.handover import plan_transfer, transfer_state
from workers.rank.membership.state_sync import StateExtras
from workers.rank.resharding import Partitions

OLD, NEW, OTHER, REFUSED = (Mesh(Layout(stages=stages)) for stages in (1, 2, 3, 4))


class FakePartitioner:
    def __init__(self):
        self.allocated = {OLD}

    def prepare(self, mesh, active):
        self.allocated.add(mesh)
        if mesh == REFUSED:
            raise ProgramError("too many stages")
        return mesh

    def release_except(self, active):
        self.allocated &= {active}


@pytest.fixture
def store():
    return FakePartitioner()


@pytest.fixture
def partitions(store):
    return Partitions(store, OLD, OLD)


def test_superseded_cancelled_and_refused_standbys_are_freed(partitions, store):
    partitions.prepare_standby(NEW)
    partitions.prepare_standby(OTHER)
    assert store.allocated == {OLD, OTHER}
    partitions.prepare_standby(None)
    assert store.allocated == {OLD}
    with pytest.raises(ProgramError):
        partitions.prepare_standby(REFUSED)
    assert store.allocated == {OLD}


def test_a_failed_transfer_keeps_the_active_partition(partitions, store):
    with pytest.raises(PeerLost), partitions.reshard(NEW):
        raise PeerLost(1, "killed")
    assert (partitions.active, store.allocated) == (OLD, {OLD})


@pytest.mark.parametrize("planned", [OLD, NEW])
@pytest.mark.parametrize("standby", [None, OTHER])
def test_after_a_transfer_the_next_plan_may_use_either_layout(partitions, store, planned, standby):
    with partitions.reshard(NEW):
        pass
    partitions.prepare_standby(standby)
    partitions.select(planned)
    assert (partitions.active, store.allocated) == (planned, {planned})


def test_a_released_partition_is_never_resumed(partitions):
    with partitions.reshard(NEW):
        pass
    partitions.release_previous()
    with pytest.raises(PartitionReleased):
        partitions.select(OLD)


def test_ranks_swap_tensors_and_do_not_write_those_that_stay():
    values = {name: np.full(1000, index + 1, np.float32) for index, name in enumerate("abcds")}
    for array in values.values():
        array.flags.writeable = False
    before = ("abs", "cds", "")
    after = ("acs", "bds", "ads")

    def act(rank, group):
        local = {name: values[name] for name in before[group.rank]}
        shared = local.keys() - {"s"}
        target = State({key: local[key] if key in shared else values[key] * 0 for key in after[group.rank]}, ())
        transfer_state(transfer, group, local, StateExtras(7 if local else 0, b"", b"", {}, (), ()), target)
        return target.step, {name: set(array) for name, array in target.arrays.items()}

    with members(3) as ranks:
        plan = ranks[0].plan
        transfer = plan_transfer(msgspec.structs.replace(plan, givers=plan.members[:2]), is_in_process=True)
        results = together([replace(rank, plan=transfer.plan) for rank in ranks], act)
    assert results == [(7, {name: {values[name][0]} for name in names}) for names in after]


def test_a_receiver_of_a_large_job_copies_from_one_replica(monkeypatch):
    monkeypatch.setattr(grid, "MAX_MESH", 2)
    before = ("a", "b", "a", "b", "", "")

    def act(rank, group):
        replica = 1 + group.rank // 2
        local = {name: np.full(10, replica, np.float32) for name in before[group.rank]}
        target = State({name: np.zeros(10, np.float32) for name in "ab"}, ())
        transfer_state(transfer, group, local, StateExtras(7 if local else 0, b"", b"", {}, (), ()), target)
        return target.step, {value for array in target.arrays.values() for value in array}

    with members(6) as ranks:
        plan = msgspec.structs.replace(ranks[0].plan, givers=ranks[0].plan.members[:4], given_in=Layout(tensor=2))
        transfer = plan_transfer(plan, is_in_process=True)
        results = together([replace(rank, plan=transfer.plan) for rank in ranks], act)
    assert results == [(7, {replica}) for replica in (1, 1, 2, 2, 1, 2)]
