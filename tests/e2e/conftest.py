"""The Muster service shared by the end-to-end tests."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from api.client import Client
from api.responses import TERMINAL_PHASES
from service.install.home import free_port
from tests.support.service_fixture import Muster, cli, leftovers, shared_memory


@pytest.fixture(scope="package")
def muster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Muster]:
    """Start Muster with capacity for six ranks, and check that its shutdown leaves nothing behind."""
    home: Path = tmp_path_factory.mktemp("home") / "m"
    shared = shared_memory()
    # Nothing answers there until a test starts it.
    up = cli(home, "up", "--cpus", "6", "--mlflow", f"http://127.0.0.1:{free_port()}")
    assert up.returncode == 0, up.stderr
    client = Client.of_home(home)
    yield Muster(home, client)
    client.close()
    down = cli(home, "down")
    assert down.returncode == 0, down.stderr
    assert leftovers(home) == []
    assert shared_memory() <= shared


@pytest.fixture(autouse=True)
def cancel_jobs_after_failure(request: pytest.FixtureRequest) -> Iterator[None]:
    """Cancel the jobs of a failed test. They would keep their capacity, and the following tests would time out."""
    if "muster" not in request.fixturenames:
        yield
        return
    client = request.getfixturevalue("muster").client
    failures = request.session.testsfailed
    earlier = {job["id"] for job in client.jobs()}
    yield
    if request.session.testsfailed > failures:
        for job in client.jobs():
            if job["id"] not in earlier and job["phase"] not in TERMINAL_PHASES:
                client.cancel(job["id"])
