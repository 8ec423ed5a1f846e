"""The Compose services as separate processes, with failovers of the controller and of the database."""

import os
import signal
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import psutil
import pytest

from api.client import Client
from service.settings import load_settings, read_token
from service.store.engine import open_engine
from service.store.job_state.queries import Queries
from tests.deploy.image import Containers, Image
from tests.isolation.installation import public_folder
from tests.support.e2e.jobs import AT_MOST_TWO, held, release_on_one_rank, undisturbed, wait_step
from tests.support.eventually import eventually
from tests.support.network import needs_root, switched
from tests.support.servers.postgres import Postgres, replicated
from tests.support.service_fixture import TINY, Muster, has_ended

pytestmark = [pytest.mark.ray, pytest.mark.mindspore, pytest.mark.postgres, pytest.mark.slow, needs_root]
MACHINES = ("head", "controller", "api", "node-1", "node-2", "standby", "api-2")
LONG: dict[str, Any] = {"steps": 400, "epochs": None}
"""The tests of upgrades and node faults have the same baseline."""


@pytest.fixture
def tmp_path():
    with public_folder() as folder:
        yield folder


@pytest.fixture
def servers():
    with replicated() as pair:
        yield pair


@pytest.fixture
def containers(tmp_path: Path, servers: tuple[Postgres, Postgres]) -> Iterator[Containers]:
    """All containers of docker-compose.yml that run Muster, and a second API."""
    (tmp_path / "image").mkdir()
    with switched(["configure", *MACHINES]) as addresses:
        names = (addresses["api"], addresses["api-2"])
        database = f"{servers[0].url('postgres')},{servers[1].folder}"
        made = Containers(Image(tmp_path / "image"), tmp_path, database, names)
        made.configure()
        for name in MACHINES:
            made.up(name.removesuffix("-2") if name == "api-2" else name, name)
        yield made
        made.down()


def read_term(muster: Muster) -> dict:
    """The newest term, whose holder may have exited."""
    engine = open_engine(load_settings(muster.home).database_url)
    term = Queries(engine, engine).term()
    engine.dispose()
    return term


def leader(muster: Muster) -> tuple[int, psutil.Process]:
    """The newest term and the controller that holds it."""
    term = read_term(muster)
    return term["term"], psutil.Process(int(term["holder"].rpartition(":")[2]))


@pytest.mark.parametrize("seconds", [15, pytest.param(60, marks=pytest.mark.endurance)])
def test_job_survives_controller_failover_and_a_database_outage(
    containers: Containers, servers: tuple[Postgres, Postgres], seconds: int, tmp_path: Path
) -> None:
    home = containers.home
    token = read_token(containers.home, "operator")
    with ExitStack() as stack:
        first, second = (stack.enter_context(Client(f"http://{name}:8080", token)) for name in containers.names)
        live(Muster(home, first), second, servers, seconds, tmp_path)


def live(muster: Muster, second: Client, servers: tuple[Postgres, Postgres], seconds: int, gate: Path) -> None:
    """Run one job and observe it through two API servers."""
    first = muster.client
    # Ray gives up on a node that has not started within 30 s, as on a busy machine; its supervisor tries again.
    eventually(lambda: first.is_ready() and second.is_ready() and len(first.nodes()) == 5, 300)
    checkpoint = {"every_steps": 10, "keep": 100}  # they hold the metrics that a failover loses
    job = muster.submit(params=held(gate), ranks=AT_MOST_TWO, checkpoint=checkpoint, **LONG)
    assert second.job(job)["id"] == job, "what one API was told the other one knows"
    wait_step(muster, job, 10)

    term, stopped = leader(muster)
    stopped.send_signal(signal.SIGSTOP)
    eventually(lambda: read_term(muster)["term"] > term, 40)
    with suppress(psutil.NoSuchProcess):  # resume it immediately, because its supervisor would kill it after 20 s
        stopped.send_signal(signal.SIGCONT)
    eventually(lambda: has_ended(stopped), 30)
    replace_rank(first, job)

    primary, standby = servers
    fail_over_without_loss((first, second), job, primary, standby, seconds)
    fail_over_with_loss(muster, job, standby, primary)

    wait_step(muster, job, first.job(job)["step"] + 2)
    release_on_one_rank(muster, job, gate)
    ended = second.wait(job, 300)
    assert ended["phase"] == "SUCCEEDED", ended["reason"]
    assert ended["result"]["weights_sha256"] == undisturbed(TINY, **LONG)["weights_sha256"]
    losses = first.rows(job, "metrics", name="loss", limit=100_000)
    assert [row["step"] for row in losses] == list(range(1, ended["result"]["steps"] + 1))
    assert "DIVERGENCE" not in muster.kinds(job)


def replace_rank(client: Client, job: str) -> None:
    """Kill a rank, and wait until its replacement trains."""
    lost = client.rows(job, "ranks")[-1]["pid"]
    assert psutil.Process(lost).uids().real != 0, "a new installation isolates teams"
    os.kill(lost, signal.SIGKILL)

    def is_replaced() -> bool:
        rows = client.rows(job, "ranks")
        return [row["state"] for row in rows if row["pid"] != lost] == ["training"] * 2

    eventually(is_replaced, 90)


def fail_over_without_loss(
    clients: tuple[Client, Client], job: str, primary: Postgres, standby: Postgres, seconds: int
) -> None:
    """Leave only the read-only standby for some time, and then promote it. The ranks must not notice."""
    first, second = clients
    before = second.job(job)["step"]
    primary.stop("fast")  # this waits until the standby has all commits
    eventually(lambda: not first.is_ready() and not second.is_ready(), 20)
    time.sleep(seconds)
    standby.promote()
    eventually(lambda: first.is_ready() and second.is_ready(), 60)
    eventually(lambda: first.job(job)["step"] > before + seconds / 2, 30)
    assert first.job(job)["steps_redone"] == 0


def fail_over_with_loss(muster: Muster, job: str, primary: Postgres, standby: Postgres) -> None:
    """Promote a standby that has missed the replacement of a rank. The job must restart from its latest checkpoint."""
    client = muster.client
    standby.follow(primary)
    standby.stop("fast")
    replace_rank(client, job)
    newest = client.job(job)["generation"]
    saved = client.rows(job, "checkpoints")[-1]["step"]
    primary.stop()
    standby.start()
    standby.promote()
    eventually(client.is_ready, 60)
    eventually(lambda: (now := client.job(job))["generation"] > newest and now["phase"] == "RUNNING", 90)
    restart = next(row for row in client.rows(job, "generations") if row["number"] > newest and row["hosts"])
    assert (restart["why_parts"]["kind"], restart["from_step"] >= saved) == ("commits_lost", True), restart
