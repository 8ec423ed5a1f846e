"""The API on an object store, the selection of the storage, and the migration of a folder."""

import hashlib
import io
import os
import re
import zipfile
from dataclasses import replace
from datetime import timedelta
from unittest.mock import Mock

import pytest
import sqlalchemy as sa
from structlog.testing import capture_logs

from api.rest import server as api_server
from service.clock import utc_now
from service.controller import process
from service.errors import Unsupported
from service.housekeeping.tasks import clean_up, purge_deleted_jobs
from service.install import storage_setup
from service.install.storage_migration import migrate_storage
from service.install.storage_setup import StorageOptions, configure_storage
from service.settings import Settings
from service.store import tables
from service.store.engine import writing
from service.store.inputs import LEASE_DURATION
from tests.support.api.bench import SPEC
from tests.support.api.ended_jobs import let_pass, select
from tests.support.messages import pattern
from tests.support.servers.s3_server import BUCKET, FaultProxy, run_moto
from tests.unit.api.rest.routes.test_deletion import clean_up_after, delete, end, submit
from tests.unit.api.sdk.test_uploads import CONTENT, DIGEST, install, put
from workers.common.errors import StorageUnavailable
from workers.common.jobfolder import bundle
from workers.common.storage.artifacts.uploads import data_key
from workers.common.storage.backends import open_home_storage, open_storage
from workers.common.storage.config import CONFIG_FILE, Timeouts, find_root, load_config, save_config
from workers.common.storage.s3 import S3Storage

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def server():
    with run_moto() as made:
        yield made


@pytest.fixture
def proxy(server):
    with FaultProxy(server) as made:
        yield made


def use_bucket(bench, config):
    save_config(bench.backend.home / CONFIG_FILE, config)
    bench.storage = open_home_storage(bench.backend.home, Timeouts(retry=0.1))
    bench.backend = replace(bench.backend, storage=bench.storage)
    bench.app.state.backend = bench.backend
    return bench


@pytest.fixture
def remote(bench, proxy, tmp_path):
    return use_bucket(bench, proxy.config(tmp_path.name))


def test_an_upload_resumes_after_an_outage_and_reaches_the_job(remote, proxy, tmp_path):
    def send(begin, end):
        return put(remote, CONTENT[begin:end], DIGEST, size=len(CONTENT), offset=begin)

    assert put(remote, b"other", DIGEST).status_code == 422
    assert [send(*part).json()["received"] for part in ((0, 2300), (0, 1000), (3000, 4000))] == [2300] * 3
    proxy.fault = "503"
    assert send(2300, 5000).status_code == 503
    proxy.fault = "lose_put_response"
    assert send(2300, 5000).json() == {"received": 5000, "is_complete": True}
    proxy.fault = None
    empty = hashlib.sha256().hexdigest()
    assert put(remote, b"").json()["is_complete"]
    spec = remote.submit(data={"rows": DIGEST, "empty": empty}).json()["spec"]
    installed = install(remote, spec, tmp_path / "job")
    assert (installed["rows"], installed["empty"], remote.storage.list("uploads")) == (CONTENT, b"", [])
    assert remote.backend.uploads.fetch(DIGEST, tmp_path, 5000).read_bytes() == CONTENT
    assert remote.backend.uploads.fetch(DIGEST, tmp_path, 4999) is None


def test_a_deleted_job_and_its_inputs_leave_nothing_in_the_bucket(remote):
    put(remote, CONTENT)
    source = end(remote, submit(remote, data={"rows": DIGEST}))
    remote.save(source)
    child = end(remote, submit(remote, start_from={"job": source}))
    [team] = remote.operator.get("/v1/storage").json()["teams"]
    assert (team["checkpoints"], team["data"], team["bundles"]) == (10, len(CONTENT), len(remote.data))
    delete(remote, source)
    assert remote.storage.read(f"jobs/{child}/saves/0000000004-g0/piece") == b"state"
    delete(remote, child)
    purge_deleted_jobs(remote.backend)
    clean_up(remote.backend)
    assert [key.partition("/")[0] for key in remote.storage.list("")] == ["bundles", "data"]
    clean_up_after(remote, days=3)
    assert remote.storage.list("") == []


