"""The Cluster contract tests, run against the fake cluster."""

from pathlib import Path
from random import Random

import pytest

from service.cluster.names import HostName
from service.cluster.port import Cluster
from tests.cluster import contract
from tests.support.fakes.autoscaler import FakeAutoscaler
from tests.support.fakes.world import FakeCluster, World
from workers.common.storage.folder import FolderStorage


class FakeStage(contract.Stage):
    code = ""
    storage = ""
    autoscaler: FakeAutoscaler | None = None

    def __init__(self, folder: Path) -> None:
        self.world = World(FolderStorage(folder), Random(1), {"a": 2.0, "b": 2.0})

    def join(self) -> Cluster:
        return FakeCluster(self.world)

    def pass_time(self) -> None:
        self.world.advance()
        if self.autoscaler is not None:
            self.autoscaler.advance()

    def start_autoscaler(self) -> None:
        self.autoscaler = FakeAutoscaler(self.world, contract.PROVIDER)

    def kill_rank(self, name: HostName) -> None:
        self.world.kill_rank(name)

    def kill_host(self, name: HostName) -> None:
        self.world.kill_host(name)

    def lose_node(self, node: str) -> None:
        self.world.lose_node(node)


@pytest.fixture
def stage(tmp_path: Path) -> FakeStage:
    return FakeStage(tmp_path)


def test_a_host_is_launched_once_and_adopted(stage: FakeStage) -> None:
    contract.check_launch_once_and_adopt(stage)


def test_ranks_train_and_their_records_are_drained(stage: FakeStage) -> None:
    contract.check_training_and_drain(stage)


def test_rank_and_host_deaths_are_observed(stage: FakeStage) -> None:
    contract.check_deaths(stage)


def test_node_loss_is_observed(stage: FakeStage) -> None:
    contract.check_node_loss(stage)


def test_workers_follow_the_request(stage: FakeStage) -> None:
    contract.check_worker_requests(stage)
