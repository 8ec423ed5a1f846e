"""A storage is used only with its own database."""

import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from threading import Barrier
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from structlog.testing import capture_logs
from typer.testing import CliRunner

from api.cli.__main__ import app
from api.rest import server as api_server
from service.controller import process
from service.errors import StorageMismatch
from service.housekeeping.tasks import clean_up, purge_deleted_jobs
from service.install import ownership as startup
from service.install.ownership import tie_at_startup
from service.install.restore import RestoreOptions, reconcile, restore_backup
from service.settings import Settings
from service.store.inputs import InputStore
from service.store.job_state.requests import RequestStore
from service.store.ownership import MARKER, OwnershipStore
from service.store.recovery.backup import back_up
from tests.support.api.bench import Bench
from tests.support.api.ended_jobs import end, submit
from tests.support.builders import NOW, spec
from tests.support.databases import Databases
from tests.support.servers.s3_server import FaultProxy, run_moto
from workers.common.errors import DiskUnwritable
from workers.common.storage.backends import open_home_storage
from workers.common.storage.config import CONFIG_FILE, Timeouts, save_config
from workers.common.storage.folder import FolderStorage


def start(home, files=None, url=None):
    """Return why the home's storage is refused with the databases in `files`, or an empty string."""
    (files := files or home).mkdir(exist_ok=True)
    with closing(Databases(files, url)) as databases, capture_logs() as logs:
        return "" if tie_at_startup((databases.engine, databases.bulk_engine), home) else logs[-1]["why"]


def use(home, job="a"):
    """Leave a job and its files, as release 0.4.0 does."""
    home.mkdir(exist_ok=True)
    Settings(home=home).save()
    with closing(Databases(home)) as databases:
        RequestStore(databases.engine).submit(job, spec(), NOW)
    for key in (f"bundles/{spec().bundle}.zip", f"jobs/{job}/lineage"):
        open_home_storage(home).put(key, b"")
    return home


def check_only_the_owner_starts(home, other):
    empty = home / "empty"
    for cause in ("knows none of them", "does not belong"):  # before and after the owner's first start
        for files in (empty, other):
            assert cause in (why := start(home, files))
            assert "--adopt" in why
        assert start(home) == ""


def test_an_existing_installation_adopts_its_folder(tmp_path):
    check_only_the_owner_starts(use(home := tmp_path / "home"), use(tmp_path / "other", "b"))
    assert start(shutil.copytree(home, tmp_path / "moved")) == ""
    (home / "storage" / MARKER).unlink()
    assert start(home) == ""
    (home / "storage").rename(home / "unmounted")
    assert "Mount the storage" in start(home)
    assert not (home / "storage").exists()


def test_bundles_alone_identify_a_storage(tmp_path):
    with closing(Bench(tmp_path)) as bench:
        submit(bench)
    assert "knows none" in start(tmp_path, tmp_path / "empty")
    assert start(tmp_path) == ""


@pytest.mark.slow
def test_a_bucket_is_tied_and_only_its_owner_starts_in_an_outage(tmp_path, monkeypatch):
    monkeypatch.setattr(startup, "SERVICE_TIMEOUTS", Timeouts(retry=0.05))
    monkeypatch.setattr(startup, "time", SimpleNamespace(sleep=Mock(side_effect=InterruptedError("waiting"))))
    (home := tmp_path / "home").mkdir()
    with run_moto() as server, FaultProxy(server) as proxy:
        save_config(home / CONFIG_FILE, proxy.config("tied"))
        check_only_the_owner_starts(use(home), use(tmp_path / "other", "b"))
        proxy.fault = "down"
        assert start(home) == ""
        with pytest.raises(InterruptedError):
            start(home, home / "empty")


@pytest.mark.parametrize(("module", "run"), [(process, process.run_controller), (api_server, api_server.run_api)])
def test_no_component_starts_with_an_empty_database(tmp_path, monkeypatch, module, run):
    for name in ("connect", "Backend"):
        monkeypatch.setattr(module, name, None, raising=False)  # the next step of each
    FolderStorage(tmp_path / "storage").put("bundles/old.zip", b"")
    Databases(tmp_path).close()
    with capture_logs() as logs:
        assert run(Settings(home=tmp_path)) == 1
    assert "knows none" in logs[-1]["why"]


