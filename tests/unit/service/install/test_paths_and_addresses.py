"""Validation of the home directory's location and the API's address."""

import os
import socket
import subprocess
from pathlib import Path

import psutil
import pytest
import sqlalchemy as sa
from typer.testing import CliRunner

from api.cli.__main__ import app
from service.errors import Unsupported
from service.install.home import free_port, is_free, own_address, prepare
from service.settings import LOOPBACK, MAX_RAY_PATH_BYTES, Settings
from service.store import mounts
from service.store.engine import open_engine
from service.store.mounts import kind_of
from service.store.recovery.backup import open_transaction

LOCAL = "/dev/sda1 / ext4 rw 0 0\n"
AUTOMOUNTED = "systemd-1 /home autofs rw,direct 0 0\nserver:/home /home nfs4 rw 0 0\n"


@pytest.mark.parametrize(
    ("lines", "kind"),
    [
        ("", "ext4"),
        (AUTOMOUNTED, "nfs4"),
        ("server:/all /home nfs rw 0 0\n/dev/sdb /home/ann ext4 rw 0 0\n", "ext4"),
        ("server:/x /home/an nfs rw 0 0\n", "ext4"),
        (r"server:/x /home/ann/my\040files nfs rw 0 0" + "\n", "nfs"),
        ("vol /home fuse.glusterfs rw 0 0\n", "fuse.glusterfs"),
    ],
)
def test_the_file_system_is_that_of_the_nearest_and_latest_mount(lines: str, kind: str) -> None:
    assert kind_of(Path("/home/ann/my files/muster.db"), LOCAL + lines) == kind


@pytest.mark.parametrize(
    "kind", ["nfs4", "cifs", "beegfs", "gpfs", "lustre", "fuse.glusterfs", "fuse.ceph-fuse", "fuse.juicefs"]
)
def test_up_refuses_a_network_home_without_creating_files(
    kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mounts, "MOUNTS", tmp_path / "mounts")
    (tmp_path / "mounts").write_text(f"{LOCAL}server:/home {tmp_path} {kind} rw 0 0\n")
    monkeypatch.setenv("MUSTER_HOME", str(tmp_path / "m"))
    refused = CliRunner().invoke(app, ["up"])
    assert refused.exit_code == 3
    message = refused.output + refused.stderr
    assert f"is on {kind}" in message
    assert "MUSTER_HOME" in message
    assert not (tmp_path / "m").exists()
    prepare(Settings(home=tmp_path / "m", database="postgresql+psycopg://h/d"))


@pytest.mark.parametrize(("name", "old"), [("what?x", "what"), ("my%20home", "my home/muster.db")])
def test_databases_that_an_earlier_release_misplaced_do_not_appear_empty(name, old, tmp_path):
    settings = Settings(home=tmp_path / name)
    settings.home.mkdir()
    (settings.home / "muster.db").touch()  # as a backup by that release left it
    (tmp_path / old).parent.mkdir(exist_ok=True)
    urls = settings.database_url, settings.metrics_url
    earlier = [sa.create_engine(url).connect() for url in urls]  # left open, as by a killed service
    for connection in earlier:
        connection.exec_driver_sql("PRAGMA journal_mode=WAL")
        connection.exec_driver_sql("CREATE TABLE IF NOT EXISTS kept AS SELECT 7")
        connection.commit()
    with pytest.raises(Unsupported):
        open_engine(settings.database_url)
    with pytest.raises(Unsupported) as refusal:
        prepare(settings)
    assert str(tmp_path / old) in str(refusal.value)
    subprocess.run(str(refusal.value).split("`")[1], shell=True, check=True)
    for url, connection in zip(urls, earlier, strict=True):
        connection.invalidate()
        with open_transaction(url) as copy:
            assert copy.exec_driver_sql("SELECT * FROM kept").scalar() == 7


def test_a_new_home_may_have_url_syntax_in_its_path(tmp_path):
    (tmp_path / "what").mkdir()
    assert prepare(Settings(home=tmp_path / "what?x")).home.is_dir()


def test_rays_sockets_have_short_paths_under_a_long_temporary_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = tmp_path / "slurm-job.1234567.tmp"
    job.mkdir()
    monkeypatch.setattr("tempfile.tempdir", str(job))
    folder = Settings(home=tmp_path).ray_folder
    assert len(os.fsencode(folder)) <= MAX_RAY_PATH_BYTES
    assert os.access(folder.parent, os.W_OK)
    monkeypatch.setattr("tempfile.tempdir", "/var/tmp")
    assert Settings(home=tmp_path).ray_folder.parent == Path("/var/tmp"), "one that is short enough stays"


@pytest.mark.parametrize(
    ("listen", "url", "host"),
    [
        ("127.0.0.1", "http://127.0.0.1:80", "localhost:80"),
        ("0.0.0.0", "http://127.0.0.1:80", "127.0.0.1:80"),
        ("::1", "http://[::1]:80", "[::1]:80"),
        ("::", "http://[::1]:80", "[::1]:80"),
        ("fd00::5", "http://[fd00::5]:80", "[fd00::5]:80"),
    ],
)
def test_ipv6_api_has_a_url_and_allowed_host(listen: str, url: str, host: str, tmp_path: Path) -> None:
    settings = Settings(home=tmp_path, api_port=80, listen=listen)
    assert settings.url == url
    assert host in settings.hosts


def test_ray_address_may_be_ipv6(tmp_path: Path) -> None:
    assert Settings(home=tmp_path, ray_address="[fd00::5]:6379").ray_endpoint == ("fd00::5", 6379)
    assert Settings(home=tmp_path, ray_address="head:6379").ray_endpoint == ("head", 6379)


def test_foreign_address_is_not_reported_as_a_busy_port() -> None:
    with socket.create_server(("::1", 0), family=socket.AF_INET6) as taken:
        assert not is_free(taken.getsockname()[1], "::1")
    for address in ("192.0.2.1", "fd00::5", "no such name"):
        with pytest.raises(ValueError, match="cannot listen on"):
            is_free(0, address)


def test_unescaped_database_password_is_refused_with_a_remedy(tmp_path: Path) -> None:
    with pytest.raises(Unsupported, match="%40"):
        prepare(Settings(home=tmp_path, database="postgresql+psycopg://muster:p@ss@host/muster"))
    prepare(Settings(home=tmp_path, database="postgresql+psycopg://muster:p%40ss@host/muster?options=a@b"))


def test_head_uses_its_configured_name_if_it_is_local() -> None:
    here = [
        address for address in psutil.net_if_addrs().values() for address in address if address.family == socket.AF_INET
    ]
    for address in (item.address for item in here if not item.address.startswith("127.")):
        assert own_address(address) == address
    for other in ("192.0.2.1", "no such name", "localhost", "127.0.1.1"):
        assert own_address(other) is None


def test_free_port_is_reserved_and_bindable() -> None:
    """Two installations that start at the same time must get different ports."""
    ports = [free_port() for _ in range(1000)]
    assert len(set(ports)) == len(ports)
    assert is_free(ports[0])
    socket.create_server((LOOPBACK, ports[0])).close()
