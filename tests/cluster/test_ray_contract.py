"""The Cluster contract tests, run against Ray."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import psutil
import pytest

from service.autoscaling.config import ProviderConfig
from service.cluster.names import HostName
from service.cluster.port import Cluster
from service.control.state.observation import Reporting
from service.control.state.workers import InstanceOrders
from service.settings import ROOT
from tests.cluster import contract
from tests.support.service_fixture import TINY, host_of
from workers.common.jobfolder import bundle, packing
from workers.common.storage.backends import open_storage
from workers.host.process import kill_marked

pytestmark = [pytest.mark.ray, pytest.mark.mindspore]
CONTRACT = pytest.mark.sample(1, group="the contract on Ray")
"""The fake passes every check in each CI run, and the tests of the service make the same calls to Ray."""
HEALTH = {"initial_delay_ms": 0, "period_ms": 500, "timeout_ms": 500, "failure_threshold": 3}


class RayStage(contract.Stage):
    """A head without CPUs and nodes of two, all on this machine."""

    def __init__(self, folder: Path) -> None:
        from ray.cluster_utils import Cluster as RayNodes

        from service.cluster.node import disable_optional_services

        disable_optional_services()
        Path("/tmp/ray").mkdir(exist_ok=True)
        config = {f"health_check_{name}": value for name, value in HEALTH.items()}
        self.folder = folder
        head = {"num_cpus": 0, "_system_config": config, **_small()}
        self.ray = RayNodes(initialize_head=True, head_node_args=head)
        self.nodes: dict[str, Any] = {}
        self.storage = str(folder / "storage")
        digest, data = packing.pack(TINY)
        open_storage(self.storage).put(bundle.key(digest), data)
        self.code = digest
        for _ in range(2):
            self.add_node()
        self.cluster: Cluster | None = None
        self.autoscaler: Any = None

    def add_node(self) -> None:
        made = self.ray.add_node(num_cpus=2, **_small())
        self.nodes[made.node_id] = made

    def join(self) -> Cluster:
        from service.cluster.ray_cluster import RayCluster, connect

        connect(self.ray.address)
        self.cluster = RayCluster(self.folder / "scratch")
        return self.cluster

    def pass_time(self) -> None:
        if self.autoscaler is not None:
            self.autoscaler.update()

    def start_autoscaler(self) -> None:
        from service.cluster.autoscaler import ProviderLoop

        types = {
            group.name: {"resources": group.resources, "max_workers": group.max_workers}
            for group in contract.PROVIDER.groups
        }
        provider = {
            "type": "external",
            "module": "tests.support.local_provider.RayNodeProvider",
            "address": self.ray.address,
            "folder": str(self.folder),
            "disable_node_updaters": True,
        }
        config = ProviderConfig.model_validate({"provider": provider, "available_node_types": types})
        orders = InstanceOrders(max_launches=contract.PROVIDER.max_workers)
        ray_config = config.build_ray_config("test")
        self.autoscaler = ProviderLoop(self.ray.address, ray_config, config.describe(), str, lambda _: orders)

    def rank(self, name: HostName) -> psutil.Process:
        assert self.cluster is not None
        found = self.cluster.observe(name.job)[name.number]
        assert isinstance(found, Reporting)
        return psutil.Process(found.report.rank.pid)

    def kill_rank(self, name: HostName) -> None:
        self.rank(name).kill()

    def kill_host(self, name: HostName) -> None:
        host_of(self.rank(name).pid).kill()

    def lose_node(self, node: str) -> None:
        made = self.nodes.pop(node)
        raylet = made.all_processes["raylet"][0].process
        raylet.kill()
        # Unreaped, the raylet would be a zombie and its workers would live on.
        raylet.wait()

    def close(self) -> None:
        from tests.support.local_provider import RayNodeProvider

        for name in list(RayNodeProvider.processes):
            RayNodeProvider.stop(name)
        self.ray.shutdown()
        assert kill_marked("no rank's mark", below=self.folder), "fork servers wait for more ranks"


def _small() -> dict[str, Any]:
    return {"object_store_memory": 80 << 20, "include_dashboard": False, "node_ip_address": "127.0.0.1"}


@pytest.fixture(scope="module")
def stage(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RayStage]:
    variables = {
        "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",
        "RAY_AUTH_MODE": "disabled",
        "GLOG_v": "3",
        "PYTHONPATH": str(ROOT),
        "RAY_USAGE_STATS_ENABLED": "0",
    }
    with pytest.MonkeyPatch.context() as patch:
        for name, value in variables.items():
            patch.setenv(name, value)
        # Ray reads the first variable when it is imported, which another test's module may have done before.
        patch.setattr("ray._private.ray_constants.ENABLE_RAY_CLUSTER", False)
        made = RayStage(tmp_path_factory.mktemp("ray"))
        yield made
        made.close()


@CONTRACT
def test_a_host_is_launched_once_and_adopted(stage: RayStage) -> None:
    contract.check_launch_once_and_adopt(stage)


@CONTRACT
def test_ranks_train_and_their_records_are_drained(stage: RayStage) -> None:
    contract.check_training_and_drain(stage)


def test_nodes_run_no_agents_and_workers_load_no_unused_library(stage: RayStage) -> None:
    import ray

    def list_loaded() -> set[str]:
        import sys

        import service.cluster.actors  # noqa: F401

        return {"ray", "requests.api", "jsonschema.validators", "tqdm.std", "pydantic", "pyarrow"} & sys.modules.keys()

    with closing(stage.join()):
        assert ray.get(ray.remote(list_loaded).remote()) == {"ray"}
    for node in stage.nodes.values():
        children = psutil.Process(node.all_processes["raylet"][0].process.pid).children()
        assert [child.name() for child in children].count("cat") == 2


@CONTRACT
def test_rank_and_host_deaths_are_observed(stage: RayStage) -> None:
    contract.check_deaths(stage)


@CONTRACT
def test_node_loss_is_observed(stage: RayStage) -> None:
    contract.check_node_loss(stage)


@pytest.mark.endurance
def test_workers_follow_the_request(stage: RayStage) -> None:
    contract.check_worker_requests(stage)
