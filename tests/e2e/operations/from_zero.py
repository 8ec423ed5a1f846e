"""Cycles from zero workers and back, with Ray's real autoscaler.

`python -m tests.e2e.operations.from_zero FOLDER` runs five, in a network namespace, and prints its observations as
JSON.
"""

import json
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from unittest.mock import patch

import psutil
import yaml

from api.client import Client
from service.install.commands import SERVICE
from service.install.home import free_port
from service.settings import service_mark
from tests.support.e2e.jobs import held
from tests.support.eventually import eventually
from tests.support.messages import has_code
from tests.support.service_fixture import TINY, Muster, cli, invoke, leftovers, listening
from workers.host.process import marked

LIMIT = 240
IN_ZONE = {"ranks": {"initial": 1, "min": 1, "max": 1}, "placement": {"labels": {"zone": ["a"]}}}


def write_config(folder: Path, port: int, **fields: float) -> Path:
    provider = {
        "type": "external",
        "module": "tests.support.local_provider.JoiningProvider",
        "disable_node_updaters": True,
    }
    boot = {"url": f"http://127.0.0.1:{port}", "token": "{{join_token}}"}
    group = {"resources": {"CPU": 1}, "labels": {"zone": "a"}, "max_workers": 3, "node_config": boot}
    config = {"provider": provider | {"folder": str(folder)}, "available_node_types": {"cpu": group}}
    (folder / "provider.yaml").write_text(yaml.safe_dump(config | fields))
    return folder / "provider.yaml"


@contextmanager
def head_without_cpus(folder: Path, **fields: float) -> Iterator[Muster]:
    home = folder / "head"
    port = free_port()
    config = write_config(folder, port, **fields)
    try:
        with patch.dict(os.environ, AUTOSCALER_UPDATE_INTERVAL_S="1"):
            up = cli(home, "up", "--cpus", "0", "--port", str(port), "--autoscaler", str(config))
        assert up.returncode == 0, up.stderr
        with Client.of_home(home) as client:
            eventually(lambda: client.autoscaling()["is_enabled"], LIMIT)
            yield Muster(home, client)
    finally:
        invoke(home, "down")
        for settings in folder.glob("i*/settings.json"):
            invoke(settings.parent, "down")


def count_launches(folder: Path) -> int:
    return len((folder / "launched").read_text().split())


def wait_for_instances(muster: Muster, *states: str) -> list[dict]:
    """Wait until Muster shows instances in these states, and the provider has no others."""

    def is_shown() -> bool:
        instances[:] = muster.client.autoscaling()["instances"]
        running = {path.stem for path in muster.home.parent.glob("*.tags")}
        return [item["state"] for item in instances] == list(states) and {item["id"] for item in instances} == running

    instances: list[dict] = []
    eventually(is_shown, LIMIT)
    return instances


def submit_to_stuck_instance(muster: Muster, **changes: object) -> str:
    (muster.home.parent / "never").touch()
    job = muster.submit(**IN_ZONE, **changes)
    wait_for_instances(muster, "starting")
    return job


def lower_maximum(muster: Muster) -> None:
    muster.client.configure_autoscaling(max_workers=0)
    wait_for_instances(muster)
    muster.client.configure_autoscaling(max_workers="default")


def finish(muster: Muster, job: str) -> dict:
    """Return the job once it has ended and its workers are gone."""
    (muster.home.parent / "held").unlink(missing_ok=True)
    eventually(lambda: muster.client.job(job)["phase"] in ("SUCCEEDED", "FAILED"), LIMIT)
    wait_for_instances(muster)
    return muster.client.job(job)


def restart_head(muster: Muster) -> None:
    (autoscaler,) = muster.processes("autoscaler")
    for process in marked(service_mark(muster.home), name=SERVICE):
        with suppress(psutil.Error):
            if "--head" in process.cmdline():
                process.kill()
    eventually(lambda: set(muster.processes("autoscaler")) - {autoscaler}, LIMIT)


def replace_process(muster: Muster, part: str) -> None:
    (old,) = muster.processes(part)
    old.kill()
    eventually(lambda: set(muster.processes(part)) - {old}, LIMIT)


