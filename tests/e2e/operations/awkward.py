"""The full service lifecycle on an unusually configured machine with only a loopback interface.

test_network_isolation.py runs `python -m tests.e2e.operations.awkward HOME`, which prints the outcome as JSON.
"""

import json
import os
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

import psutil

from api.client import Client
from service.install.commands import SERVICE
from service.settings import service_mark
from tests.support.e2e.jobs import held
from tests.support.eventually import eventually
from tests.support.service_fixture import TINY, Muster, cli
from workers.host.process import marked

TAKEN = 10001
"""The port that Ray's client server always takes."""
PAUSE = 3.5
"""Seconds for which the raylet is suspended, as on a swapping laptop."""
ROOM = 3 << 30
"""Additional bytes that processes may allocate before Ray kills one."""
EAT = "import sys; kept = bytearray(int(sys.argv[1])); kept[::4096] = bytes(len(kept[::4096])); input()"


def main() -> None:
    home = Path(sys.argv[1])
    most = used() + ROOM
    os.environ["RAY_memory_usage_threshold"] = str(most / psutil.virtual_memory().total)
    os.environ["RAY_min_memory_free_bytes"] = "-1"
    with socket.create_server(("127.0.0.1", TAKEN)):
        up = cli(home, "up", "--cpus", "2")
        try:
            assert up.returncode == 0, up.stderr
            with Client.of_home(home) as client:
                found = live(Muster(home, client), most)
        finally:
            down = cli(home, "down")
        assert down.returncode == 0, down.stderr
    json.dump(found, sys.stdout)


def live(muster: Muster, most: int) -> dict[str, object]:
    job = muster.submit(TINY, params=held(muster.home.parent), epochs=40, conformance="off")
    eventually(lambda: muster.client.job(job)["step"] > 1, 120)
    pause_raylet(muster.home)
    after_pause = muster.kinds(job)
    eater = subprocess.Popen([sys.executable, "-c", EAT, str(most - used() + ROOM // 2)], stdin=subprocess.PIPE)
    try:
        eventually(lambda: "MEMORY" in json.dumps(muster.client.rows(job, "events")), 60)
    finally:
        eater.kill()
        eater.wait()
    (muster.home.parent / "held").unlink()
    ended = muster.client.wait(job, 240)
    checked = muster.client.wait(muster.submit(TINY, epochs=1, conformance="on", ranks={"initial": 1}), 240)
    return {
        "verdicts": [verdict["outcome"] for verdict in checked["result"]["conformance"]],
        "after_pause": after_pause,
        "events": [event["text"] for event in muster.client.rows(job, "events")],
        "phase": ended["phase"],
    }


def used() -> int:
    memory = psutil.virtual_memory()
    return int(memory.total - memory.available)


def pause_raylet(home: Path) -> None:
    raylet = next(item for item in marked(service_mark(home), name=SERVICE) if item.name() == "raylet")
    raylet.send_signal(signal.SIGSTOP)
    time.sleep(PAUSE)
    raylet.send_signal(signal.SIGCONT)
    time.sleep(PAUSE)  # time for a node death during the pause to become visible


if __name__ == "__main__":
    main()
