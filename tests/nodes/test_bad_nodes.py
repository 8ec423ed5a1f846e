"""A paced job routes around bad nodes, with default settings and no retries, on four Ray nodes of one machine.

tests/control_plane/test_bad_nodes.py checks the same rules, and the time that they take, on a simulated clock.
"""

import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import patch

import pytest

from benchmarks.service import Service, run_cli, running
from service.settings import ROOT, load_settings
from tests.support.eventually import eventually
from workers.compute.engine.step import DATA_CHECK_STEPS
from workers.local import run_local

pytestmark = [pytest.mark.ray, pytest.mark.mindspore, pytest.mark.endurance]
PROGRAM = ROOT / "tests" / "programs" / "uneven_nodes"
NODES = ("rack-1", "rack-2", "rack-3", "rack-4")
RANKS = 3
PACE_SECONDS = 0.5
AUDIT = 0.05
HEALTHY_STEPS = 40
UNIFORM_STEPS = 100
"""At half speed, these take longer than a straggler needs to be replaced."""
TIMEOUT_SECONDS = 300
SPEC = {
    "program": "program:build",
    "execution": "eager",
    "conformance": "off",
    "shards": RANKS,
    "micro_batch_size": 4,
    "steps": 1200,
}


@dataclass(frozen=True, slots=True)
class PacedJob:
    """The running job, and the folder that controls its nodes."""

    service: Service
    id: str
    folder: Path

    def list_nodes(self) -> list[str]:
        """Return the node of each rank, once the job trains at its full size."""
        last = self.service.client.rows(self.id, "generations")[-1:]
        is_full = bool(last) and last[0]["state"] == "LIVE" and len(last[0]["nodes"]) == RANKS
        return list(last[0]["nodes"]) if is_full else []

    def list_exclusions(self) -> list[str]:
        """Return the job's NODE_EXCLUDED events."""
        return [each["text"] for each in self.service.client.rows(self.id, "events") if each["kind"] == "NODE_EXCLUDED"]

    def wait_steps(self, count: int) -> None:
        """Wait for this many further steps."""
        last = self.service.client.job(self.id)["step"] + count
        eventually(lambda: self.service.client.job(self.id)["step"] >= last, TIMEOUT_SECONDS)

    def wait_without(self, node: str) -> None:
        """Wait until the job trains at its full size on other nodes."""
        eventually(lambda: (nodes := self.list_nodes()) and node not in nodes, TIMEOUT_SECONDS)

    @contextmanager
    def with_fault(self, fault: str, *nodes: str) -> Iterator[None]:
        """Give the nodes a fault, and repair and uncordon them afterward."""
        files = [self.folder / f"{fault}-{node}" for node in nodes]
        for file in files:
            file.touch()
        yield
        for file, node in zip(files, nodes, strict=True):
            file.unlink()
            self.service.client.wish_node(node, "uncordon")


@contextmanager
def running_nodes(folder: Path) -> Iterator[Service]:
    """Start a head without CPUs, and nodes of one CPU."""
    with running(cpus=0) as service, ExitStack() as nodes:
        token = run_cli(service.home, "join-token", "create", "racks").strip()
        url = load_settings(service.home).url
        for name in NODES:
            (folder / "scratch" / name).mkdir(parents=True)
            nodes.callback(run_cli, folder / name, "down")
            with patch.dict("os.environ", MUSTER_NODE_NAME=name, MUSTER_JOIN_TOKEN=token):
                scratch = str(folder / "scratch" / name)  # the program reads its node's name from this path
                run_cli(folder / name, "join", url, "--cpus", "1", "--local", scratch, "--detach")
        eventually(lambda: {node["name"] for node in service.client.nodes()} >= set(NODES), TIMEOUT_SECONDS)
        yield service


def replace_straggler(job: PacedJob) -> None:
    """Slow a node down until the job has left it."""
    node = eventually(job.list_nodes, TIMEOUT_SECONDS)[0]
    with job.with_fault("slow", node):
        job.wait_without(node)


def replace_stale_node(job: PacedJob) -> None:
    """Give a node other data. An audit finds that, and after `uncordon` the startup probe does."""
    client = job.service.client
    # A rank that reads its first batch again before an audit fails the job, because its data was modified.
    job.wait_steps(-client.job(job.id)["step"] % DATA_CHECK_STEPS)
    node = job.list_nodes()[0]
    with job.with_fault("stale", node):
        job.wait_without(node)
        exclusions = len(job.list_exclusions())
        replaced = job.list_nodes()[0]
        client.wish_node(node, "uncordon")
        client.wish_node(replaced, "drain")
        eventually(lambda: len(job.list_exclusions()) > exclusions, TIMEOUT_SECONDS)
        client.wish_node(replaced, "uncordon")
        eventually(job.list_nodes, TIMEOUT_SECONDS)
        job.wait_without(node)


def slow_all_nodes(job: PacedJob) -> None:
    """Let all nodes compute slowly, and then read slowly, which must evict none."""
    before = job.list_exclusions()
    for fault in ("slow", "reading"):
        with job.with_fault(fault, *NODES):
            job.wait_steps(UNIFORM_STEPS)
    assert job.list_exclusions() == before


def test_a_job_leaves_only_bad_nodes_and_keeps_its_weights():
    with tempfile.TemporaryDirectory(prefix="muster-") as name, running_nodes(folder := Path(name)) as service:
        spec = SPEC | {"params": {"folder": name, "pace": PACE_SECONDS}, "checkpoint": {"every_steps": 20}}
        budgets = dict.fromkeys(("STARTUP", "CORRUPTION", "RANK_CRASH", "USER"), 0)
        ranks = {"initial": RANKS, "min": RANKS - 1, "max": RANKS}
        paced = {"pace_ms": 1000 * PACE_SECONDS, "audit": AUDIT, "ranks": ranks, "budgets": budgets}
        job = PacedJob(service, service.submit(PROGRAM, **spec, **paced), folder)
        for disturb in (replace_straggler, replace_straggler, replace_stale_node, slow_all_nodes):
            job.wait_steps(HEALTHY_STEPS)
            disturb(job)
        (folder / "released").touch()
        service.finish(job.id)
        weights = service.client.job(job.id)["result"]["weights_sha256"]
        assert weights == run_local(spec, PROGRAM, 1, folder / "local").result.weights_sha256
