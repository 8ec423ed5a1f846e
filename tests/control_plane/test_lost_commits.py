"""A job after a failover to a standby that lacks the latest commits."""

from random import Random

import pytest

from service.cluster.names import HostName
from service.store.job_state.queries import Queries
from service.store.job_state.requests import RequestStore
from tests.control_plane.database_failures import losing_commits, replace_leader
from tests.control_plane.run import Run
from tests.control_plane.simulation import databases
from tests.control_plane.test_restored_jobs import advance_until, pause_after_training
from tests.support.builders import spec

pytestmark = pytest.mark.slow


@pytest.fixture
def run():
    with databases() as folder:
        made = Run(folder, Random(1), jobs=["mine"])
        checkpoint = {"every_steps": 0, "every_seconds": 0, "keep": 100}
        mine = spec(ranks={"initial": 1, "max": 2}, steps=1_000_000, checkpoint=checkpoint)
        RequestStore(made.engine).submit("mine", mine, made.now)
        advance_until(made, "RUNNING")
        yield made
        replace_leader(made)
        made.engine.dispose()


def list_generations(run):
    return Queries(run.engine, run.engine).generations("mine")


@pytest.mark.parametrize("restarts", [1, 2])
def test_generations_that_only_the_storage_knows_are_skipped(run, restarts):
    pause_after_training(run)
    with losing_commits(run):
        latest = max(pause_after_training(run) for _ in range(restarts))
        newest = list_generations(run)[-1]["number"]
    replace_leader(run)
    RequestStore(run.engine).pause("mine", False, run.now)
    advance_until(run, "RUNNING")
    live = list_generations(run)[-1]
    assert (live["number"] > newest, live["from_step"], live["why_parts"]["kind"]) == (True, latest, "commits_lost")


def test_a_launch_that_the_database_revives_does_not_train_behind_a_later_seal(run):
    """That seal would void each of its checkpoints."""
    requests = RequestStore(run.engine)

    def launch_again():
        requests.pause("mine", True, run.now)
        advance_until(run, "WAITING")
        requests.pause("mine", False, run.now)
        advance_until(run, "LAUNCHING")
        while list_generations(run)[-1]["seal"] is None:
            run.turn()  # the ranks do not advance, so they get no plan
        return list_generations(run)[-1]["number"]

    launch_again()
    with losing_commits(run):
        newest = launch_again()
    replace_leader(run)
    advance_until(run, "RUNNING")
    assert list_generations(run)[-1]["number"] > newest


def test_a_job_whose_hosts_have_seen_a_lost_term_restarts(run):
    with losing_commits(run):
        run.world.hosts[HostName("mine", 1)].term = 3
        run.world.hosts[HostName("mine", 1)].seq += 1
    advance_until(run, "DRAINING")
    assert list_generations(run)[-1]["cause_parts"]["kind"] == "commits_lost"


def test_a_deposed_controller_spares_the_hosts_of_its_successor(run):
    run.sleeper = run.controller
    run.controller = None
    RequestStore(run.engine).scale("mine", 2, run.now)
    run.advance(2)
    run.sleeper.cluster.observe("mine")
    assert HostName("mine", 2) in run.world.hosts
    run.wake_sleeper()
    assert not run.world.pending
