"""A job keeps its allocated capacity when its database row or its reconciliation fails."""

from collections.abc import Iterator, Mapping
from datetime import timedelta
from random import Random

import pytest
import sqlalchemy as sa

from service.control.state.observation import HostSeen
from service.store import tables as t
from service.store.engine import reading, writing
from service.store.job_state.requests import RequestStore
from tests.control_plane.run import Run
from tests.control_plane.simulation import databases
from tests.support.builders import spec
from tests.support.fakes.world import World

PLACES = 3


@pytest.fixture
def full() -> Iterator[Run]:
    """Create one node that is filled by a job of two ranks and a job that targets two."""
    with databases() as folder:
        run = Run(folder, Random(1))
        run.world = World(run.world.storage, run.random, {"a": float(PLACES)})
        submit(run, "first", 2, 2)
        submit(run, "second", 2, 1)
        assert (hosts(run, "first"), hosts(run, "second")) == (2, 1)
        yield run
        run.engine.dispose()
        assert run.controller is not None
        run.controller.close()


def submit(run: Run, job: str, initial: int, least: int) -> None:
    ranks = {"initial": initial, "min": least, "max": initial}
    never = {"every_steps": 0, "every_seconds": 0}
    # A long job would be suspended for each new one.
    RequestStore(run.engine).submit(job, spec(ranks=ranks, steps=1_000, checkpoint=never), run.now)
    for _ in range(10):
        run.world.advance()
        run.now += timedelta(seconds=0.6)
        run.turn()


def hosts(run: Run, job: str) -> int:
    with reading(run.engine) as connection:
        return connection.scalar(sa.select(sa.func.count()).select_from(t.hosts).where(t.hosts.c.job == job)) or 0


@pytest.mark.slow
def test_capacity_stays_allocated_after_a_reconcile_error(full: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    assert full.controller is not None
    cluster = full.controller.cluster
    reconciler = full.controller.reconciler
    observe = cluster.observe

    def refuse(job: str) -> Mapping[int, HostSeen]:
        if job == "first":
            raise RuntimeError("one look fails")
        return observe(job)

    with monkeypatch.context() as patched:
        patched.setattr(cluster, "observe", refuse)
        full.now += timedelta(seconds=1.5)
        reconciler.run_once(frozenset())
    full.now += timedelta(seconds=0.1)
    reconciler.run_once(frozenset({"second"}))
    assert hosts(full, "first") + hosts(full, "second") == PLACES


@pytest.mark.slow
def test_capacity_stays_allocated_to_an_unreadable_job(full: Run) -> None:
    newer = "UPDATE jobs SET spec = json_set(spec, '$.of_a_newer_release', 1), version = version + 1 WHERE id = 'first'"
    with writing(full.engine) as connection:
        connection.execute(sa.text(newer))
    submit(full, "third", 1, 1)
    assert hosts(full, "third") == 0
    assert full.controller is not None
    full.controller.close()
    full.controller = None  # a new controller has never loaded the row
    submit(full, "fourth", 1, 1)
    assert (hosts(full, "third"), hosts(full, "fourth")) == (0, 0)
