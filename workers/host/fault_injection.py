"""Fault injection for operator-requested drills: signals, raylet termination and network partitions."""

import os
import shutil
import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path

from workers.common.wire.forks import CORRUPTION_FILE

NODE_FAULTS = "node", "partition"
CUT_SECONDS = 15
"""Duration of a network partition. Longer than Ray's node failure timeout."""
PARTITION_SCRIPT = """
undo() { for address; do ip route del blackhole "$address/32"; done; }
trap 'undo "$@"' EXIT
for address; do ip route add blackhole "$address/32" || exit 1; done
sleep %d
"""


def strike(fault: str, pid: int, others: Sequence[str]) -> str:
    """Inject a fault into a rank or this Ray worker's node. Return an error message, or "" on success.

    `others` lists the addresses of the other nodes.
    """
    match fault:
        case "kill":
            os.kill(pid, signal.SIGKILL)
        case "stop":
            os.kill(pid, signal.SIGSTOP)
        case "drain":
            os.kill(pid, signal.SIGTERM)
        case "corrupt":
            Path(f"/proc/{pid}/cwd", CORRUPTION_FILE).touch()
        case "node":
            os.kill(os.getppid(), signal.SIGKILL)  # a worker's parent is its raylet
        case "partition":
            return _cut_off(others)
        case _:
            return f"unknown fault {fault!r}"
    return ""


def _cut_off(others: Sequence[str]) -> str:
    if shutil.which("ip") is None:
        return "a network partition needs the `ip` command; install iproute2"
    # The script must survive to restore the network. It has no marker, so it is not killed with the host, and it is
    # detached, so Ray does not kill it.
    command = ["setsid", "--fork", "sh", "-c", PARTITION_SCRIPT % CUT_SECONDS, "cut", *others]
    cut = subprocess.Popen(
        command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True, env={"PATH": os.environ["PATH"]}
    )
    try:
        _, stderr = cut.communicate(timeout=0.5)
    except subprocess.TimeoutExpired:
        return ""
    return f"cannot inject the network partition: {stderr.strip()[:200]}"
