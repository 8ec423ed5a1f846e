"""Upgrade of the controller and API to this tree while a job trains. Prints the outcome as JSON.

Usage: `live_upgrade OLD FOLDER DATABASE`. OLD is the tree of an earlier release, whose Ray, hosts and ranks keep
running. Run it with only a loopback interface, because Ray contacts external addresses in early releases.
"""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from api.client import Client
from service.settings import ROOT
from tests.e2e.jobs import AT_MOST_TWO, held, wait_ranks, wait_step
from tests.eventually import eventually
from tests.migrations.releases import build_environment, run_cli
from tests.service_fixture import TINY, Muster

LENGTH = {"epochs": None, "steps": 250}
CHECKPOINT_STEPS = 4
"""The job saves a checkpoint under each controller."""
SERVE = """
import os, sys
from pathlib import Path
from service.settings import load_settings
try:
    from service.install.commands import service_environment
except ImportError:  # as releases up to f36d8d5 have it
    from service.supervisor import service_environment
home = Path(os.environ["MUSTER_HOME"])
words = [sys.executable, "-m", "service", sys.argv[1], "--home", str(home)]
os.execve(sys.executable, words, service_environment(load_settings(home)))
"""
"""The code with which a supervisor starts one component."""


HIDE = ["unshare", "--mount", "sh", "-c", 'mount --bind "$0" "$1"; shift; exec "$@"']
"""Mounts a folder for one process at a path that is empty for all others."""


@contextmanager
def running(tree: Path, home: Path, *words: str) -> Iterator[None]:
    """Run a process from a source tree, and terminate it on exit. The old release's nodes cannot read this tree."""
    command = [sys.executable, *words]
    place = tree
    if tree == ROOT:
        place = home.parent / "new"
        place.mkdir(exist_ok=True)
        command = [*HIDE, str(tree), str(place), *command]
    with (home.parent / f"{place.name}-{words[-1]}.log").open("wb") as log:
        process = subprocess.Popen(
            command, env=build_environment(place, home), stdout=log, stderr=log, start_new_session=True
        )
    try:
        yield
    finally:
        process.send_signal(signal.SIGTERM)
        process.wait(60)


@contextmanager
def served(tree: Path, home: Path) -> Iterator[None]:
    """Run the controller and the API of a source tree."""
    with running(tree, home, "-c", SERVE, "controller"), running(tree, home, "-c", SERVE, "api"):
        yield


def main() -> None:
    """Train under the old release, replace its controller, lose a rank, and train to the end."""
    old = Path(sys.argv[1])
    folder = Path(sys.argv[2])
    database = sys.argv[3]
    home = folder / "home"
    program = LENGTH | {"params": held(folder), "checkpoint": {"every_steps": CHECKPOINT_STEPS}}
    words = ["configure", "--ray", "127.0.0.1:6379", "--database", database, "--port", "8080", "--local", str(folder)]
    run_cli(old, home, *words)
    with running(old, home, "-m", "api.cli", "serve", "--cpus=4", "ray"), Client.of_home(home) as client:
        muster = Muster(home, client)
        with served(old, home):
            eventually(client.is_ready, 60)
            job = muster.submit(TINY, ranks=AT_MOST_TWO, **program)
            wait_ranks(muster, job, 2)
            before = [row["pid"] for row in client.rows(job, "ranks")]
            step = wait_step(muster, job, CHECKPOINT_STEPS + 1)["step"]
        with served(ROOT, home):
            eventually(client.is_ready, 60)
            wait_step(muster, job, step + CHECKPOINT_STEPS + 1)
            after = [row["pid"] for row in client.rows(job, "ranks")]
            os.kill(after[-1], signal.SIGKILL)
            eventually(lambda: len(client.rows(job, "ranks")) == 1, 30)
            wait_ranks(muster, job, 2)
            (folder / "held").unlink()
            ended = client.wait(job, 400)
    found = {
        "phase": ended["phase"],
        "reason": ended["reason"],
        "steps_redone": ended["steps_redone"],
        "trained_on": before == after,
        "result": ended["result"],
    }
    sys.stdout.write(json.dumps(found))


if __name__ == "__main__":
    main()
