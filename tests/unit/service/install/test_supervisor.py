"""Ray's node failure detection settings, and supervision of processes that fail to start."""

import os
import signal
import socket
import ssl
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from unittest.mock import patch

import psutil
import pytest
from structlog.testing import capture_logs

from service.install.commands import EXCLUDED_VARIABLES, Part, service_environment
from service.install.lifetime import is_serving
from service.install.ray_tls import prepare_tls
from service.install.supervisor import HUNG, Service, Supervisor
from service.settings import Settings
from tests.support.disks import needs_mounts, read_only, small_disk
from tests.support.eventually import eventually
from tests.support.messages import has_code
from tests.support.service_fixture import has_ended


@pytest.mark.parametrize(("address", "wanted"), [("127.0.0.1:1", []), ("head:6379", ["1000", "2000", "3"])])
def test_health_checks_are_strict_across_machines_and_lenient_on_one(
    tmp_path: Path, address: str, wanted: list[str]
) -> None:
    environment = service_environment(Settings(home=tmp_path, ray_address=address))
    names = (f"RAY_health_check_{name}" for name in ("period_ms", "timeout_ms", "failure_threshold"))
    assert [environment[name] for name in names if name in environment] == wanted


def test_inherited_ray_address_is_ignored_but_limits_are_kept(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in (*((name, "theirs") for name in EXCLUDED_VARIABLES), ("RAY_min_memory_free_bytes", "7")):
        monkeypatch.setenv(name, value)
    environment = service_environment(Settings(home=tmp_path, ray_address="127.0.0.1:1"))
    assert "theirs" not in environment.values()
    assert environment["RAY_min_memory_free_bytes"] == "7"


def test_component_that_fails_to_start_is_retried_in_isolation(tmp_path: Path) -> None:
    supervisor = Supervisor(Settings(home=tmp_path), ("tracker",))
    service = Service("tracker", [str(tmp_path / "not-there")])
    supervisor._supervise(service)
    assert service.popen is None
    supervisor._supervise(service)
    assert service.not_before > service.started, "after a while"


def test_a_waiting_node_follows_the_address_of_a_new_head(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("service.install.supervisor.answers", lambda _: False)
    supervisor = Supervisor(Settings(home=tmp_path, ray_address="old:1", cpus=3), ("node",))
    Settings(home=tmp_path, ray_address="new:2").save()
    service = Service("node", [])
    supervisor._supervise(service)
    assert "--address new:2 --num-cpus 3" in " ".join(service.command)
    assert supervisor.settings.ray_endpoint == ("new", 2)


def build_settings(home: Path, port: int, token: str) -> Settings:
    """Return a machine's settings, with --ray-tls if there is a token."""
    home.mkdir()
    (home / "ray.token").write_text(32 * (token or "a"))
    return Settings(home=home, ray_address=f"127.0.0.1:{port}", ray_tls=bool(token))


@contextmanager
def serve_head(home: Path, token: str) -> Iterator[int]:
    """Answer one connection as a gRPC server does, and yield the port."""

    def answer() -> None:
        with suppress(OSError), server.accept()[0] as connection:
            if token:
                context.wrap_socket(connection, server_side=True).close()
            else:
                connection.recv(1 << 16)
                connection.sendall(bytes.fromhex("000000040000000000"))  # an HTTP/2 SETTINGS frame

    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(prepare_tls(build_settings(home, port, token))["RAY_TLS_SERVER_CERT"])
        threading.Thread(target=answer, daemon=True).start()
        yield port


@pytest.mark.parametrize(
    ("head", "node", "code"),
    [
        ("", "", ""),
        ("a", "a", ""),
        ("a", "", "ray_tls_only_on_head"),
        ("", "a", "ray_tls_only_on_node"),
        ("a", "b", "ray_tls_other_token"),
    ],
)
def test_a_node_whose_tls_settings_differ_from_the_heads_exits_with_the_cause(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, head: str, node: str, code: str
) -> None:
    monkeypatch.setattr("service.install.ray_tls.HANDSHAKE_SECONDS", 30)
    monkeypatch.setattr("service.install.supervisor.answers", lambda _: True)
    service = Service("node", ["true"])
    with serve_head(tmp_path / "head", head) as port, capture_logs() as logs:
        supervisor = Supervisor(build_settings(tmp_path / "node", port, node), ("node",))
        supervisor._supervise(service)
    assert (supervisor.is_ending, supervisor.has_failed, service.popen is None) == (bool(code),) * 3
    if service.popen is None:
        assert has_code(logs[0]["why"], code)
    else:
        service.popen.wait()


@pytest.mark.parametrize(("part", "is_running"), [("ray", False), ("node", True)])
def test_an_installation_counts_as_stopped_as_soon_as_its_head_is(tmp_path: Path, part: Part, is_running: bool) -> None:
    settings = Settings(home=tmp_path, local=tmp_path, ray_address="127.0.0.1:1")
    settings.logs.mkdir()
    settings.beat.touch()
    with patch("service.install.lifetime.HEARTBEAT_TIMEOUT_SECONDS", 3600):
        Supervisor(settings, (part, "controller"))._stop()
        assert is_serving(settings) == is_running


LEAVES = """
import os, sys
if os.fork() == 0:
    os.execve(sys.executable, [sys.executable, "-c", "import time; print(flush=True); time.sleep(600)"], {})
"""


def test_orphans_are_killed_without_their_marker(tmp_path: Path) -> None:
    """Ray's agents lose their marker and outlive a killed raylet."""
    supervisor = Supervisor(Settings(home=tmp_path), ("tracker",))
    service = Service("tracker", [sys.executable, "-c", LEAVES])
    supervisor._supervise(service)
    assert service.popen is not None
    leader = service.popen.pid
    (child,) = eventually(lambda: [each for each in session(leader) if each.pid != leader])
    eventually(lambda: has_ended(psutil.Process(leader)))
    supervisor._supervise(service)
    eventually(lambda: has_ended(child))


def session(leader: int) -> list[psutil.Process]:
    found = []
    for process in psutil.process_iter():
        with suppress(OSError):
            if os.getsid(process.pid) == leader:
                found.append(process)
    return found


@needs_mounts
def test_a_controller_on_a_read_only_disk_starts_and_needs_no_heartbeat() -> None:
    with small_disk(4) as disk:
        supervisor = Supervisor(Settings(home=disk, ray_address="127.0.0.1:1"), ("controller",))
        supervisor.settings.logs.mkdir()
        supervisor.settings.beat.touch()
        service = Service("controller", ["sleep", "600"])
        with read_only(disk), patch("service.install.supervisor.answers"):
            for _ in range(3):
                supervisor._supervise(service)
                service.seen -= 2 * HUNG
            assert service.popen is not None
            with pytest.raises(subprocess.TimeoutExpired):
                service.popen.wait(0.05)
        supervisor._supervise(service)
        assert service.popen.wait(10) == -signal.SIGKILL, "a writable disk does not explain the missing heartbeat"


def test_a_node_that_shares_its_host_drains_itself(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def start(node_id: str) -> subprocess.Popen[bytes]:
        return subprocess.Popen(["sh", "-c", "read _", node_id], stdin=subprocess.PIPE, start_new_session=True)

    with start("--node_id=a"), start("--node_id=b") as own, start("--node_id=c"):
        supervisor = Supervisor(Settings(home=tmp_path, ray_address="head:1"), ("node",), [Service("node", [], own)])
        with patch("service.install.supervisor.subprocess.run") as run:
            monkeypatch.setattr(Supervisor, "_has_ranks", lambda _: not run.called)
            supervisor._drain_node()
    assert " --node-id b " in " ".join(run.call_args.args[0])
