"""Default retry budgets and backoff over weeks of failures: the real reconciler, on the fake cluster."""

from datetime import timedelta
from random import Random
from statistics import mean

import msgspec
import pytest

from api.finetune.pretrain_request import RETRY_BUDGETS
from service.control.state.observation import Node
from service.store.job_state.requests import RequestStore
from tests.control_plane.buggy_jobs import crash, fail_audit, list_ranks
from tests.control_plane.shared_cluster import shared_cluster
from tests.support.builders import DIGEST
from tests.support.messages import has_code
from workers.common.messages.reason import Reason
from workers.common.spec.model import JobSpec
from workers.common.storage.checkpoints.lineage import publish
from workers.common.storage.folder import FolderStorage
from workers.common.wire.reports import Failure, Stuck

pytestmark = pytest.mark.slow

WEEK = timedelta(weeks=1)
DURATION = timedelta(days=54)
INTERRUPTIONS = {"crash": 266, "node": 84, "exception": 56, "hang": 7, "corruption": 6}
"""The 419 of Llama 3's pretraining (arXiv:2407.21783, Table 5), by how their root causes would show here."""
RANKS = 4
TICK_SECONDS = 0.5
ROUND_TRIP_SECONDS = 0.01


class LongJob:
    """A job whose ranks skip ahead between interruptions, so that a month takes few turns."""

    def __init__(self, cluster, step_seconds=6.0, **spec):
        self.cluster = cluster
        self.step_seconds = step_seconds
        cluster.submit("job", RANKS, checkpoint={"every_steps": 10**9}, **spec)
        cluster.until(lambda: cluster.trains("job") == RANKS)

    @property
    def phase(self):
        return self.cluster.phases["job"]

    def train(self, seconds, *, saves=True):
        cluster = self.cluster
        ranks = list_ranks(cluster, "job")
        step = ranks[0].rank.step + int(seconds / self.step_seconds)
        for host in ranks:
            host.update_report(step=step, applied=step)
            host.wanted_save = step if saves else -1
        cluster.advance(1, seconds)
        cluster.until(lambda: not saves or self.phase != "RUNNING" or ranks[0].rank.saved_step >= step)
        self._forget_old_hosts()

    def _forget_old_hosts(self):
        """The fake visits all its hosts in each turn."""
        world = self.cluster.world
        for name in [name for name, host in world.hosts.items() if not host.has_tree][: -2 * RANKS]:
            del world.hosts[name]
            world.of["job"].discard(name)

    def interrupt(self, kind):
        """Inject a fault, and return the seconds until all ranks train again or the job has failed."""
        cluster = self.cluster
        ranks = list_ranks(cluster, "job")
        host = cluster.random.choice(ranks)
        began = cluster.now
        match kind:
            case "crash":
                crash(host)
            case "kill":
                cluster.world.kill_rank(host.order.name)
            case "node":
                self._replace_node(host.order.node)
            case "exception":
                host.update_report(state="failed", failure=Failure("step", "OSError: a bug", "", host.rank.step))
            case "hang":
                self._hang(host)
            case "corruption":
                fail_audit(cluster, host)
        for _ in range(400):
            cluster.advance(1, TICK_SECONDS)
            if self.phase == "FAILED" or (host.is_dead and cluster.trains("job") == RANKS):
                return (cluster.now - began).total_seconds()
        raise AssertionError(cluster.row("job").reason)

    def _replace_node(self, node):
        world = self.cluster.world
        world.lose_node(node)
        name = f"n{len(world.nodes)}"
        world.nodes[name] = Node(name, f"node-{name}", {"CPU": 1})

    def _hang(self, host):
        report = host.report
        stuck = Stuck("stopped", "fwd_bwd", host.rank.step, 60.0)
        host.report = lambda: msgspec.structs.replace(report(), stuck=stuck)
        host.seq += 1

    def get_reason(self):
        row = self.cluster.row("job")
        return Reason(row.reason, row.reason_parts)


