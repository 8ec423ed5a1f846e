"""A kind of schedule for node autoscaling: each cycle from zero meets every failure, with controller crashes."""

from collections.abc import Callable
from datetime import timedelta

from service.autoscaling.inventory import RETRY_INTERVAL, InventoryKeeper
from service.control.state.observation import Node
from service.control.state.workers import Provider, WorkerBounds, WorkerGroup
from service.labels import GROUP_LABEL
from service.store.job_state.requests import RequestStore
from service.store.resources.autoscaling import AutoscalingStore
from tests.control_plane.run import Run
from tests.support.builders import spec
from tests.support.fakes.autoscaler import BOOT_TICKS, FakeAutoscaler

JOIN_TIMEOUT = 1800.0
TURN_SECONDS = 11.0
"""Longer than the interval of the health checks, so that a defective worker gets no rank."""
MAX_TURNS = 40


class Cloud:
    """The provider of a run, with the failures of one cycle."""

    def __init__(self, run: Run) -> None:
        self.run = run
        self.store = AutoscalingStore(run.engine)
        self.size = run.random.randint(1, 2)
        self.most = self.size + run.random.randint(0, 1)
        group = WorkerGroup("cpu", {"CPU": 1}, {"zone": "a"}, max_workers=self.most)
        self.provider = Provider((group,), self.most, 0.0, JOIN_TIMEOUT)
        self.fake = FakeAutoscaler(run.world, self.provider)
        run.provider = self.provider
        run.world.nodes = {"head": Node("head", "head", {"CPU": 0})}
        self.restart_autoscaler()

    def restart_autoscaler(self) -> None:
        keeper = InventoryKeeper(self.store, self.provider, "test", self.run.clock)
        self.fake.restart(self.provider, keeper.review, self.run.clock)

    def until(self, what: str, is_true: Callable[[], object]) -> None:
        """Alternate the controller and the provider. Several ticks of the provider pass per turn, to save time."""
        run = self.run
        run.log.append(what)
        for _ in range(MAX_TURNS):
            if is_true():
                return
            if run.random.random() < 0.1:
                run.burn()
            run.advance(1, TURN_SECONDS)
            for _ in range(BOOT_TICKS + 2):
                self.fake.advance()
            assert len(self.fake.instances) <= self.most, "instances have multiplied"
        raise AssertionError(f"never {what}")

    def restart_head(self) -> None:
        self.fake.forget_nodes()
        self.restart_autoscaler()
        if self.run.controller is not None:
            self.run.controller.close()
            self.run.controller = None

    def list_shown(self) -> dict[str, str]:
        return {item.id: item.state for item in self.store.load_inventory().instances}

    def wait_for_stuck_instance(self) -> str:
        """Return the instance that never joins, once the others have."""
        self.fake.never_joining = 1
        self.until("launched", lambda: len(self.fake.instances) == self.size and len(self.fake.list_booting()) == 1)
        (stuck,) = self.fake.list_booting()
        assert self.list_shown()[stuck] == "starting", "an instance that never joins is invisible"
        return stuck

    def lower_maximum(self) -> None:
        self.wait_for_stuck_instance()
        self.store.update_bounds(lambda _: WorkerBounds(None, 0))
        self.until("within the lowered maximum", lambda: not self.fake.instances)
        self.store.update_bounds(lambda _: WorkerBounds())

    def time_out_instance(self) -> None:
        """The join timeout spans a head restart, the first termination fails, and the next worker is defective."""
        stuck = self.wait_for_stuck_instance()
        self.run.now += timedelta(seconds=JOIN_TIMEOUT * 0.6)
        self.restart_head()
        self.fake.defective = 1
        self.run.now += timedelta(seconds=JOIN_TIMEOUT * 0.4)
        self.fake.can_terminate = False
        self.fake.advance()
        assert self.list_shown()[stuck] == "terminating", "a restart has extended the join timeout"
        self.fake.can_terminate = True
        self.run.now += RETRY_INTERVAL
        self.until("replaced", lambda: stuck not in self.fake.instances)

    def run_cycle(self) -> None:
        run = self.run
        run.jobs.append(job := f"j{len(run.jobs)}")
        ranks = dict.fromkeys(("initial", "min", "max"), self.size)
        changes = {"placement": {"labels": {"zone": ["a"]}}, "checkpoint": {"every_steps": 0, "every_seconds": 0}}
        RequestStore(run.engine).submit(job, spec(ranks=ranks, steps=1_000_000, **changes), run.now)
        self.lower_maximum()
        self.time_out_instance()
        self.until("training", lambda: run.trains(job) == self.size)
        used = {host.order.node for host in run.world.hosts.values()}
        assert not any(node.devices for node in run.world.nodes.values() if node.id in used), "a bad worker is used"
        self.restart_head()
        self.until("training again", lambda: run.trains(job) == self.size)
        RequestStore(run.engine).cancel(job, run.now)
        self.until("back at zero", lambda: not self.fake.instances and not self.list_shown())


def autoscaling(run: Run, cycles: int = 2) -> None:
    """Scale from zero and back: a lowered maximum, an instance that never joins, a bad worker and head restarts."""
    cloud = Cloud(run)
    for _ in range(cycles):
        cloud.run_cycle()
    # Terminated workers never return.
    run.world.nodes = {name: node for name, node in run.world.nodes.items() if GROUP_LABEL not in node.labels}
