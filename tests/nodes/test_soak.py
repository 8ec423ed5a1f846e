"""Soak test: continuous fault injection on a multi-node cluster, with leak checks.

A head and four nodes run in separate network namespaces. A job with two replicas (2 pipeline stages × tensor-parallel
degree 2) trains for about 5 minutes under all drill faults except `corrupt`, which repeats steps. Its
weights must match a fault-free baseline, and controller memory must stay bounded.
"""

import time
from statistics import median

import psutil
import pytest

from api.responses import TERMINAL_PHASES
from service.control.health.drill import FAULTS
from tests.support.e2e.jobs import undisturbed, wait_step
from tests.support.machines import HEAD, Machines, machines
from tests.support.network import needs_root
from tests.support.ranks.runs import SPREAD
from tests.support.service_fixture import is_below, rank_trees, shared_memory

pytestmark = [pytest.mark.ray, pytest.mark.mindspore, pytest.mark.endurance, needs_root]
LENGTH = {"epochs": None, "steps": 1200}
MIN_FAULTS = 15
PACE_MS = 50
SAMPLE_SECONDS = 10
MAX_MEMORY_GROWTH = 1.25
NODES = 4
RANKS = 8
LAYOUT = {"tensor": 2, "stages": 2, "min": 1}


def read_memory(cluster: Machines) -> int:
    """Return the controller's resident memory in bytes, or 0 while it is down."""
    try:
        return sum(process.memory_info().rss for process in cluster.processes(HEAD, "service controller"))
    except psutil.Error:
        return 0


def check_drilled_job(cluster: Machines) -> None:
    client = cluster.muster.client
    job = cluster.muster.submit(SPREAD, **LENGTH, pace_ms=PACE_MS, ranks={"initial": RANKS}, layout=LAYOUT)
    wait_step(cluster.muster, job, 0)
    client.drill(job, [fault for fault in FAULTS if fault != "corrupt"], count=1000, seed=1)
    sizes = []
    while (ended := client.job(job))["phase"] not in TERMINAL_PHASES:
        time.sleep(SAMPLE_SECONDS)
        sizes.append(read_memory(cluster))
    [drill] = client.drills(job)
    assert ended["phase"] == "SUCCEEDED", ended["reason"]
    assert len(drill["strikes"]) >= MIN_FAULTS
    assert ended["result"]["weights_sha256"] == undisturbed(SPREAD, **LENGTH)["weights_sha256"]
    assert drill["each_sample_once"] is True
    assert ended["steps_redone"] == 0
    half = len(sizes) // 2
    assert max(sizes[half:]) < MAX_MEMORY_GROWTH * median(filter(None, sizes[:half]))


def test_continuous_faults_keep_the_weights_and_leak_nothing(tmp_path_factory):
    folder = tmp_path_factory.mktemp("soak")
    before = shared_memory()
    with machines(folder, nodes=NODES) as cluster:
        check_drilled_job(cluster)
    assert [process for process in rank_trees() if is_below(process, folder)] == []
    commands = (" ".join(process.info["cmdline"] or ()) for process in psutil.process_iter(["cmdline"]))
    assert [command for command in commands if str(folder) in command] == []
    assert shared_memory() <= before
