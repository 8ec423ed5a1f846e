"""Upgrade to this tree while a job trains. Prints the outcome as JSON.

Usage: `live_upgrade OLD FOLDER DATABASE PART...`. OLD is the tree of an earlier release, whose Ray keeps running. Each
PART is upgraded in turn, after which the job loses a rank: `controller`, with the API, or the `node`, in place.
Run it in a network namespace, because its ports are fixed. The Ray of releases before 0.2.0 contacts external
addresses, so OLD must not be one of them.
"""

import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from api.client import Client
from service.settings import ROOT
from tests.migrations.releases import build_environment, run_cli
from tests.support.e2e.jobs import AT_MOST_TWO, held, release_on_one_rank, wait_ranks, wait_step
from tests.support.eventually import eventually
from tests.support.service_fixture import TINY, Json, Muster

LENGTH = {"epochs": None, "steps": 400}
CHECKPOINT_STEPS = 4
"""The job saves a checkpoint under each controller."""
SERVE = """
import os, sys
from pathlib import Path
from service.settings import load_settings
from service.install.commands import service_environment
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
        # Python would import the packages in the working directory before those of the tree.
        environment = build_environment(place, home)
        process = subprocess.Popen(
            command, cwd=home.parent, env=environment, stdout=log, stderr=log, start_new_session=True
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


def install_in_place(node: Path) -> None:
    """Replace the packages of a node's tree with those of this one."""
    for package in ("api", "service", "workers"):
        staged = shutil.copytree(ROOT / package, node / "staged")
        (node / package).rename(node / f"old-{package}")
        staged.rename(node / package)


def list_pids(client: Client, job: str) -> list[int]:
    return [row["pid"] for row in client.rows(job, "ranks")]


def list_events(client: Client, job: str, kind: str) -> list[Json]:
    return [row for row in client.rows(job, "events") if row["kind"] == kind]


def lose_rank(muster: Muster, job: str, *, is_replaced: bool) -> None:
    """Kill a rank, and wait until its replacement has joined or has been rejected."""
    client = muster.client
    os.kill(list_pids(client, job)[-1], signal.SIGKILL)
    eventually(lambda: len(list_pids(client, job)) == 1, 60)
    if is_replaced:
        wait_ranks(muster, job, 2)
    else:
        eventually(lambda: list_events(client, job, "JOIN_FAILED"), 180)


def main() -> None:
    """Train under the old release, upgrade each part, and train to the end."""
    old = Path(sys.argv[1])
    folder = Path(sys.argv[2])
    database = sys.argv[3]
    parts = sys.argv[4:]
    home = folder / "home"
    # The old controller must keep its files if it outlives the node's.
    node = shutil.copytree(old, folder / "node") if parts[0] == "node" else old
    knows_releases = (old / "workers/common/release.py").exists()  # from 0.5.0 on
    program = LENGTH | {"params": held(folder), "checkpoint": {"every_steps": CHECKPOINT_STEPS}}
    words = ["configure", "--ray", "127.0.0.1:6379", "--database", database, "--port", "8080", "--local", str(folder)]
    run_cli(old, home, *words)
    with (
        running(node, home, "-m", "api.cli", "serve", "--cpus=4", "ray"),
        Client.of_home(home) as client,
        ExitStack() as services,
    ):
        muster = Muster(home, client)
        services.enter_context(served(old, home))
        eventually(client.is_ready, 60)
        job = muster.submit(TINY, ranks=AT_MOST_TWO, **program)
        wait_ranks(muster, job, 2)
        step = wait_step(muster, job, CHECKPOINT_STEPS + 1)["step"]
        first_pid = list_pids(client, job)[0]
        has_survived = []
        for part in parts:
            if part == "node":
                install_in_place(node)
            else:
                services.close()
                services.enter_context(served(ROOT, home))
                eventually(client.is_ready, 60)
                wait_step(muster, job, step + CHECKPOINT_STEPS + 1)
            is_stuck = not knows_releases and list_events(client, job, "JOIN_FAILED")
            if len(list_pids(client, job)) == 2 and not is_stuck:
                lose_rank(muster, job, is_replaced=knows_releases or part != "node" or part != parts[0])
            else:  # the old controller has rejected the replacement
                eventually(lambda: list_events(client, job, "UPGRADED"), 180)
                wait_ranks(muster, job, 2)
            has_survived.append(first_pid in list_pids(client, job))
        if "node" in parts:  # the ranks run this tree by now
            wait_step(muster, job, client.job(job)["step"] + 2)
            release_on_one_rank(muster, job, folder)
        else:
            (folder / "held").unlink()
        ended = client.wait(job, 400)
        found = {name: ended[name] for name in ("phase", "reason", "steps_redone", "result")}
        found["has_survived"] = has_survived
        found["outcomes"] = [row["outcome"] for row in client.rows(job, "generations")]
        found["upgrades"] = [row["text_parts"]["kind"] for row in list_events(client, job, "UPGRADED")]
    sys.stdout.write(json.dumps(found))


if __name__ == "__main__":
    main()
