"""A drill's network partition is removed even if the process that injected it dies."""

import os
import subprocess
import sys

import psutil
import pytest

from service.settings import ROOT
from tests.support.eventually import eventually
from tests.support.network import needs_root, space_of, switched

pytestmark = [pytest.mark.slow, needs_root]
CUTS = """
import sys, time
from workers.host import fault_injection
fault_injection.CUT_SECONDS = 1
print(repr(fault_injection.strike("partition", 0, sys.argv[1:])), flush=True)
time.sleep(60)
"""


def test_network_is_restored_after_the_injecting_worker_is_killed() -> None:
    """Ray kills the worker when its raylet exits, which a network partition causes."""
    with switched(["one", "other"]) as addresses:
        command = ["ip", "netns", "exec", space_of("one"), sys.executable, "-c", CUTS, addresses["other"]]
        environment = os.environ | {"PYTHONPATH": str(ROOT)}
        with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as worker:
            assert worker.stdout is not None
            assert worker.stdout.readline().strip() == "''", "it was cut"
            assert "blackhole" in routes()
            for child in psutil.Process(worker.pid).children():
                child.kill()
            worker.kill()
        eventually(lambda: "blackhole" not in routes())


def routes() -> str:
    return subprocess.run(["ip", "-n", space_of("one"), "route"], capture_output=True, text=True, check=True).stdout
