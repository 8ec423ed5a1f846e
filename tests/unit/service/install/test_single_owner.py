"""A restore, a copy or a move of a home directory leaves each storage with one owner."""

import json
import os
import shutil
import socket
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from threading import Event
from unittest.mock import Mock

import pytest
from typer.testing import CliRunner

from api.cli.__main__ import app
from api.client import Client, NotReachable
from service.cluster.names import HostName
from service.controller import process
from service.errors import StorageMismatch, StoreUnavailable, Unsupported
from service.install import lifetime, ownership
from service.install.commands import service_environment
from service.install.home import prepare
from service.install.restore import RestoreOptions, reconcile, restore_backup
from service.install.storage_migration import migrate_storage
from service.presence import announce_host
from service.settings import Settings, load_settings, service_mark
from service.store.engine import reading
from service.store.ownership import MARKER, OwnershipStore, load_tie, require_owned
from service.store.recovery.backup import back_up
from tests.support.builders import NOW
from tests.support.databases import Databases
from tests.support.eventually import eventually
from tests.support.servers.s3_server import run_moto
from tests.unit.service.install.test_ownership import start, use
from workers.common.storage.backends import open_home_storage
from workers.common.wire.forks import INSTALLATION
from workers.host.environment import environment
from workers.host.process import marked
from workers.isolation.config import Isolation


@pytest.fixture
def home(tmp_path, monkeypatch):
    """An installation that has started once, with a backup beside it."""
    for name in ("start_detached", "exec_supervisor"):
        monkeypatch.setattr(lifetime, name, lambda *_: pytest.fail("started"))
    settings = prepare(load_settings(use(tmp_path / "home")))
    assert start(settings.home) == ""
    back_up(settings, tmp_path / "archive")
    return settings.home


def run(home, *arguments):
    return CliRunner().invoke(app, arguments, env={"MUSTER_HOME": str(home)})


def may_delete(home):
    with closing(Databases(home)) as databases, reading(databases.engine) as connection:
        try:
            require_owned(load_tie(connection), open_home_storage(home))
        except StorageMismatch:
            return False
    return True


def link_storage(home):
    (home / "storage").symlink_to((home / "storage").rename(home.parent / "disk"))


def copy_home(home):
    return shutil.copytree(home, home.parent / "copy", symlinks=True)


