"""A shared cluster for scenario tests: the real reconciler and database, with fake nodes and ranks."""

from collections.abc import Iterator
from contextlib import contextmanager
from random import Random

import sqlalchemy as sa

from service.autoscaling.inventory import InventoryKeeper
from service.control.health.nodes import RELEASE
from service.control.state.observation import Node
from service.control.state.teams import Team
from service.control.state.workers import Provider, WorkerBounds
from service.store import tables as t
from service.store.engine import reading
from service.store.job_state.requests import RequestStore
from service.store.resources.autoscaling import AutoscalingStore
from service.store.resources.cordons import CordonStore
from service.store.resources.teams import TeamStore
from tests.control_plane.run import Run
from tests.control_plane.simulation import databases
from tests.support.builders import put_team, spec
from tests.support.fakes.autoscaler import FakeAutoscaler

MAX_TURNS = 80


class SharedCluster(Run):
    """Jobs are endless unless they set `steps`. A turn takes 1.1 s, in which a job makes 0 to 2 steps."""

    autoscaler = None

    def enable_autoscaling(self, *groups, most=None, idle_timeout=10.0, join_timeout=3600.0):
        most = most or sum(group.max_workers for group in groups)
        self.provider = Provider(groups, most, idle_timeout, join_timeout)
        self.autoscaler = self.autoscaler or FakeAutoscaler(self.world, self.provider)
        self.restart_autoscaler()

    def restart_autoscaler(self, scope="test"):
        keeper = InventoryKeeper(AutoscalingStore(self.engine), self.provider, scope, self.clock)
        self.autoscaler.restart(self.provider, keeper.review, self.clock)

    def restart_head(self):
        self.autoscaler.forget_nodes()
        self.restart_autoscaler()
        self.restart_controller()

    def set_bounds(self, least=None, most=None):
        AutoscalingStore(self.engine).update_bounds(lambda _: WorkerBounds(least, most))

    def count_workers(self):
        return len(self.autoscaler.list_workers())

    def turn(self):
        """Also check that no host starts on a node that was being released, and that none dies with a worker."""
        if self.autoscaler is None:
            return super().turn()
        self.autoscaler.advance()
        before = len(self.world.launched)
        super().turn()
        released = {cordon.node for cordon in CordonStore(self.engine).list_active() if cordon.kind == RELEASE}
        started = {self.world.hosts[name].order.node for name in self.world.launched[before:]}
        assert not started & released
        assert not self.world.request.excluded & {h.order.node for h in self.world.hosts.values() if not h.is_dead}
        return None

    def add_team(self, name, **settings):
        put_team(TeamStore(self.engine), Team(name, **settings))

    def configure(self, **settings):
        TeamStore(self.engine).configure(**settings)

    def submit(self, job, initial=1, least=None, most=None, *, team="default", owner="user", **changes):
        """Submit a job, which is rigid unless `least` or `most` is set."""
        ranks = {"initial": initial, "min": least or initial, "max": most or initial}
        values = {"name": job, "ranks": ranks, "shards": ranks["max"], "steps": 1_000_000}
        made = spec(**values | {"checkpoint": {"every_steps": 0, "every_seconds": 0}} | changes)
        self.jobs.append(job)
        self.now += self.now.resolution * 1000
        RequestStore(self.engine).submit(job, made, self.now, team=team, owner=owner)

    def cancel(self, *jobs):
        for job in jobs:
            RequestStore(self.engine).cancel(job, self.now)

    def until(self, is_true):
        """Advance until the condition holds, and return the number of turns that took."""
        for turns in range(MAX_TURNS):
            if is_true():
                return turns
            self.advance()
        raise AssertionError({job: (self.trains(job), self.row(job).reason) for job in self.jobs})

    def reach(self, **sizes):
        """Advance until the jobs train with these rank counts. 0 means that a job has no ranks."""
        return self.until(lambda: all(self.trains(job) == len(self.nodes_of(job)) == sizes[job] for job in sizes))

    def stays_constant(self, turns=20, seconds=30.0):
        launches = self.count_launches()
        self.advance(turns, seconds)
        return self.count_launches() == launches

    def row(self, job):
        return self._select(sa.select(t.jobs).where(t.jobs.c.id == job))[0]

    def nodes_of(self, job):
        wanted = sa.select(t.hosts.c.node).where(t.hosts.c.job == job, t.hosts.c.state != "GONE")
        return "".join(sorted(row.node for row in self._select(wanted)))

    def queue(self):
        return self._select(sa.select(t.queue).order_by(t.queue.c.position))

    def codes(self, job, kind):
        """Return the message codes of a job's events of one kind."""
        wanted = sa.select(t.events.c.text_parts).where(t.events.c.job == job, t.events.c.kind == kind)
        return [row.text_parts["kind"] for row in self._select(wanted.order_by(t.events.c.id))]

    def outcomes(self, job):
        wanted = sa.select(t.generations.c.outcome).where(t.generations.c.job == job, t.generations.c.outcome != "")
        return [row.outcome for row in self._select(wanted.order_by(t.generations.c.number))]

    def count_redone(self):
        """Return the number of steps that any job committed twice."""
        return sum(len(generations) > 1 for generations in self.world.done.values())

    def restart_controller(self):
        if self.controller is not None:
            self.controller.close()
        self.controller = None

    def _select(self, wanted):
        with reading(self.engine) as connection:
            return connection.execute(wanted).all()


@contextmanager
def shared_cluster(**nodes) -> Iterator[SharedCluster]:
    """Yield a cluster. Each node is a number of CPUs, or a Node."""
    with databases() as folder:
        run = SharedCluster(folder, Random(1))
        run.world.scales = True
        run.world.nodes = {
            name: node if isinstance(node, Node) else Node(name, f"node-{name}", {"CPU": node})
            for name, node in nodes.items()
        }
        try:
            yield run
            run.check_sentences()
        finally:
            run.engine.dispose()
            if run.controller is not None:
                run.controller.close()