def create_cluster():
    return shared_cluster(**{f"n{number}": 1 for number in range(RANKS + 8)})


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    "spec",
    [{}, {"layout": {"stages": RANKS}, "budgets": RETRY_BUDGETS}],
    ids=["recovery from memory", "pretraining that restarts from checkpoints"],
)
def test_a_job_survives_the_interruptions_of_llama_3(spec, monkeypatch):
    reads = []
    read_entry = FolderStorage.read
    monkeypatch.setattr(FolderStorage, "read", lambda *args, **options: reads.append(1) or read_entry(*args, **options))
    random = Random(3)
    kinds = [kind for kind, count in INTERRUPTIONS.items() for _ in range(count)]
    random.shuffle(kinds)
    times = sorted(random.uniform(0, DURATION.total_seconds()) for _ in kinds)
    with create_cluster() as cluster:
        cluster.check = cluster.check_jobs  # the other invariants read every generation after each turn
        job = LongJob(cluster, steps=int(DURATION.total_seconds() / 6) + 10_000, audit=0.02, **spec)
        recoveries = {}
        for kind, before, at in zip(kinds, [0, *times], times, strict=False):
            job.train(at - before)
            reads.clear()
            # On an object store, each read is a round trip.
            recoveries[timedelta(seconds=at)] = job.interrupt(kind) + ROUND_TRIP_SECONDS * len(reads)
            assert job.phase == "RUNNING", job.get_reason()
        row = cluster.row("job")
        job.train(6 * (row.steps_total - row.step - 1), saves=False)
        cluster.until(lambda: job.phase == "SUCCEEDED")
        assert len(recoveries) == 419
    first = [seconds for at, seconds in recoveries.items() if at < WEEK]
    last = [seconds for at, seconds in recoveries.items() if at > DURATION - WEEK]
    assert mean(last) < mean(first) + TICK_SECONDS
    assert max(recoveries.values()) < 20 * TICK_SECONDS


def count_survived(job, kind, seconds, most, **options):
    """Interrupt a job after each stretch of training, and return how many interruptions it survives."""
    for survived in range(most):
        job.train(seconds, **options)
        job.interrupt(kind)
        if job.phase == "FAILED":
            return survived
    return most


def test_a_crash_loop_ends_a_job_that_was_healthy_before():
    with create_cluster() as cluster:
        job = LongJob(cluster, step_seconds=0.01)
        assert count_survived(job, "kill", 60, 8) == 8
        job.train(60)
        assert count_survived(job, "kill", 0, 8, saves=False) == 5
        assert has_code(job.get_reason(), "budget_in_a_row", count=6, budget=5)


def test_a_script_that_fails_after_each_pass_of_its_loop_ends(monkeypatch):
    monkeypatch.setattr("tests.support.fakes.world.World._end", lambda *_: None)  # the script has no last step
    script = JobSpec.model_validate({"name": "job", "bundle": DIGEST, "script": "train.py"})
    with create_cluster() as cluster:
        cluster.jobs.append("job")
        RequestStore(cluster.engine).submit("job", script, cluster.now)
        for attempt in range(1, 5):
            cluster.until(lambda: cluster.trains("job") == 1)
            [host] = list_ranks(cluster, "job")
            step = 100 * attempt
            host.update_report(step=step - 10 * attempt, applied=step - 10 * attempt)  # the stored step lags
            cluster.advance(1, 60)
            manifest = {"kind": "checkpoint", "job": "job", "pieces": [], "head": {}}
            publish(cluster.world.storage, "job", manifest | {"step": step, "generation": host.rank.generation})
            host.update_report(step=step, state="failed", failure=Failure("step", "OSError: a bug", "", step))
            cluster.until(lambda host=host: host.is_dead)
        cluster.until(lambda: cluster.phases["job"] == "FAILED")


@pytest.mark.parametrize(("budgets", "attempts"), [({}, 2), ({"USER": 3}, 4), ({"USER": None}, 2)])
def test_a_script_without_visible_steps_gets_the_retries_that_it_sets(budgets, attempts):
    script = JobSpec.model_validate({"name": "job", "bundle": DIGEST, "script": "train.py", "budgets": budgets})
    with create_cluster() as cluster:
        cluster.jobs.append("job")
        RequestStore(cluster.engine).submit("job", script, cluster.now)
        for _ in range(attempts):
            cluster.until(lambda: cluster.trains("job") == 1)
            [host] = list_ranks(cluster, "job")
            host.update_report(step=0, applied=0, state="failed", failure=Failure("step", "OSError: a bug", "", 0))
            cluster.until(lambda host=host: host.is_dead)
        cluster.until(lambda: cluster.phases["job"] == "FAILED")


def test_redone_steps_do_not_restore_the_budget():
    with create_cluster() as cluster:
        job = LongJob(cluster, layout={"stages": RANKS})
        assert count_survived(job, "kill", 7200, 8, saves=False) == 5


def test_a_budget_in_the_spec_counts_over_the_whole_life_but_its_backoff_does_not():
    with create_cluster() as cluster:
        job = LongJob(cluster, budgets={"RANK_CRASH": 5}, backoff={"RANK_CRASH": {"initial": 8}})
        for _ in range(5):
            job.train(7200)
            assert 8 <= job.interrupt("kill") < 16
        assert count_survived(job, "kill", 7200, 1) == 0
        assert has_code(job.get_reason(), "budget", count=6, budget=5)
