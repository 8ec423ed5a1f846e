"""Recovery from node loss, network partition, drain and preemption, with a network namespace per node.

The tests that need the most nodes come first, because starting a node takes seconds of CPU time.
"""

import signal
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

import msgspec
import psutil
import pytest

from api.client import of_script
from service.settings import ROOT, load_settings
from tests.support.e2e.jobs import ONE, held, lived, release_on_one_rank, undisturbed, wait_gone, wait_ranks, wait_step
from tests.support.eventually import eventually
from tests.support.machines import HEAD, Machines, machines
from tests.support.messages import has_code, pattern
from tests.support.network import ip, needs_root, slow_down, space_of
from tests.support.ranks.runs import SPREAD
from tests.support.service_fixture import TINY, Json, Muster
from workers.common.storage.checkpoints.lineage import Checkpoint, read_lineage, survey_key
from workers.common.storage.folder import FolderStorage
from workers.common.wire.activity import read_page
from workers.common.wire.costs import Link, Survey
from workers.host.process import folder_of

pytestmark = [pytest.mark.ray, pytest.mark.mindspore, pytest.mark.slow, pytest.mark.cluster, needs_root]
LONG: dict[str, Any] = {"epochs": None, "steps": 400}
"""Lasts over five minutes while it is held, and the faults take about one. The Compose test has the same baseline."""
SHORT: dict[str, Any] = {"epochs": 40}
"""160 steps. Several files share this baseline."""
RANKS = 3


class SharedCluster:
    """A cluster that starts on first use, and again after it has been stopped."""

    def __init__(self, folders: pytest.TempPathFactory) -> None:
        self._folders = folders
        self._stack = ExitStack()
        self._machines: Machines | None = None

    def start(self) -> Machines:
        if self._machines is None:
            self._machines = self._stack.enter_context(machines(self._folders.mktemp("machines")))
            self._machines.muster.client.configure_scheduler(policy="fifo")  # the faults need ranks on several nodes
        return self._machines

    def stop(self) -> None:
        self._machines = None
        self._stack.close()


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SharedCluster]:
    shared = SharedCluster(tmp_path_factory)
    yield shared
    shared.stop()


@pytest.fixture
def cluster(shared_cluster: SharedCluster, request: pytest.FixtureRequest) -> Iterator[Machines]:
    """Stop the cluster after a failed test, whose jobs and injected faults would make the following tests time out."""
    failures = request.session.testsfailed
    yield shared_cluster.start()
    if request.session.testsfailed > failures:
        shared_cluster.stop()


def places(cluster: Machines, muster: Muster, job: str) -> list[str]:
    """The machine of each rank."""
    return [cluster.machine_of(row["node"]) for row in muster.client.rows(job, "ranks")]


def find_lone_rank(muster: Muster, job: str) -> Json:
    """Return a rank of the node that has the fewest, so that a fault there replaces only one."""
    ranks = muster.client.rows(job, "ranks")
    counts = Counter(row["node"] for row in ranks)
    return min(ranks, key=lambda row: counts[row["node"]])


def back(muster: Muster, job: str, steps: int = 3) -> float:
    """Return the seconds until the given number of further steps is committed."""
    began = time.monotonic()
    wait_step(muster, job, muster.client.job(job)["step"] + steps)
    return time.monotonic() - began


def get_events(muster: Muster, job: str) -> str:
    return "\n".join(event["text"] for event in muster.client.rows(job, "events"))


def cut_off(cluster: Machines, muster: Muster, job: str) -> None:
    """Disconnect a rank's node for longer than Ray's timeout. The rank must commit no step, and exit."""
    victim = find_lone_rank(muster, job)
    minority = cluster.machine_of(victim["node"])
    # Ranks use the scratch path that the controller sends, which is the head's on every machine.
    page = folder_of(load_settings(cluster.folder / HEAD).scratch, job, victim["host"]) / "phase"
    cluster.plug(minority, is_in=False)
    wait_gone(muster, job, victim["host"])
    stood = read_page(page)[1]
    back(muster, job, 5)
    nodes = muster.client.nodes
    eventually(lambda: not next(node for node in nodes() if node["id"] == victim["node"])["is_alive"], 30)
    assert read_page(page)[1] in (stood, 0), "it made no step of its own; its folder may be gone with it"
    cluster.plug(minority, is_in=True)
    eventually(lambda: not psutil.pid_exists(victim["pid"]), 60)
    entries = read_lineage(FolderStorage(cluster.home / "storage"), job)
    made = [entry.generation for entry in entries if isinstance(entry, Checkpoint)]
    assert made == sorted(made), "no generation published after its successor"


def end_ray(cluster: Machines, muster: Muster, job: str, number: int) -> str:
    """Terminate Ray on a rank's node, which kills its ranks without notice. Return the machine."""
    victim = find_lone_rank(muster, job)
    machine = cluster.machine_of(victim["node"])
    next(item for item in cluster.processes(machine, "raylet") if item.name() == "raylet").send_signal(number)
    wait_gone(muster, job, victim["host"])
    return machine


