"""A fork server for processes on emulated NPUs, which saves each the import of MindSpore and its Ascend plugin.

The product starts a new interpreter, because CANN may not survive a fork; the tests with a service cover that. The
emulator survives one until a device is opened, and reads its node only then, so all nodes can share one server.
"""

import fcntl
import importlib
import os
import shutil
import sys
from dataclasses import replace
from functools import cache

import msgspec

from tests.cann.build import LIBRARY, build
from tests.cann.node import Node, create_node
from tests.support.fork_servers import SERVERS
from workers.common.wire.devices import DEVICE_VARIABLE
from workers.common.wire.forks import JOB_PYTHONPATH, Kind
from workers.host.forking import fork

ENTRY_VARIABLE = "FORKED_ENTRY"
KIND = Kind("tests.cann.forks", "tests.support.ranks.preloaded")


@cache
def provide_server_node():
    """Return the node on which servers import MindSpore. Each build of the emulator has its own, and so new servers."""
    folder = SERVERS.folder / f"node-{(build() / LIBRARY).stat().st_mtime_ns}"
    folder.mkdir(parents=True, exist_ok=True)
    node = Node((folder / "cann").resolve())
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (folder / "complete").exists():
            shutil.rmtree(node.home, ignore_errors=True)
            create_node(folder, tracing=False)
            (folder / "complete").touch()
    return node


def fork_on_node(request, files, env, servers):
    """Replace `forking.fork`, and also fork the processes on an emulated NPU that use the tests' shared servers."""
    home = env.get("ASCEND_HOME_PATH")
    has_emulated_npu = home and env.get(DEVICE_VARIABLE) == "npu" and os.path.isdir(f"{home}/emulator")
    if not has_emulated_npu or servers.folder != SERVERS.folder:
        return fork(request, files, env, servers)
    shared = str(provide_server_node().home)
    early = {name: value.replace(home, shared) for name, value in env.items() if name != DEVICE_VARIABLE}
    late = dict(env.items() - early.items()) | request.late | {ENTRY_VARIABLE: servers.kind.entry}
    late.pop(JOB_PYTHONPATH, None)  # the server has imported CANN's packages from its own node
    return fork(msgspec.structs.replace(request, late=late), files, early, replace(servers, kind=KIND))


def run_and_exit(channel):
    """The fork server's entry point."""
    from workers.rank.preparation import block_costs  # it imports MindSpore

    block_costs.TIMING_SECONDS = 0  # more than the minimum of runs would only time the emulator more precisely
    importlib.import_module(os.environ.pop(ENTRY_VARIABLE)).run_and_exit(channel)


if __name__ == "__main__":  # a server that cannot fork safely starts a new interpreter
    run_and_exit(int(sys.argv[1]))