def test_replicas_that_start_at_once_agree_and_a_second_database_loses(tmp_path, database):
    (tmp_path / "rival").mkdir()
    replicas = [*(Databases(tmp_path, database) for _ in range(4)), Databases(tmp_path / "rival")]
    barrier = Barrier(len(replicas))

    class Racing(FolderStorage):
        def put(self, key, data):
            barrier.wait(60)  # all have found the storage unused
            return super().put(key, data)

    def tie(replica):
        with closing(replica):
            try:
                return OwnershipStore(replica.engine, Racing(tmp_path / "storage"), "root").tie().key
            except StorageMismatch:
                return None

    with ThreadPoolExecutor(len(replicas)) as threads:
        *keys, rival = threads.map(tie, replicas)
    assert (len({*keys}), [keys[0], rival].count(None)) == (1, 1)


def test_a_full_disk_postpones_the_tie(tmp_path, monkeypatch):
    use(tmp_path)
    monkeypatch.setattr(FolderStorage, "put", Mock(side_effect=DiskUnwritable("full")))
    assert start(tmp_path) == ""
    assert "knows none" in start(tmp_path, tmp_path / "empty")


def test_housekeeping_stops_when_the_storage_changes_its_owner(tmp_path):
    with closing(Bench(tmp_path)) as bench:
        bench.storage.put(key := f"jobs/{end(bench, submit(bench))}/file", b"")
        assert start(tmp_path) == ""
        assert bench.operator.delete("/v1/jobs/j1").is_success
        own = bench.storage.read(MARKER)
        bench.storage.replace(MARKER, [b'{"key": "other", "database": "other"}'])
        for task in (purge_deleted_jobs, clean_up):
            with pytest.raises(StorageMismatch):
                task(bench.backend)
        assert bench.storage.size(key) == 0
        bench.storage.replace(MARKER, [own])
        purge_deleted_jobs(bench.backend)
        assert bench.storage.size(key) is None


@pytest.mark.slow
def test_only_adoption_lets_a_new_database_touch_the_storage(tmp_path, monkeypatch):
    monkeypatch.setenv("MUSTER_HOME", str(use(tmp_path)))
    assert start(tmp_path) == ""
    (lost := tmp_path / "lost").mkdir()
    for path in [*tmp_path.glob("*.db*")]:
        path.rename(lost / path.name)
    for options, code in ((["--delete-orphans"], 3), (["--adopt", "--delete-orphans"], 3), (["--adopt"], 0)):
        ended = CliRunner().invoke(app, ["storage", "reconcile", *options])
        assert ended.exit_code == code, ended.output
    assert ("jobs/a" in ended.output, (tmp_path / "storage/jobs/a/lineage").exists()) == (True, True)
    assert (start(tmp_path), "does not belong" in start(tmp_path, lost)) == ("", True)
    with closing(Databases(tmp_path)) as databases:
        assert InputStore(databases.engine).mark_unused([spec().bundle], NOW) == {}
        assert InputStore(databases.engine).mark_unused([spec().bundle], NOW) == {}, "the bundle is held"


@pytest.mark.slow
def test_a_backup_from_before_the_tie_restores_here_and_on_another_machine(tmp_path):
    back_up(Settings(home=(home := use(tmp_path / "home"))), archive := tmp_path / "archive")
    assert start(home) == ""
    marker = (home / "storage" / MARKER).read_bytes()
    restore_backup(home, archive, RestoreOptions(), NOW)
    assert (start(home), (home / "storage" / MARKER).read_bytes()) == ("", marker)
    restore_backup(new := tmp_path / "new", archive, RestoreOptions(), NOW)
    shutil.copytree(home / "storage", new / "storage")
    reconcile(Settings(home=new), NOW)
    assert start(new) == ""
    (new / "storage" / MARKER).write_text("{")
    assert "damaged" in start(new)
    restore_backup(new, archive, RestoreOptions(), NOW)
    assert start(new) == ""