def break_link_kill_and_drain(cluster: Machines, muster: Muster, job: str) -> None:
    one, other = places(cluster, muster, job)[:2]
    cluster.cut(one, other, are_apart=True)
    eventually(lambda: len(lived(muster, job)) > 1, 20)
    back(muster, job)
    cluster.cut(one, other, are_apart=False)
    message = get_events(muster, job)
    assert "cannot connect" in message or has_code(message, "heard_unanswered"), (
        "one of the two says so, or the third misses it"
    )
    wait_ranks(muster, job, RANKS)

    lost = places(cluster, muster, job)[:2]
    for name in lost:
        cluster.kill(name)
    assert back(muster, job) < 15
    for name in lost:
        cluster.up(name)
    wait_ranks(muster, job, RANKS)

    drained = cluster.machine_of(find_lone_rank(muster, job)["node"])
    muster.client.wish_node(cluster.addresses[drained], "drain", "new disks", 60)
    eventually(lambda: drained not in places(cluster, muster, job), 30)
    wait_ranks(muster, job, RANKS)
    assert has_code(get_events(muster, job), "because", what=pattern("node_drains"), why="new disks")
    muster.client.wish_node(cluster.addresses[drained], "uncordon")


def shut_down_end_ray_and_cut_off(cluster: Machines, muster: Muster, job: str, number: int) -> None:
    cluster.down(cluster.machine_of(find_lone_rank(muster, job)["node"]))
    assert has_code(get_events(muster, job), "node_told")
    wait_ranks(muster, job, RANKS)

    # From here on the ranks need both remaining nodes, so they return only if the lost node does.
    ended_machine = end_ray(cluster, muster, job, number)
    if number == signal.SIGTERM:  # `ray start --block` treats it as intended, so the node needs a new supervisor
        cluster.down(ended_machine)
        cluster.up(ended_machine)
    wait_ranks(muster, job, RANKS)

    cut_off(cluster, muster, job)


FAULTS = {
    "nodes killed": break_link_kill_and_drain,
    "Ray killed": partial(shut_down_end_ray_and_cut_off, number=signal.SIGKILL),
    "Ray terminated": partial(shut_down_end_ray_and_cut_off, number=signal.SIGTERM),
}
"""Each case has a network partition, a node that is lost without notice, and one that leaves with notice."""


@pytest.mark.sample(1)
@pytest.mark.parametrize("faults", FAULTS)
def test_node_faults_preserve_the_weights(cluster: Machines, tmp_path: Path, faults: str) -> None:
    muster = cluster.muster
    cluster.resize(RANKS)
    job = muster.submit(params=held(tmp_path), ranks={"initial": RANKS, "min": 1, "max": RANKS}, **LONG)
    wait_step(muster, job, 3)

    cut = places(cluster, muster, job)[0]
    cluster.plug(cut, is_in=False)
    time.sleep(1)  # TCP retransmits after 0.2, 0.6, 1.4, 3 and 6 s, and the last attempt would be too late
    cluster.plug(cut, is_in=True)
    back(muster, job)
    assert len(lived(muster, job)) == 1, "a short cut is waited out"

    FAULTS[faults](cluster, muster, job)

    back(muster, job, 2)
    release_on_one_rank(muster, job, tmp_path)
    ended = muster.client.wait(job, 300)
    assert ended["phase"] == "SUCCEEDED", ended["reason"]
    assert ended["steps_redone"] == 0
    for before, after in pairwise(lived(muster, job)):
        assert (after["is_in_place"], after["from_step"]) == (True, before["ended_step"])
    losses = muster.client.rows(job, "metrics", name="loss", limit=100_000)
    assert [row["step"] for row in losses] == list(range(1, LONG["steps"] + 1))
    assert "DIVERGENCE" not in muster.kinds(job), "a minority committed nothing of its own"
    alone = undisturbed(TINY, **LONG)
    assert {name: ended["result"][name] for name in alone} == alone


def test_sole_replica_checkpoints_before_its_node_is_removed(cluster: Machines, tmp_path: Path) -> None:
    """There is no capacity elsewhere, and the deadline is 20 seconds."""
    muster = cluster.muster
    cluster.resize(2)
    job = muster.submit(params=held(tmp_path), ranks=ONE, shards=2, epochs=None, steps=150)
    wait_step(muster, job, 2)
    (mine,) = places(cluster, muster, job)
    (other,) = cluster.running.keys() - {HEAD, mine}
    muster.client.wish_node(cluster.addresses[other], "cordon")
    began = time.monotonic()
    muster.client.wish_node(cluster.addresses[mine], "drain", "it is sold", 20)
    eventually(lambda: muster.client.job(job)["phase"] == "WAITING", 30)
    assert time.monotonic() - began < 20
    muster.client.wish_node(cluster.addresses[other], "uncordon")
    (tmp_path / "held").unlink()
    ended = muster.client.wait(job, 300)
    assert (ended["phase"], ended["steps_redone"]) == ("SUCCEEDED", 0), ended["reason"]
    assert len(lived(muster, job)) == 3, "the first, the one that saved, and the one that went on"
    muster.client.wish_node(cluster.addresses[mine], "uncordon")
    eventually(lambda: not any(row["is_alive"] and row["closed"] for row in muster.client.nodes()), 30)


