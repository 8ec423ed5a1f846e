"""Contract tests of the Cluster interface, shared by the Ray implementation and the fake."""

from abc import ABC, abstractmethod
from dataclasses import replace
from datetime import timedelta

import msgspec

from service.cluster.names import HostName
from service.cluster.port import Cluster, LaunchRequest
from service.control.state.observation import Dead, HostSeen, Reporting
from service.control.state.workers import Provider, WorkerGroup, WorkerRequest
from service.labels import GROUP_LABEL
from tests.support.eventually import eventually
from workers.common.spec.model import Resources
from workers.common.wire.protocol import Cadence, Member, Plan, Restore, Work
from workers.common.wire.reports import HostReport

LIMIT = 180.0
PROVIDER = Provider(
    (WorkerGroup("small", {"CPU": 1}, max_workers=1), WorkerGroup("large", {"CPU": 4}, max_workers=2)), 3
)


class Stage(ABC):
    """A test environment for a cluster, which supports reconnecting and fault injection."""

    code: str
    storage: str

    @abstractmethod
    def join(self) -> Cluster:
        """Connect to the same hosts as a new controller."""

    @abstractmethod
    def pass_time(self) -> None:
        """Advance simulated time. Real clusters need no action."""

    @abstractmethod
    def kill_rank(self, name: HostName) -> None:
        """Kill the rank process."""

    @abstractmethod
    def kill_host(self, name: HostName) -> None:
        """Kill the actor."""

    @abstractmethod
    def lose_node(self, node: str) -> None:
        """Kill a node without draining it."""

    @abstractmethod
    def start_autoscaler(self) -> None:
        """Start an autoscaler for PROVIDER, which `pass_time` runs."""

    def order(self, number: int, node: str, job: str = "j1", steps: int = 6) -> LaunchRequest:
        """Build a launch request for a host that trains a few steps."""
        work = Work(
            job=job,
            host=number,
            code=self.code,
            entry="program:build",
            params={},
            seed=3,
            shards=4,
            shard_batch=8,
            steps=steps,
            epochs=None,
            threads=1,
            checkpoint=Cadence(2, 0),
            evaluate_every=0,
            pace_seconds=0.0,
            storage=self.storage,
            listen="",
            environment={},
        )
        return LaunchRequest(work, node, Resources(), ())


def nodes(cluster: Cluster) -> list[str]:
    return [node.id for node in cluster.capacity().nodes if node.is_alive and node.total.get("CPU", 0) >= 1]


def observed(stage: Stage, cluster: Cluster, name: HostName, kind: type[HostSeen]) -> HostSeen:
    """Wait until the observation of a host satisfies a condition."""

    def there() -> HostSeen | None:
        stage.pass_time()
        found = cluster.observe(name.job).get(name.number)
        return found if isinstance(found, kind) else None

    found = eventually(there, LIMIT)
    assert found is not None
    return found


def reported(stage: Stage, cluster: Cluster, name: HostName, *states: str) -> HostReport:
    """Wait until a host's rank is in one of the states."""

    def there() -> HostReport | None:
        stage.pass_time()
        found = cluster.observe(name.job).get(name.number)
        return found.report if isinstance(found, Reporting) and found.report.rank.state in states else None

    found = eventually(there, LIMIT)
    assert found is not None
    return found


def launched(stage: Stage, cluster: Cluster, *numbers: int) -> list[HostReport]:
    place = nodes(cluster)
    for number in numbers:
        cluster.launch(stage.order(number, place[number % len(place)]))
    return [reported(stage, cluster, HostName("j1", number), "ready") for number in numbers]


def ended(stage: Stage, cluster: Cluster, name: HostName, node: str) -> Dead:
    cluster.end(name, node)

    def there() -> Dead | None:
        stage.pass_time()
        found = cluster.observe(name.job).get(name.number)
        return found if isinstance(found, Dead) and (found.is_cleaned_up or found.node_lost) else None

    found = eventually(there, LIMIT)
    assert found is not None
    cluster.end(name, node)  # as a caller with a stale observation would
    stage.pass_time()
    after = cluster.observe(name.job).get(name.number)
    assert isinstance(after, Dead)
    assert (after.is_cleaned_up, after.node_lost) == (found.is_cleaned_up, found.node_lost), "it is as dead as before"
    return found


def clear(stage: Stage, cluster: Cluster) -> None:
    for name in cluster.names():
        ended(stage, cluster, name, nodes(cluster)[0])


def check_launch_once_and_adopt(stage: Stage) -> None:
    """A host is launched once, named after its rows, and found again by the next controller with the same process."""
    cluster = stage.join()
    first = launched(stage, cluster, 1)[0]
    cluster.launch(stage.order(1, nodes(cluster)[0]))
    assert cluster.names() == (HostName("j1", 1),)
    cluster.close()
    again = stage.join()
    assert set(again.observe("j1")) == {1}
    adopted = reported(stage, again, HostName("j1", 1), "ready")
    assert adopted.rank.pid == first.rank.pid
    again.launch(stage.order(1, nodes(again)[0]))
    assert again.names() == (HostName("j1", 1),)
    clear(stage, again)
    again.close()