def read_files(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def restore(home, **options):
    return restore_backup(home, home.parent / "archive", RestoreOptions(**options), NOW)


def test_a_restore_takes_another_owners_storage_only_with_consent(home, tmp_path):
    restore(new := tmp_path / "new")
    (new / "storage").symlink_to(home / "storage")
    before = read_files(home / "storage")
    assert str(home) in start(new)
    assert "--adopt" in restore(new)[-1].heading
    with pytest.raises(StorageMismatch):
        reconcile(load_settings(new), NOW, deletes_orphans=True)
    assert (may_delete(home), may_delete(new), read_files(home / "storage")) == (True, False, before)
    assert run(new, "storage", "reconcile", "--adopt").exit_code == 0
    assert (may_delete(home), may_delete(new), start(new)) == (False, True, "")
    restore(home)
    assert (may_delete(home), may_delete(new)) == (False, True), "although the folder is in the previous home"


def test_a_lost_database_is_restored_in_place_without_consent(home):
    link_storage(home)
    (home / "muster.db").unlink()
    restore(home)
    assert may_delete(home)


def test_a_running_controller_terminates_its_ranks_after_a_takeover(home, tmp_path, monkeypatch):
    restore(new := tmp_path / "new")
    (new / "storage").symlink_to(home / "storage")
    hosts = [HostName("a", 1), HostName("a", 2)]
    cluster = Mock(names=lambda: tuple(hosts), end=lambda name, _: hosts.remove(name))
    has_noticed = Event()

    def watch(engines, folder, stop):
        ownership.watch_ownership(engines, folder, lambda: (stop(), has_noticed.set()))

    def take_over(_):
        assert not has_noticed.is_set()
        reconcile(load_settings(new), NOW, adopts=True)
        eventually(has_noticed.is_set)

    monkeypatch.setattr(ownership, "WATCH_SECONDS", 0.01)
    monkeypatch.setattr(process, "watch_ownership", watch)
    monkeypatch.setattr(process, "connect", Mock())
    monkeypatch.setattr(process, "RayCluster", lambda _: cluster)
    monkeypatch.setattr(process, "Reconciler", Mock(return_value=Mock(run_once=take_over)))
    assert (process.run_controller(load_settings(home)), hosts) == (1, [])


def test_only_a_confirmed_successor_stops_a_running_service(home, monkeypatch):
    monkeypatch.setattr(ownership, "WATCH_SECONDS", 0)
    answers = ["renewing", "", StoreUnavailable("down"), "", "other", "other"]
    assert ownership.wait_for_successor(Mock(find_successor=Mock(side_effect=answers))) == "other"
    (home / "storage" / MARKER).write_text("{")
    with closing(Databases(home)) as databases:
        assert OwnershipStore(databases.engine, open_home_storage(home), str(home / "storage")).find_successor() == ""


def test_paths_inside_a_home_follow_it(tmp_path):
    def build(home):
        paths = {name: home / name for name in ("tls_cert", "local", "autoscaler")}
        return Settings(home=home, tls_key=Path("/key"), isolation=Isolation(shared=(f"{home}/a", "/b")), **paths)

    build(tmp_path / "old").save()
    assert load_settings((tmp_path / "old").rename(tmp_path / "new")) == build(tmp_path / "new")


@pytest.mark.parametrize("shared", ["storage", "database"])
def test_a_copy_that_shares_something_is_refused(home, tmp_path, shared):
    url = f"postgresql+psycopg://u@/d?host={tmp_path}"  # no server listens there
    if shared == "storage":
        link_storage(home)
    else:
        Settings(home=home, database=url).save()
    copy = copy_home(home)
    before = read_files(tmp_path)
    configure = f"configure --ray 127.0.0.1:1 --database {url}"
    for command in ("up", "serve api", configure, f"restore {tmp_path}/archive"):
        refused = run(copy, *command.split())
        assert (refused.exit_code, f"would use its {shared}" in " ".join(refused.output.split())) == (3, True), command
    with pytest.raises(StorageMismatch):
        reconcile(load_settings(copy), NOW, deletes_orphans=True)
    with pytest.raises(StorageMismatch):
        migrate_storage(load_settings(copy), None, None)
    assert read_files(tmp_path) == before


def test_a_moved_home_keeps_its_storage_and_its_copy_must_adopt_it(home, tmp_path):
    link_storage(home)
    moved = home.rename(tmp_path / "moved")
    assert start(moved) == ""
    copy = copy_home(moved)
    assert f"is a copy of {moved}," in start(copy)
    reconcile(load_settings(copy), NOW, adopts=True)
    assert (start(copy), may_delete(copy), may_delete(moved)) == ("", True, False)


def test_a_copy_at_the_same_path_of_another_host_is_refused(home, tmp_path, monkeypatch):
    link_storage(home)
    marker = home / "storage" / MARKER
    fields = json.loads(marker.read_text())
    marker.write_text(json.dumps({name: fields[name] for name in ("key", "database")}))  # as release 0.5.0 writes it
    for container in ("first", "recreated"):
        monkeypatch.setattr(socket, "gethostname", Mock(return_value=container))
        assert start(home) == ""
    shutil.copytree(home.rename(tmp_path / "elsewhere"), home, symlinks=True)
    monkeypatch.setattr(socket, "gethostname", lambda: "laptop")
    assert ("on the host recreated" in start(home), may_delete(home)) == (True, False)


@pytest.mark.postgres
def test_a_copy_migrates_its_own_database(home, postgres):
    before = read_files(home)
    url = postgres.empty()
    assert run(copy := copy_home(home), "configure", "--ray", "127.0.0.1:1", "--database", url).exit_code == 0
    assert (start(copy, url=url), read_files(home)) == ("", before)


@pytest.mark.slow
def test_a_copy_migrates_its_own_storage(home):
    before = read_files(home)
    with run_moto() as server:
        migrate_storage(load_settings(copy := copy_home(home)), server.config("copied"), Mock())
        assert (start(copy), read_files(home)) == ("", before)


def test_a_storage_migration_leaves_no_files_behind(home, tmp_path):
    job = home / "storage/jobs/a"
    job.symlink_to(job.rename(tmp_path / "other-disk"))
    with pytest.raises(Unsupported, match="is a link"):
        migrate_storage(load_settings(home), None, None)
    job.unlink()
    open_home_storage(home).put("jobs/orphan/files/weights", b"")
    with pytest.raises(Unsupported, match="jobs: orphan"):
        migrate_storage(load_settings(home), None, None)


def test_a_copy_reaches_neither_the_api_nor_the_ray_head_of_its_original(home):
    copy = copy_home(home)
    for _ in range(2):
        with pytest.raises(NotReachable, match="is a copy"):
            Client.of_home(copy)
        assert "Ray head" in " ".join(run(copy, "serve", "node", "controller").output.split())
        load_settings(copy).save()
        announce_host(home, "up")


def test_the_supervisor_belongs_to_a_moved_home_and_not_to_a_copy(tmp_path):
    (home := tmp_path / "home").mkdir()
    with subprocess.Popen(["sh", "-c", "read x", "supervisor", home], cwd=home, stdin=subprocess.PIPE) as supervisor:
        lifetime.note(home, supervisor.pid)
        eventually(lambda: lifetime.pid_of(home))
        assert lifetime.pid_of(copy_home(home)) is None
        assert lifetime.pid_of(home.rename(tmp_path / "moved")) == supervisor.pid


@pytest.mark.filterwarnings("ignore:subprocess .* is still running:ResourceWarning")  # it is detached
def test_a_supervisor_is_found_as_soon_as_it_has_started(tmp_path, monkeypatch):
    command = [sys.executable, "-c", "import signal; signal.pause()", "supervisor"]
    command += [""] * 50_000  # the kernel takes longer to publish a long command line
    monkeypatch.setattr(lifetime, "_build_supervisor_command", lambda home: (command, {}))
    for _ in range(20):
        pid = lifetime.start_detached(tmp_path)
        found = lifetime.pid_of(tmp_path)
        assert lifetime.stop(pid)
        assert found == pid


def test_a_copy_does_not_find_the_originals_ranks(tmp_path, monkeypatch):
    mark = f"copied{os.getpid()}-h1"
    variables = environment(service_environment(Settings(home=tmp_path)), {}, mark)
    with subprocess.Popen(["cat"], env=variables, stdin=subprocess.PIPE):
        monkeypatch.setenv(INSTALLATION, service_mark(tmp_path))
        eventually(lambda: marked(mark))
        monkeypatch.setenv(INSTALLATION, service_mark(tmp_path / "copy"))
        assert marked(mark) == []