def test_two_node_script_survives_rank_and_node_loss(cluster: Machines) -> None:
    """Losing the node of rank 0 is the worst case, because it hosts the rendezvous."""
    muster = cluster.muster
    cluster.resize(2)
    script = ROOT / "tests" / "programs" / "scripts" / "callbacks" / "train.py"
    spec, folder = of_script(script, ("6", "0.03"), 2, None)
    job: str = muster.client.submit(spec | {"checkpoint": {"every_steps": 10, "every_seconds": 0}}, folder)["id"]
    wait_step(muster, job, 15)
    assert len(set(places(cluster, muster, job))) == 2
    psutil.Process(muster.client.rows(job, "ranks")[1]["pid"]).kill()
    eventually(lambda: len(lived(muster, job)) == 2, 60)
    wait_step(muster, job, 45)
    cluster.kill(places(cluster, muster, job)[0])
    ended = muster.client.wait(job, 240)
    assert ended["phase"] == "SUCCEEDED", ended["reason"]
    first, second, third = lived(muster, job)
    assert (first["outcome"], second["outcome"], third["outcome"]) == ("RANK_CRASH", "NODE_LOST", "FINISHED")
    assert (second["from_step"] >= 10, third["from_step"] >= 40) == (True, True), "from the newest whole checkpoint"
    losses = muster.client.rows(job, "metrics", name="loss", limit=1000)
    assert [row["step"] for row in losses] == list(range(1, 6 * 20 + 1))


@pytest.fixture
def slow(cluster: Machines) -> Iterator[float]:
    """Limit the nodes' bandwidth, and provide it in bytes per second."""
    cluster.resize(3)
    nodes = [space_of(name) for name in cluster.addresses if name != HEAD]
    for space in nodes:
        slow_down(space, "eth0", 100)
    yield 100e6 / 8
    for space in nodes:
        ip("netns", "exec", space, "tc", "qdisc", "del", "dev", "eth0", "root")


def way_of(cluster: Machines, job: str) -> Link | None:
    """Return the inter-node link that a job has measured."""
    stored = FolderStorage(cluster.home / "storage").read(survey_key(job))
    return None if stored is None else msgspec.json.decode(stored, type=Survey).link


@pytest.mark.endurance
def test_cost_profile_includes_the_inter_node_link(cluster: Machines, slow: float) -> None:
    """Covers both the two ranks of a planning job and the hosts of a training job."""
    muster = cluster.muster
    asked = muster.submit(SPREAD, goal="plan", ranks={"initial": 4})
    trains = muster.submit(SPREAD, epochs=None, steps=100_000, ranks={"initial": 2}, layout="auto", pace_ms=20)
    assert muster.client.wait(asked, 120)["phase"] == "SUCCEEDED"
    for job in (asked, trains):
        found = eventually(lambda job=job: way_of(cluster, job), 120)
        assert found.speed == pytest.approx(slow, rel=0.3)
    decisions = ("keeps_layout", "no_better_layout", "chose_layout")
    eventually(lambda: any(has_code(get_events(muster, trains), code) for code in decisions), 60)
    assert has_code(get_events(muster, trains), "measures_cells")
    muster.client.cancel(trains)


def test_head_loss_is_reported_and_the_job_resumes_from_a_checkpoint(cluster: Machines, tmp_path: Path) -> None:
    """The job must neither restart from step 0 nor use the state of the lost cluster."""
    muster = cluster.muster
    cluster.resize(1)
    job = muster.submit(
        params=held(tmp_path), ranks={"initial": 2, "min": 1, "max": 2}, checkpoint={"every_steps": 10}, **SHORT
    )
    before = wait_step(muster, job, 12)["step"]
    cluster.kill(HEAD)
    time.sleep(2)
    cluster.up(HEAD)
    eventually(lambda: muster.client.is_ready(), 120)
    eventually(lambda: len(lived(muster, job)) > 1, 180)
    restarted = lived(muster, job)[1]
    assert restarted["from_step"] >= before - 10
    assert "the Ray cluster" in get_events(muster, job)
    (tmp_path / "held").unlink()
    ended = muster.client.wait(job, 300)
    assert ended["phase"] == "SUCCEEDED", ended["reason"]
    alone = undisturbed(TINY, **SHORT)
    assert {name: ended["result"][name] for name in alone} == alone
