"""A background node joins a `muster up` installation on the same machine, and both stay on loopback."""

from pathlib import Path

import pytest

from api.client import Client
from service.install.commands import SERVICE
from service.settings import load_settings, service_mark
from tests.support.e2e.jobs import ONE
from tests.support.service_fixture import Muster, cli, listening
from workers.host.process import marked

pytestmark = [pytest.mark.ray, pytest.mark.mindspore, pytest.mark.slow, pytest.mark.endurance]


def test_a_detached_node_trains_and_stops(tmp_path: Path) -> None:
    head = tmp_path / "head"
    node = tmp_path / "node"

    def run(home: Path, *argv: str) -> str:
        done = cli(home, *argv)
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    try:
        run(head, "up", "--cpus", "0")
        url = load_settings(head).url
        token = run(head, "join-token", "create", "test")
        run(node, "join", url, "--token", token, "--cpus", "1", "--detach")
        assert "already up" in run(node, "join", url, "--detach")
        with Client.of_home(head) as client:
            job = Muster(head, client).submit(ranks=ONE, epochs=1)
            assert client.wait(job, 180)["phase"] == "SUCCEEDED"
        run(node, "doctor")
        processes = marked(f"{service_mark(node)}-node", name=SERVICE)
        ports = listening([item.pid for item in processes])
        assert {address.removeprefix("::ffff:") for address, _ in ports} == {"127.0.0.1"}
    finally:
        for home in (node, head):
            cli(home, "down")
    settings = load_settings(node)
    assert (settings.scratch.exists(), settings.ray_folder.exists()) == (False, False)
    assert not marked(f"{service_mark(node)}-node", name=SERVICE)
