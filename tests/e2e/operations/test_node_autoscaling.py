"""Node autoscaling with Ray's real autoscaler, and a provider whose nodes run `muster join` on this machine."""

import json
import subprocess
import sys

import pytest

from service.settings import ROOT
from tests.e2e.operations import from_zero
from tests.e2e.operations.test_network_isolation import CALLS, outside
from tests.support.e2e.jobs import undisturbed
from tests.support.eventually import eventually
from tests.support.messages import has_code
from tests.support.network import needs_root
from tests.support.service_fixture import TINY, invoke

pytestmark = [pytest.mark.ray, pytest.mark.mindspore]


def test_the_cluster_grows_from_zero_twice_with_labelled_workers(tmp_path):
    """To save time, the first worker has no job, and the second one's job is cancelled once it is placed."""
    with from_zero.head_without_cpus(tmp_path, idle_timeout_minutes=0) as muster:
        client = muster.client
        client.configure_autoscaling(min_workers=1)
        from_zero.wait_for_instances(muster, "joined")
        client.configure_autoscaling(min_workers=0)
        from_zero.wait_for_instances(muster)
        job = from_zero.lower_maximum_while_pending(muster)
        eventually(lambda: client.job(job)["generation"], from_zero.LIMIT)
        client.cancel(job)
        from_zero.wait_for_instances(muster)
        from_zero.submit_to_stuck_instance(muster)
        assert "1 instance(s)" in invoke(muster.home, "down").stderr
    assert from_zero.count_launches(tmp_path) == 4


@needs_root
@pytest.mark.endurance
def test_five_cycles_from_zero_survive_failovers_stuck_instances_and_head_restarts(tmp_path):
    """Runs in a loopback-only network namespace, where connection attempts are visible but fail."""
    isolated = ["unshare", "--net", "sh", "-c", 'ip link set lo up; exec "$@"', "sh", *CALLS, "-o", tmp_path / "trace"]
    command = [*isolated, sys.executable, "-m", "tests.e2e.operations.from_zero", tmp_path]
    done = subprocess.run(command, cwd=ROOT, text=True, capture_output=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    found = json.loads(done.stdout)
    assert (found["nodes"], found["warnings"]) == ([1, 1], [])
    assert has_code(found["waiting"], "held_by_workers")
    assert (found["launched"], found["most_workers"]) == (2, 2), "ranks.max buys no third worker"
    assert (found["job"]["phase"], found["job"]["generation"]) == ("SUCCEEDED", 1), found["events"]
    assert found["job"]["result"]["weights_sha256"] == undisturbed(TINY)["weights_sha256"]
    cycles = [(cycle["launched"], cycle["job"]["result"]["weights_sha256"]) for cycle in found["cycles"]]
    assert cycles == [(2, found["job"]["result"]["weights_sha256"])] * 4
    assert (found["ports"], found["leftovers"]) == ([], [])
    assert outside((tmp_path / "trace").read_text(errors="replace")) == set()