def test_only_abandoned_uploads_are_removed(remote, server, tmp_path):
    put(remote, b"part", size=100)
    with server.connect() as client:
        for prefix in (tmp_path.name, f"{tmp_path.name}-other"):
            client.create_multipart_upload(Bucket=BUCKET, Key=f"{prefix}/data/x")
    for age, remaining in ((-timedelta(hours=1), 1), (timedelta(hours=1), 0)):
        remote.backend.uploads.remove_expired(utc_now() + age)
        assert len(remote.storage.list("uploads")) == remaining
    remote.now = utc_now() + timedelta(days=2)
    clean_up(remote.backend)
    assert server.list_uploads(tmp_path.name) == [f"{tmp_path.name}-other/data/x"]


def request_input(bench, kind):
    """Upload an input again, submit a job that uses it, and return both responses."""
    if kind == "data":
        return put(bench, CONTENT), bench.submit(data={"rows": DIGEST})
    uploaded = bench.user.put(
        f"/v1/bundles/{bench.digest}", content=bench.data, headers={"Content-Type": "application/zip"}
    )
    return uploaded, bench.user.post("/v1/jobs", json=SPEC | {"bundle": bench.digest})


@pytest.mark.parametrize("kind", ["bundle", "data"])
@pytest.mark.parametrize("times_out", [True, False])
def test_an_input_cannot_be_referenced_while_its_deletion_is_in_flight(remote, monkeypatch, kind, times_out):
    remote.upload() if kind == "bundle" else put(remote, CONTENT)
    key = bundle.key(remote.digest) if kind == "bundle" else data_key(DIGEST)
    responses = []
    remote.backend.cleanup.inputs.mark_unused(
        [remote.digest if kind == "bundle" else DIGEST], remote.now - timedelta(days=6)
    )
    execute_deletion = S3Storage.delete

    def delete_slowly(storage, name):
        if name == key and times_out:
            raise StorageUnavailable("the request timed out, but the store has received it")
        if name == key:  # these requests write to the database, so they also show that it is not locked
            responses.extend(request_input(remote, kind))
        execute_deletion(storage, name)

    with monkeypatch.context() as patch:
        patch.setattr(S3Storage, "delete", delete_slowly)
        clean_up(remote.backend)
    if times_out:
        remote.now += LEASE_DURATION - timedelta(seconds=1)
        clean_up(remote.backend)  # as another API process would
        responses.extend(request_input(remote, kind))
        remote.storage.delete(key)
        remote.now += timedelta(seconds=1)
    assert [response.status_code for response in responses] == [503, 503]
    assert "is being deleted" in responses[0].json()["detail"]
    assert request_input(remote, kind)[1].status_code == 201
    let_pass(remote, hours=1)
    clean_up(remote.backend)
    assert remote.storage.size(key)
    assert select(remote.engine, sa.select(tables.cleanup.unused_inputs)) == []


@pytest.mark.parametrize(("module", "run"), [(process, process.run_controller), (api_server, api_server.run_api)])
def test_a_service_refuses_a_store_without_put_if_absent_but_starts_in_an_outage(
    proxy, tmp_path, monkeypatch, module, run
):
    monkeypatch.setattr(storage_setup, "SERVICE_TIMEOUTS", Timeouts(retry=0.05))
    monkeypatch.setattr("service.store.engine.open_engine", Mock(side_effect=InterruptedError("it has started")))
    save_config(tmp_path / CONFIG_FILE, proxy.config(tmp_path.name))
    proxy.fault = "ignore_condition"
    with capture_logs() as logs:
        assert run(Settings(home=tmp_path)) == 1
    assert re.search(pattern("s3_no_conditional_put"), logs[-1]["why"])
    for proxy.fault in ("down", None):
        with pytest.raises(InterruptedError):
            run(Settings(home=tmp_path))


def test_only_a_verified_store_is_configured_and_its_location_is_kept(proxy, tmp_path, monkeypatch):
    monkeypatch.setattr(storage_setup, "SERVICE_TIMEOUTS", Timeouts(retry=0.05))
    config = proxy.config(tmp_path.name)
    keys = proxy.environment()
    options = StorageOptions(f"{config.url}/", config.endpoint)
    refusals = [
        ("ignore_condition", options, keys, pattern("s3_no_conditional_put")),
        ("down", options, keys, pattern("s3_failed")),
        (None, options, {}, pattern("s3_no_credentials")),
        (None, StorageOptions(region="r"), keys, "--storage"),
    ]
    for proxy.fault, given, environment, message in refusals:
        with pytest.raises(Unsupported, match=message):
            configure_storage(tmp_path, given, environment)
    assert find_root(tmp_path) == str(tmp_path / "storage")
    configure_storage(tmp_path, options, keys)
    configure_storage(tmp_path, StorageOptions(config.url), keys | {"AWS_SECRET_ACCESS_KEY": "rotated"})
    proxy.fault = "down"
    configure_storage(tmp_path, StorageOptions(), {})
    with pytest.raises(Unsupported, match=config.url):
        configure_storage(tmp_path, StorageOptions("s3://other"), keys)
    assert load_config(tmp_path / CONFIG_FILE) == replace(config, secret_access_key="rotated")