def check_training_and_drain(stage: Stage) -> None:
    """Plans are acknowledged, updates wake the waiter, records persist until confirmed, and old terms are refused."""
    cluster = stage.join()
    reports = launched(stage, cluster, 1, 2)
    names = [HostName("j1", 1), HostName("j1", 2)]
    members = tuple(
        Member(rank, item.host, item.rank.address, rank * 2, rank * 2 + 2) for rank, item in enumerate(reports)
    )
    plan = Plan("j1", 1, 5, members, "ab" * 32, Restore(1))
    cluster.wait(timedelta(0))
    for name in names:
        cluster.send_command(name, plan)
    for name in names:
        done = reported(stage, cluster, name, "finished")
        assert (done.term, done.generation, done.rank.step) == (5, 1, 6)
        assert done.rank.result is not None
    assert "j1" in cluster.wait(timedelta(seconds=5))
    cluster.send_command(names[0], msgspec.structs.replace(plan, generation=2, term=4))
    stage.pass_time()
    assert reported(stage, cluster, names[0], "finished").generation == 1, "a lower term is refused"

    batch = cluster.drain(names[0], 0)
    assert batch is not None
    losses = [record.step for record in batch.records if record.kind == "metric" and record.name == "loss"]
    assert losses == [1, 2, 3, 4, 5, 6]
    again = cluster.drain(names[0], 0)
    assert again == batch, "nothing is dropped before it is acknowledged"
    rest = cluster.drain(names[0], batch.last)
    assert rest is not None
    assert (rest.last, rest.records) == (batch.last, ())
    clear(stage, cluster)
    cluster.close()


def check_deaths(stage: Stage) -> None:
    """A host reports its killed rank. A killed host is dead, but not cleaned up until it is terminated."""
    cluster = stage.join()
    launched(stage, cluster, 1, 2)
    first = HostName("j1", 1)
    second = HostName("j1", 2)
    stage.kill_rank(first)

    def has_exit() -> bool:
        stage.pass_time()
        found = cluster.observe("j1")[1]
        return isinstance(found, Reporting) and found.report.exit is not None and found.report.exit.signal == 9

    eventually(has_exit, LIMIT)
    stage.kill_host(second)
    dead = observed(stage, cluster, second, Dead)
    assert isinstance(dead, Dead)
    assert not dead.is_cleaned_up
    assert not dead.node_lost
    place = nodes(cluster)[0]
    assert ended(stage, cluster, second, place).is_cleaned_up
    assert ended(stage, cluster, first, place).is_cleaned_up
    assert cluster.names() == ()
    assert ended(stage, cluster, HostName("j1", 9), place).is_cleaned_up, "a host that never was is gone, too"
    cluster.forget("j1", keep={2})
    assert set(cluster.observe("j1")) == {2}
    cluster.forget("j1")
    assert cluster.observe("j1") == {}
    cluster.close()


def check_node_loss(stage: Stage) -> None:
    """The hosts of a lost node are reported as dead, with the node as the cause. It keeps its resources and labels."""
    cluster = stage.join()
    lost, kept = nodes(cluster)[:2]
    (before,) = (node for node in cluster.capacity().nodes if node.id == lost)
    cluster.launch(stage.order(1, lost))
    cluster.launch(stage.order(2, kept))
    for number in (1, 2):
        reported(stage, cluster, HostName("j1", number), "ready")
    stage.lose_node(lost)
    name = HostName("j1", 1)
    observed(stage, cluster, name, Dead)
    assert ended(stage, cluster, name, lost).node_lost
    eventually(lambda: lost not in nodes(cluster), LIMIT)
    assert isinstance(cluster.observe("j1")[2], Reporting), "the other node's host is untouched"
    cluster.launch(stage.order(3, lost))
    assert observed(stage, cluster, HostName("j1", 3), Dead).node_lost, "a host that never reported did not crash"
    clear(stage, cluster)
    cluster.close()
    again = stage.join()  # it has never seen the node alive
    assert replace(before, is_alive=False) in again.capacity().nodes
    again.close()


def check_worker_requests(stage: Stage) -> None:
    """A request is a total by group that outlives its controller, and only the excluded worker is terminated."""
    stage.start_autoscaler()

    def list_workers(cluster: Cluster) -> dict[str, str]:
        stage.pass_time()
        alive = (node for node in cluster.capacity().nodes if node.is_alive and GROUP_LABEL in node.labels)
        return {node.id: node.labels[GROUP_LABEL] for node in alive}

    cluster = stage.join()
    unmanaged = nodes(cluster)
    cluster.request_workers(WorkerRequest({"large": 3}))
    eventually(lambda: list_workers(cluster) or cluster.autoscaler().is_infeasible, LIMIT)
    assert list_workers(cluster) == {}, "a request beyond the bounds starts nothing"
    cluster.request_workers(WorkerRequest({"large": 2}))
    eventually(lambda: len(list_workers(cluster)) == 2 and not cluster.autoscaler().is_infeasible, LIMIT)
    cluster.close()
    cluster = stage.join()
    for _ in range(5):
        workers = list_workers(cluster)
    assert list(workers.values()) == ["large", "large"]
    released, kept = workers
    cluster.request_workers(WorkerRequest({"large": 1}, frozenset({released})))
    eventually(lambda: len(list_workers(cluster)) < 2, LIMIT)
    assert list(list_workers(cluster)) == [kept]
    cluster.request_workers(WorkerRequest())
    eventually(lambda: not list_workers(cluster), LIMIT)
    assert sorted(nodes(cluster)) == sorted(unmanaged)
    cluster.close()