def run_job(muster: Muster, folder: Path) -> dict:
    """Kill the controller while workers start and while they are released, and the autoscaler while they train."""
    client = muster.client
    states = []

    def count(name: str) -> int:
        state = client.autoscaling()
        states.append(state["ready"] + state["pending"] + state["draining"])
        return state[name]

    spec = yaml.safe_load((TINY / "job.yaml").read_text())
    spec |= {"ranks": {"initial": 2, "min": 2, "max": 4}, "params": held(folder, 0.02)}
    before = client.nodes()
    submitted = client.submit(spec, TINY)
    job = submitted["id"]
    eventually(lambda: count("pending") == 2 and "worker" in client.job(job)["reason"], LIMIT)
    waiting = client.job(job)["reason"]
    replace_process(muster, "controller")
    eventually(lambda: count("ready") == 2 and client.job(job)["step"] > 0, LIMIT)
    ports = listening({process.pid for process in muster.processes("autoscaler")})
    replace_process(muster, "autoscaler")
    (folder / "held").unlink()
    eventually(lambda: client.job(job)["phase"] in ("SUCCEEDED", "FAILED"), LIMIT)
    eventually(lambda: count("draining") == 2, LIMIT)
    replace_process(muster, "controller")
    eventually(lambda: count("draining") == 0 and not list(folder.glob("*.tags")), LIMIT)
    return {
        "nodes": [len(before), len(client.nodes())],
        "warnings": submitted["warnings"],
        "waiting": waiting,
        "ports": sorted(ports),
        "job": client.job(job),
        "events": muster.kinds(job),
        "most_workers": max(states),
        "launched": count_launches(folder),
    }


def lower_maximum_while_pending(muster: Muster) -> str:
    job = submit_to_stuck_instance(muster)
    lower_maximum(muster)
    return job


def restart_head_while_pending(muster: Muster) -> str:
    """The instance keeps its age, and is replaced after the join timeout."""
    job = submit_to_stuck_instance(muster)
    eventually(lambda: wait_for_instances(muster, "starting")[0]["age"] > 20, LIMIT)
    restart_head(muster)
    assert wait_for_instances(muster, "starting")[0]["age"] > 20
    eventually(lambda: has_code(muster.client.autoscaling()["problem"], "worker_join_timeout"), LIMIT)
    return job


def start_held_job(muster: Muster) -> tuple[str, dict]:
    job = muster.submit(**IN_ZONE, params=held(muster.home.parent, 0.2))
    eventually(lambda: muster.client.job(job)["step"] > 0, LIMIT)
    return job, wait_for_instances(muster, "joined")[0]


def restart_head_while_training(muster: Muster) -> str:
    """The instance joins again, until a lowered maximum drains it."""
    job, before = start_held_job(muster)
    restart_head(muster)
    eventually(lambda: wait_for_instances(muster, "joined")[0]["node"] != before["node"], LIMIT)
    assert wait_for_instances(muster, "joined")[0]["id"] == before["id"]
    eventually(lambda: (found := muster.client.job(job))["phase"] == "RUNNING" and found["generation"] > 1, LIMIT)
    lower_maximum(muster)
    return job


def rename_group_while_training(muster: Muster) -> str:
    job, _ = start_held_job(muster)
    config = muster.home.parent / "provider.yaml"
    config.write_text(config.read_text().replace("  cpu:", "  renamed:"))
    replace_process(muster, "autoscaler")
    replace_process(muster, "controller")
    eventually(lambda: wait_for_instances(muster, "joined")[0]["group"] == "renamed", LIMIT)
    return job


def main(folder: Path) -> None:
    with head_without_cpus(folder, idle_timeout_minutes=0.25, join_timeout_minutes=1.5) as muster:
        found = run_job(muster, folder) | {"cycles": []}
        for disturb in (
            lower_maximum_while_pending,
            restart_head_while_pending,
            restart_head_while_training,
            rename_group_while_training,
        ):
            before = count_launches(folder)
            job = finish(muster, disturb(muster))
            found["cycles"].append({"job": job, "launched": count_launches(folder) - before})
    json.dump(found | {"leftovers": leftovers(muster.home)}, sys.stdout)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
