"""A job on a cluster that starts with zero workers, with Ray's real autoscaler. Prints its observations as JSON.

Usage: `python -m tests.e2e.from_zero FOLDER`, in a network namespace of its own.
"""

import json
import sys
from pathlib import Path

import yaml

from api.client import Client
from service.install.home import free_port
from tests.e2e.jobs import held
from tests.eventually import eventually
from tests.service_fixture import TINY, Muster, cli, leftovers, listening

LIMIT = 240


def write_config(folder: Path, port: int) -> Path:
    provider = {"type": "external", "module": "tests.local_provider.JoiningProvider", "disable_node_updaters": True}
    boot = {"url": f"http://127.0.0.1:{port}", "token": "{{join_token}}"}
    config = {
        "provider": provider | {"folder": str(folder)},
        "idle_timeout_minutes": 0.1,
        "available_node_types": {"cpu": {"resources": {"CPU": 1}, "max_workers": 3, "node_config": boot}},
    }
    (folder / "provider.yaml").write_text(yaml.safe_dump(config))
    return folder / "provider.yaml"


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

    eventually(lambda: client.autoscaling()["is_enabled"], LIMIT)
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
        "launched": len(list(folder.glob("i*/settings.json"))),
    }


def main(folder: Path) -> None:
    home = folder / "head"
    port = free_port()
    up = cli(home, "up", "--cpus", "0", "--port", str(port), "--autoscaler", str(write_config(folder, port)))
    assert up.returncode == 0, up.stderr
    try:
        with Client.of_home(home) as client:
            found = run_job(Muster(home, client), folder)
    finally:
        for each in (home, *(path.with_suffix("") for path in folder.glob("*.tags"))):
            cli(each, "down")
    json.dump(found | {"leftovers": leftovers(home)}, sys.stdout)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
