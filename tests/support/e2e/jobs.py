"""End-to-end test helpers: wait for a job, inject faults, and compare with a baseline run."""

import hashlib
import json
import os
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from service.settings import ROOT, load_settings
from tests.support.eventually import eventually
from tests.support.fork_servers import SERVERS
from tests.support.service_fixture import Muster
from workers.common.local_spec import read_spec
from workers.common.wire.activity import Activity, read_page
from workers.host.process import folder_of
from workers.local import run_local

Json = dict[str, Any]
ONE: Json = {"initial": 1, "min": 1, "max": 1}
"""A single rank, for tests that need no more. Each rank takes seconds of CPU time to start."""
AT_MOST_TWO: Json = {"initial": 2, "min": 1, "max": 2}
"""For tests that count ranks. With its own `ranks.max`, the tiny program grows to four after `scaling.patience`."""


def undisturbed(code: Path, **changes: Any) -> Json:
    """Return the result of a local single-rank baseline run, which the tests of one session share."""
    changes.pop("pace_ms", None)  # it only adds sleeps
    return _share_baseline(code, json.dumps(changes, sort_keys=True))


@cache
def _share_baseline(code: Path, changes: str) -> Json:
    """Return a baseline from another xdist worker of this session, or train it and store it for them."""
    if not (session := os.environ.get("PYTEST_XDIST_TESTRUNUID")):
        return _train_baseline(code, changes)
    path = ROOT / ".artefacts" / "baselines" / session / hashlib.sha256(f"{code} {changes}".encode()).hexdigest()
    if not path.exists():
        path.parent.mkdir(parents=True, exist_ok=True)
        staged = path.with_suffix(f".{os.getpid()}")
        staged.write_text(json.dumps(_train_baseline(code, changes)))
        staged.replace(path)
    return json.loads(path.read_text())


def _train_baseline(code: Path, changes: str) -> Json:
    with TemporaryDirectory() as folder:
        ended = run_local(read_spec(code) | json.loads(changes), code, 1, Path(folder), servers=SERVERS).result
    return {"weights_sha256": ended.weights_sha256, "ledger": ended.ledger, "samples": ended.samples}


def held(folder: Path, pause: float = 0.05) -> Json:
    """Return the parameters of a program that runs slowly until the test releases it.

    This allows for slow rank startups without a slow finish. `pause` is the delay per sample until the release, in
    seconds. The remaining steps cost time only after the release.
    """
    (folder / "held").touch()
    return {"fault": "held", "folder": str(folder), "pause": pause}


def release_on_one_rank(muster: Muster, job: str, folder: Path) -> None:
    """Release a held job with hundreds of steps left. Ranks that share cores would wait for each other in each."""
    muster.client.scale(job, 1)
    (folder / "held").unlink()


def kill_in(muster: Muster, job: str, phase: Activity, step: int) -> int:
    """SIGKILL the first rank seen in the given activity, at or after a step. Return its host."""
    eventually(lambda: muster.client.job(job)["phase"] == "RUNNING" and muster.client.rows(job, "ranks"), 180)
    scratch = load_settings(muster.home).scratch
    pids = {row["host"]: row["pid"] for row in muster.client.rows(job, "ranks")}
    killed: list[int] = []

    def one_is_killed() -> bool:
        seen = {host: read_page(folder_of(scratch, job, host) / "phase")[:2] for host in pids}
        for host, (now, at) in seen.items():
            if now is phase and at >= step:
                os.kill(pids[host], signal.SIGKILL)
                killed.append(host)
                return True
        is_near = max(at for _, at in seen.values()) >= step - 1
        time.sleep(0.0005 if is_near else 0.05)  # busy polling takes a core from the ranks
        return False

    spin(one_is_killed, 120.0)
    return killed[0]


def spin(is_true: Callable[[], bool], limit: float) -> None:
    """Busy-poll, because activities last only milliseconds."""
    until = time.monotonic() + limit
    while not is_true():
        assert time.monotonic() < until, "the phase was never seen"


def lived(muster: Muster, job: str) -> list[Json]:
    """Return the generations that trained, without those that were only planned."""
    return [row for row in muster.client.rows(job, "generations") if row["live_at"] is not None]


def wait_step(muster: Muster, job: str, step: int) -> Json:
    def there() -> Json | None:
        found = muster.client.job(job)
        assert found["phase"] not in ("SUCCEEDED", "FAILED", "CANCELLED"), (
            f"ended at step {found['step']}: {found['reason']}"
        )
        return found if found["phase"] == "RUNNING" and found["step"] >= step else None

    found = eventually(there, 300)
    assert found is not None
    return found


def wait_ranks(muster: Muster, job: str, ranks: int) -> None:
    def there() -> bool:
        found = muster.client.job(job)
        assert found["phase"] not in ("SUCCEEDED", "FAILED"), f"ended at step {found['step']}: {found['reason']}"
        if found["phase"] != "RUNNING":
            return False
        # A generation's ranks are shown a moment after the generation itself.
        shown = [row["generation"] for row in muster.client.rows(job, "ranks")]
        return shown == [found["generation"]] * ranks

    eventually(there, 180)


@contextmanager
def closed(muster: Muster) -> Iterator[None]:
    """Cordon the node for the duration of the block, and uncordon it even if the test fails."""
    [node] = muster.client.nodes()
    muster.client.wish_node(node["id"], "cordon")
    try:
        yield
    finally:
        muster.client.wish_node(node["id"], "uncordon")


def wait_gone(muster: Muster, job: str, host: int) -> None:
    """Wait until a host's rank has left the job."""
    eventually(lambda: host not in [row["host"] for row in muster.client.rows(job, "ranks")], 60)
