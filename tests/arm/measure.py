"""Runs that print their results as JSON. They need only the runtime packages, so either interpreter can run them."""

import ctypes
import json
import os
import platform
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path

import numpy as np

from service.settings import ROOT
from tests.support.eventually import eventually
from workers.common.local_spec import read_spec
from workers.host.forking import ForkServers
from workers.local import LocalRun

TINY = ROOT / "tests" / "programs" / "tiny"
STEPS = 8
PARAMS = {"width": 8192, "learning_rate": 0.001}
"""Wide enough for the ranks to use shared memory instead of TCP."""
DEFAULT_ENVIRONMENT = ctypes.c_void_p(-1)
"""glibc's FE_DFL_ENV."""


def train(mode, ranks, scratch, servers, *, loses_rank=False):
    spec = read_spec(TINY) | {"execution": mode, "epochs": None, "steps": STEPS, "params": PARAMS, "pace_ms": 500}
    spec["conformance"] = "on" if ranks == 1 else "off"
    run = LocalRun(spec, TINY, ranks, scratch, servers)
    hosts = list(range(ranks))
    generation = 1
    try:
        run.wait_all(("ready",))
        run.send_plan(generation)
        shared = 0
        lost_at = None
        if ranks > 1:
            eventually(lambda: run.ranks[0].report.step >= 2 or run.ranks[0].exit, 900)
            shared = count_peer_mappings(run.ranks[0].report.pid)
        if loses_rank:
            os.kill(run.ranks[hosts.pop(0)].report.pid, signal.SIGKILL)
            run.wait_all(("parked",), generation, hosts)
            lost_at = run.ranks[hosts[0]].report.step
            generation = generation + 1
            run.send_plan(generation, hosts)
        run.wait_all(("finished",), generation, hosts)
    finally:
        run.end()
    losses = {record.step: record.value for rank in run.ranks for record in rank.records if record.name == "loss"}
    hashes = [run.ranks[host].report.result.weights_sha256 for host in hosts]
    return {"hashes": hashes, "losses": sorted(losses.items()), "shared": shared, "lost_at": lost_at}


def count_peer_mappings(pid):
    return sum("r--s" in line and "memfd:muster" in line for line in Path(f"/proc/{pid}/maps").read_text().splitlines())


def train_each_way(mode, scratch, servers):
    return {
        "one": train(mode, 1, scratch / "one", servers),
        "two": train(mode, 2, scratch / "two", servers),
        "lost": train(mode, 2, scratch / "lost", servers, loses_rank=True),
    }


def count_subnormals():
    """Return how many subnormal products survive, on each kind of thread that computes in a rank."""
    import mindspore as ms

    from workers.compute.internals.thread_pools import pin_thread_pools

    small = np.full((256, 256), 1e-21, np.float32)

    def count(values):
        return int(np.count_nonzero(values.view(np.uint32)))

    def multiply():
        return count(small * small)

    ctypes.CDLL("libm.so.6").fesetenv(DEFAULT_ENVIRONMENT)  # the flush must not depend on a side effect of the import
    found = {"unpinned": multiply()}
    pin_thread_pools(2)
    with ThreadPoolExecutor(1) as pool:
        found |= {"main thread": multiply(), "new thread": pool.submit(multiply).result()}
    for name, operator in (("product", ms.ops.mul), ("matmul", ms.ops.matmul)):
        compiled = ms.jit(operator)
        for way, function in (("eager", operator), ("first graph run", compiled), ("second graph run", compiled)):
            found[f"{name}, {way}"] = count(function(ms.Tensor(small), ms.Tensor(small)).asnumpy())
    return found


def main(task, folder, *modes):
    scratch = Path(folder)
    servers = ForkServers(scratch / "forks", timedelta(seconds=10))
    if task == "subnormals":
        found = count_subnormals()
    elif task == "alone":
        found = {mode: train(mode, 1, scratch / mode, servers) for mode in modes}
    else:
        found = {mode: train_each_way(mode, scratch / mode, servers) for mode in modes}
    json.dump({"machine": platform.machine(), "found": found}, sys.stdout)


if __name__ == "__main__":
    main(*sys.argv[1:])