def read_folder(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def set_phase(bench, job, phase):
    with writing(bench.engine) as connection:
        connection.execute(sa.update(tables.jobs).where(tables.jobs.c.id == job).values(phase=phase))


def test_a_migration_resumes_and_switches_only_after_verification(bench, server, tmp_path, monkeypatch):
    settings = Settings(home=tmp_path)
    config = server.config(tmp_path.name)
    target = open_storage(config.url, config)
    put(bench, CONTENT)
    put(bench, b"unused")
    job = submit(bench, data={"rows": DIGEST})
    other = end(bench, submit(bench))
    script = end(
        bench,
        submit(
            bench, program=None, script=["program.py"], shards=None, shard_batch=None, steps=None, ranks={"initial": 1}
        ),
    )
    bench.storage.put(f"jobs/{script}/files/out/.result", b"output")
    (result := bench.storage.place(f"jobs/{script}/files/out/.result")).chmod(0o750)
    os.utime(result, (0, 0))
    bench.save(job)
    bench.save(other)

    def migrate(progress=lambda *_: None):
        migrate_storage(settings, config, progress)

    with pytest.raises(Unsupported, match="muster storage migrate"):
        configure_storage(tmp_path, StorageOptions(config.url, config.endpoint), server.environment())
    set_phase(bench, job, "RUNNING")
    with pytest.raises(Unsupported, match=job):
        migrate()
    set_phase(bench, job, "WAITING")
    settings.storage.rename(tmp_path / "unmounted")
    with pytest.raises(Unsupported, match="mount or restore"):
        migrate()
    (tmp_path / "unmounted").rename(settings.storage)
    target.put("foreign", b"x")
    with pytest.raises(Unsupported, match="not empty"):
        migrate()
    target.delete("foreign")
    upload = S3Storage.upload
    copied = []

    def corrupt_shards(self, key, chunks, size, overwrite):
        return upload(self, key, [b"rot"] if key.endswith("piece") else chunks, size, overwrite=overwrite)

    monkeypatch.setattr(S3Storage, "upload", corrupt_shards)
    with pytest.raises(Unsupported, match="SHA-256"):
        migrate()
    assert find_root(tmp_path) == str(settings.storage)

    delete(bench, other)
    before = read_folder(settings.storage)
    monkeypatch.setattr(
        S3Storage, "upload", lambda self, key, *args, **mode: copied.append(key) or upload(self, key, *args, **mode)
    )
    remove = S3Storage.delete
    deleted = []
    monkeypatch.setattr(S3Storage, "delete", lambda self, key: deleted.append(key) or remove(self, key))
    migrate()
    assert (find_root(tmp_path), read_folder(settings.storage)) == (config.url, before)
    assert not {item.key for item in target.scan("")} & {*deleted}, "a late deletion would remove the new copy"
    assert (f"data/{DIGEST}" in copied, target.list(f"jobs/{other}")) == (False, [])
    use_bucket(bench, config)
    assert bench.submit(start_from={"job": job}, data={"a": hashlib.sha256(b"unused").hexdigest()}).status_code == 201
    with zipfile.ZipFile(io.BytesIO(bench.user.get(f"/v1/jobs/{script}/export").content)) as archive:
        assert archive.read("files/out/.result") == b"output"
        entry = archive.getinfo("files/out/.result")
        assert (entry.external_attr >> 16, entry.date_time[0]) == (0o750, 1980)
    for lost in (key for key in target.list(f"jobs/{script}/workspace") if target.read(key) == b"output"):
        target.delete(lost)
    answer = bench.user.get(f"/v1/jobs/{script}/export")
    assert (answer.status_code, "--no-files" in answer.json()["detail"]) == (409, True)
