"""Data uploads, from the SDK through the API into a job's code folder."""

import hashlib
import io
import os
import tarfile
from datetime import timedelta

import pytest

from api import uploading
from api.client import Client, MusterError, NotReachable, changed
from service.clock import utc_now
from tests.support.api.bench import SPEC
from tests.support.messages import pattern
from workers.common.errors import ProgramError, StorageError
from workers.common.jobfolder import bundle, packing
from workers.common.storage.limits import MAX_UPLOAD_BYTES
from workers.data.cache import Cache
from workers.data.files.uploaded import install_data

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:You should not use the 'timeout'")]
CONTENT = bytes(range(250)) * 20
DIGEST = hashlib.sha256(CONTENT).hexdigest()


@pytest.fixture
def client(bench, tmp_path, monkeypatch):
    monkeypatch.setattr(uploading, "CHUNK_BYTES", 1000)
    (tmp_path / "rows.bin").write_bytes(CONTENT)
    with Client("http://muster", "t") as made:
        made._http = bench.user
        yield made


def put(bench, content, digest=None, **query):
    path = f"/v1/data/{digest or hashlib.sha256(content).hexdigest()}"
    headers = {"content-type": "application/octet-stream"}
    return bench.user.put(path, params={"size": len(content)} | query, content=content, headers=headers)


def read_tree(folder):
    return {path.relative_to(folder).as_posix(): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def install(bench, spec, folder):
    bundle.unpack(bench.storage, spec["bundle"], folder)
    install_data(bench.storage, spec["data"], folder, Cache(folder.with_name("cache")), lambda count: None)
    return read_tree(folder)


def test_upload_resumes_and_survives_a_lost_response(bench, client, tmp_path, monkeypatch):
    assert put(bench, CONTENT[:2300], DIGEST, size=5000).json() == {"received": 2300, "is_complete": False}
    call = client._call
    offsets = []

    def lose_first_response(method, path, **options):
        answer = call(method, path, **options)
        if method == "PUT":
            offsets.append(options["params"]["offset"])
            if len(offsets) == 1:
                raise NotReachable("lost")
        return answer

    monkeypatch.setattr(client, "_call", lose_first_response)
    monkeypatch.setattr(uploading, "RETRY_DELAYS", (0,))
    for _ in range(2):
        assert client.upload_data([tmp_path / "rows.bin"]) == {"rows.bin": DIGEST}
    assert offsets == [2300, 2300, 3300, 4300]
    assert bench.backend.uploads.find(DIGEST).read_bytes() == CONTENT


def test_oversized_folder_arrives_whole(bench, client, tmp_path, monkeypatch):
    monkeypatch.setattr(packing, "MAX_BYTES", 300)
    monkeypatch.setattr(packing, "MAX_FILES", 3)
    monkeypatch.setattr("workers.common.jobfolder.data_files.MIN_SINGLE_BYTES", 1000)
    code = tmp_path / "code"
    sizes = {
        "images/large": 2000,
        f"images/猫/{'x' * 150}": 400,
        "images/empty": 0,
        "images/load.py": 0,
        "a": 1,
        "b": 1,
    }
    for name, size in sizes.items():
        (code / name).parent.mkdir(parents=True, exist_ok=True)
        (code / name).write_bytes(os.urandom(size))
    job = client.submit(SPEC, code)
    assert job["spec"]["data"].keys() == {"images/large", "images/", "./"}
    assert install(bench, job["spec"], tmp_path / "first") == read_tree(code)
    (tmp_path / "first" / "a").chmod(0o644)
    (tmp_path / "first" / "a").write_text("one job must not change the data of the next")
    assert install(bench, client.clone(job["id"], {})["spec"], tmp_path / "second") == read_tree(code)
    os.utime(code / "a", (0, 0))
    assert client.submit(SPEC, code)["spec"] == job["spec"]


def test_named_data_follows_links_and_can_be_replaced_in_a_clone(bench, client, tmp_path):
    code = tmp_path / "code"
    (code / "model").mkdir()
    (code / "model" / "weights").symlink_to(tmp_path / "rows.bin")
    (tmp_path / "empty").touch()
    spec = SPEC | {"data": ["model/", "../empty"]}
    client.submit(spec, code, dry_run=True)
    assert bench.storage.list("uploads") == []
    job = client.submit(spec, code)
    assert install(bench, job["spec"], tmp_path / "first") == read_tree(code) | {"empty": b""}
    changes = changed({"data": job["spec"]["data"]}, [f"data.model/new.bin={tmp_path / 'rows.bin'}"])
    assert install(bench, client.clone(job["id"], changes)["spec"], tmp_path / "second")["model/new.bin"] == CONTENT


def test_a_named_folder_replaces_the_sample_in_the_code_folder(bench, client, tmp_path):
    for path in (tmp_path / "code" / "images" / "sample.png", tmp_path / "photos" / "real.png"):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(CONTENT)
    job = client.submit(SPEC | {"data": {"images": "../photos"}}, tmp_path / "code")
    installed = install(bench, job["spec"], tmp_path / "installed")
    assert [name for name in installed if name.startswith("images/")] == ["images/real.png"]


def test_only_abandoned_uploads_expire(bench):
    put(bench, CONTENT)
    put(bench, b"unused")
    put(bench, b"part", size=100)
    assert bench.submit(data={"rows": DIGEST}).status_code == 201
    for age, remaining in ((-timedelta(hours=1), 2), (timedelta(hours=1), 0)):
        bench.backend.uploads.remove_expired(utc_now() + age)
        assert len(bench.storage.list("uploads")) == remaining
    assert bench.user.get(f"/v1/data/{DIGEST}").json() == {"received": 5000, "is_complete": True}


def test_invalid_uploads_and_specs_are_rejected(bench, client, tmp_path):
    assert put(bench, b"other", DIGEST).status_code == 422
    assert put(bench, b"long", size=2).status_code == 422
    assert put(bench, b"", size=MAX_UPLOAD_BYTES + 1).status_code == 413
    with pytest.raises(MusterError, match="steps"):
        client.submit(SPEC | {"steps": -1, "data": "../rows.bin"}, tmp_path / "code")
    with pytest.raises(bundle.BundleError, match="absent"):
        client.submit(SPEC | {"data": "absent"}, tmp_path / "code")
    assert bench.storage.list("uploads") == []
    assert put(bench, CONTENT).json()["is_complete"]
    for data in ({"rows": "0" * 64}, {"rows": "rows.bin"}, {"../rows": DIGEST}, {"/": DIGEST}):
        assert bench.submit(data=data).status_code == 422


@pytest.mark.parametrize(("name", "kind"), [("../../outside", tarfile.REGTYPE), ("link", tarfile.SYMTYPE)])
def test_unsafe_or_corrupt_archive_is_not_installed(name, kind, bench, tmp_path):
    content = io.BytesIO()
    member = tarfile.TarInfo(name)
    member.type = kind
    with tarfile.open(fileobj=content, mode="w") as archive:
        archive.addfile(member)
    put(bench, content.getvalue())
    digest = hashlib.sha256(content.getvalue()).hexdigest()
    spec = bench.submit(data={"images/": digest}).json()["spec"]
    with pytest.raises(ProgramError, match=pattern("data_invalid")):
        install(bench, spec, tmp_path / "job")
    bench.backend.uploads.find(digest).write_text("damaged")
    with pytest.raises(StorageError, match=pattern("data_damaged")):
        install(bench, spec, tmp_path / "job")
