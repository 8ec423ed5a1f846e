"""The Storage contract, on a folder, moto, a mock of Aliyun OSS and SeaweedFS, and S3 under injected faults."""

import hashlib
import os
import re
import secrets
import ssl
import threading
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from itertools import repeat
from random import Random
from types import SimpleNamespace

import psutil
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from tests.support.eventually import eventually
from tests.support.messages import pattern
from tests.support.servers.s3_server import (
    ACCESS_KEY,
    BUCKET,
    SECRET_KEY,
    FaultProxy,
    build_error,
    run_moto,
    run_seaweedfs,
)
from tests.support.servers.s3_vendors import AliyunOss
from workers.common.errors import StorageError, StorageRefused, StorageUnavailable
from workers.common.storage import s3
from workers.common.storage.backends import open_storage
from workers.common.storage.config import CONFIG_VARIABLE, S3Config, Timeouts, load_config, save_config
from workers.common.storage.multipart import abort_uploads
from workers.common.storage.probes import verify_storage
from workers.host.gateway import Gateway

slow = pytest.mark.slow
endurance = pytest.mark.endurance
SERVERS = [pytest.param("moto", marks=slow), pytest.param("seaweedfs", marks=[slow, endurance])]
PART = 5 << 20
"""The smallest part that S3 accepts."""
LARGE = Random(0).randbytes(1 << 16) * (PART >> 16) + b"a last, short part"
SHORT = Timeouts(response=0.3, transfer=0.3, retry=0.2)


@pytest.fixture(scope="module")
def moto():
    with run_moto() as server:
        yield server


@pytest.fixture(scope="module")
def seaweedfs(tmp_path_factory):
    with run_seaweedfs(tmp_path_factory.mktemp("seaweedfs")) as server:
        yield server


@pytest.fixture
def oss(moto):
    with AliyunOss(moto) as mock:
        yield mock


@pytest.fixture(autouse=True)
def small_parts(monkeypatch):
    monkeypatch.setattr(s3, "PART_BYTES", PART)
    monkeypatch.setattr(s3, "RANGE_BYTES", 2 << 20)


def connect(server, timeouts=None):
    config = server.config(f"a/{secrets.token_hex(4)}")
    return open_storage(config.url, config, timeouts or Timeouts())


@pytest.fixture(params=["folder", "gateway", pytest.param("oss", marks=slow), *SERVERS])
def storage(request, tmp_path, monkeypatch):
    if request.param == "gateway":
        monkeypatch.setattr("workers.host.gateway.is_allowed", lambda *_: True)
        monkeypatch.setattr("workers.host.gateway.CHECKED", re.compile("(?!)"))
        gateway = Gateway(open_storage(str(tmp_path / "storage")), SimpleNamespace(script=()), tmp_path / "socket")
        yield open_storage(gateway.root)
        gateway.close()
        return
    yield open_storage(str(tmp_path)) if request.param == "folder" else connect(request.getfixturevalue(request.param))


@pytest.fixture(params=SERVERS)
def proxy(request):
    with FaultProxy(request.getfixturevalue(request.param)) as made:
        yield made


def reuse_buffer(data, size=1_000_003):
    """Yield the data in one buffer that is overwritten for each chunk, as checkpoints do."""
    buffer = memoryview(bytearray(size))
    for begin in range(0, len(data), size):
        chunk = buffer[: len(data) - begin]
        chunk[:] = data[begin : begin + size]
        yield chunk


def test_an_object_is_written_once(storage):
    for key in ("a/b", "a/空 格%20+#?*[~].txt"):
        assert (storage.read(key), storage.size(key), storage.digest(key)) == (None, None, None)
        assert [storage.put(key, data) for data in (b"first", b"first", b"second")] == [True, False, False]
        assert (storage.read(key), storage.size(key)) == (b"first", 5)
        assert key in storage.list("a")
    assert storage.put_stream("empty", [])
    assert (storage.read("empty"), storage.digest("empty")) == (b"", (0, hashlib.sha256().hexdigest()))
    verify_storage(storage, "root")
    assert len(storage.list("")) == 3


def test_one_of_several_concurrent_puts_wins(storage):
    barrier = threading.Barrier(8)

    def put(number):
        barrier.wait()
        return storage.put("key", bytes([number]))

    with ThreadPoolExecutor(8) as pool:
        won = list(pool.map(put, range(8)))
    assert (won.count(True), storage.read("key")) == (1, bytes([won.index(True)]))


def test_a_large_put_has_one_winner_and_concurrent_streams_never_mix(storage):
    contents = [LARGE, LARGE[::-1]]
    barrier = threading.Barrier(2)

    def write(content):
        def stream():
            yield content
            barrier.wait(30)

        storage.put_stream("stream", stream())
        return storage.put("put", content)

    with ThreadPoolExecutor(2) as pool:
        won = list(pool.map(write, contents))
    assert won.count(True) == 1
    assert (storage.read("put") == contents[won.index(True)], storage.read("stream") in contents) == (True, True)


def test_a_replacement_is_atomic(storage):
    def stream(content):
        yield content
        assert storage.read("key") == b"old"

    def fail():
        yield b"partial"
        raise KeyError("the producer's own error")

    storage.replace("key", [b"old"])
    with pytest.raises(KeyError):
        storage.replace("key", fail())
    storage.replace("key", stream(LARGE))
    assert (storage.read("key") == LARGE, [item.key for item in storage.scan("")]) == (True, ["key"])


def test_a_large_stream_round_trips(storage):
    assert storage.put_stream("large", reuse_buffer(LARGE))
    again = reuse_buffer(LARGE[::-1] * 2)
    assert (storage.put_stream("large", again), next(again, None)) == (False, None)
    assert storage.digest("large") == (len(LARGE), hashlib.sha256(LARGE).hexdigest())
    for offset, size in ((0, 0), (7, 1), (3, len(LARGE) - 3)):
        storage.read_into("large", offset, memoryview(buffer := bytearray(size)))
        assert buffer == b"".join(map(bytes, storage.read_stream("large", offset, size))) == LARGE[offset:][:size]


def test_only_an_object_store_confirms_an_upload_and_only_if_it_is_stored(storage):
    def upload(content, overwrite):
        return storage.upload("key", reuse_buffer(content), len(content), overwrite=overwrite), storage.read("key")

    assert upload(b"first", False) == (storage.is_remote, b"first")
    assert upload(b"second", False) == (False, b"first")
    assert upload(b"third", True) == (storage.is_remote, b"third")


def test_an_upload_takes_larger_parts_than_a_stream_of_unknown_size(proxy, monkeypatch):
    monkeypatch.setattr(s3, "PART_BYTES", 1 << 20)
    monkeypatch.setattr(s3, "MAX_PARTS", 2)
    content = LARGE * 2 + b"!"
    storage = connect(proxy)
    with pytest.raises(StorageRefused, match=pattern("s3_too_large")):
        storage.put_stream("key", [LARGE])
    proxy.requests.clear()
    assert storage.upload("key", reuse_buffer(content), len(content), overwrite=False)
    assert (sum(method == "PUT" for method, _ in proxy.requests), proxy.bytes_read) == (2, 0)
    assert storage.size("key") == len(content)


@pytest.mark.parametrize("size", [10, len(LARGE)])
def test_a_stream_that_raises_or_loses_a_race_stores_nothing(storage, size):
    def fail():
        yield LARGE[:size]
        raise KeyError("the producer's own error")

    def lose():
        yield LARGE[:size]
        storage.put("lost", b"winner")

    with pytest.raises(KeyError):
        storage.put_stream("failed", fail())
    assert not storage.put_stream("lost", lose())
    assert [(item.key, item.size) for item in storage.scan("")] == [("lost", 6)]


def test_a_prefix_may_be_longer_than_its_object(storage):
    storage.put("key", b"12345")
    storage.put("empty", b"")
    asked = ("key", 2), ("key", 9), ("empty", 9), ("absent", 9)
    assert [storage.read_prefix(*each) for each in asked] == [b"12", b"12345", b"", None]


def test_a_missing_range_is_an_error_but_no_outage(storage):
    storage.put("key", b"12345")
    for key, offset in (("key", 4), ("key", 5), ("key", 9), ("absent", 0)):
        with pytest.raises(StorageError) as caught:
            storage.read_into(key, offset, memoryview(bytearray(2)))
        assert caught.type is StorageError


def test_prefixes_are_whole_path_components(storage):
    keys = ["jobs/a/.hidden", "jobs/a/x", "jobs/a/y/z", "jobs/ab/x"]
    for key in keys:
        storage.put(key, b"12")
    assert storage.list("jobs/a") == storage.list("jobs/a/") == keys[1:3]
    assert sorted((item.key, item.size) for item in storage.scan("jobs/a")) == [(key, 2) for key in keys[:3]]
    assert all(abs(item.modified - time.time()) < 60 for item in storage.scan("jobs"))
    for _ in range(2):
        storage.delete("jobs/a/x")
        storage.delete_tree("jobs/a")
    assert ([item.key for item in storage.scan("jobs")], storage.list("absent")) == (keys[3:], [])
    for call, key in ((storage.read, "../x"), (storage.delete_tree, ""), (storage.delete_tree, "jobs/..")):
        with pytest.raises(StorageError, match=pattern("refused_key")):
            call(key)


@pytest.mark.parametrize("limit", [1, s3.MAX_SERVER_COPY_BYTES])
def test_a_copy_outlives_its_source_and_replaces_nothing(storage, monkeypatch, limit):
    monkeypatch.setattr(s3, "MAX_SERVER_COPY_BYTES", limit)
    content = LARGE[:100_000]
    storage.put("source", content)
    storage.put("taken", b"kept")
    for target in ("copy", "taken"):
        storage.copy("source", target)
    storage.delete("source")
    assert (storage.read("copy"), storage.read("taken")) == (content, b"kept")
    with pytest.raises(StorageError):
        storage.copy("source", "other")


@pytest.mark.parametrize("has_part_copies", [True, False])
def test_the_store_copies_a_large_object_in_parts_if_it_can(proxy, monkeypatch, has_part_copies):
    monkeypatch.setattr(s3, "MAX_SERVER_COPY_BYTES", PART)
    monkeypatch.setattr("workers.common.storage.multipart.COPY_PART_BYTES", PART)
    forward = proxy.forward

    def refuse_part_copies(request):
        return build_error(501, "NotImplemented") if "x-amz-copy-source" in request.headers else forward(request)

    if not has_part_copies:
        proxy.forward = refuse_part_copies
    storage = connect(proxy)
    storage.put("source", LARGE)
    storage.copy("source", "copy")
    assert proxy.bytes_read == (0 if has_part_copies else len(LARGE))
    assert (storage.read("copy") == LARGE, proxy.list_uploads(storage.config.prefix)) == (True, [])


@slow
@pytest.mark.parametrize("fault", ["lose_put_response", "409"])
def test_a_put_with_a_vendors_header_recognizes_its_own_object(oss, fault):
    storage = connect(oss)
    oss.fault = fault
    oss.remaining = 1
    assert (storage.put("key", b"mine"), oss.fault, storage.put("key", b"mine")) == (True, None, False)


def test_a_write_whose_response_is_lost_recognizes_its_own_object(proxy):
    storage = connect(proxy)
    proxy.fault = "lose_put_response"
    assert (storage.put("small", b"mine"), storage.put("small", b"mine")) == (True, False)
    assert storage.put_stream("large", [LARGE])
    assert storage.read("large") == LARGE
    storage.replace("large", [b"new"])
    assert storage.read("large") == b"new"


@pytest.mark.parametrize("fault", ["409", "503", "down"])
def test_a_transient_failure_is_retried(proxy, fault):
    storage = connect(proxy)
    proxy.fault = fault
    proxy.remaining = 2
    assert storage.put("key", b"value")
    assert (proxy.fault, storage.read("key")) == (None, b"value")


@pytest.mark.parametrize("fault", ["503", "down", "stalled"])
def test_an_outage_is_never_mistaken_for_a_missing_object(proxy, fault):
    storage = connect(proxy, SHORT)
    proxy.fault = fault
    calls = [
        (storage.read, "key"),
        (storage.size, "key"),
        (storage.list, "key"),
        (storage.delete, "key"),
        (storage.put, "key", b""),
        (storage.read_into, "key", 0, memoryview(bytearray(1))),
    ]
    with ThreadPoolExecutor(len(calls)) as pool:
        errors = [future.exception() for future in [pool.submit(*call) for call in calls]]
    assert [type(error) for error in errors] == [StorageUnavailable] * len(calls)


def test_an_interrupted_upload_is_invisible_until_a_cleanup_removes_it(proxy):
    storage = connect(proxy, Timeouts(retry=0.2))
    prefix = storage.config.prefix

    def break_store():
        yield LARGE
        yield b"pushes the previous chunk through"
        eventually(lambda: any("partNumber" in path for _, path in proxy.responded), 30)
        proxy.fault = "down"

    for key in ("jobs/a/shard", "jobs/ab/shard"):
        with pytest.raises(StorageUnavailable):
            storage.put_stream(key, break_store())
        proxy.fault = None
        proxy.responded = []
    assert (storage.list(""), len(proxy.list_uploads(prefix))) == ([], 2)
    storage.remove_staging("jobs/a")
    abort_uploads(storage.config, Timeouts(), "", datetime(2001, 1, 1, tzinfo=UTC))
    assert proxy.list_uploads(prefix) == [f"{prefix}/jobs/ab/shard"]
    abort_uploads(storage.config, Timeouts(), "", datetime.now(UTC) + timedelta(minutes=1))
    assert proxy.list_uploads(prefix) == []


@pytest.mark.parametrize("fault", ["ignore_condition", "reject_condition"])
def test_a_store_without_put_if_absent_is_refused(proxy, fault):
    storage = connect(proxy)
    proxy.fault = fault
    with pytest.raises(StorageRefused, match=pattern("s3_no_conditional_put")):
        verify_storage(storage, storage.config.url)
    assert storage.list("") == []


@slow
def test_aws_variables_do_not_redirect_the_client(moto, monkeypatch):
    verify_storage(connect(moto), "root")  # moto runs in this process, and must not initialize with these variables
    with FaultProxy(moto) as decoy:
        for name in (
            "ENDPOINT_URL_S3",
            "ENDPOINT_URL",
            "PROXY_URL",
            "METADATA_ENDPOINT",
            "STS_ENDPOINT",
            "EC2_METADATA_SERVICE_ENDPOINT",
            "CONTAINER_CREDENTIALS_FULL_URI",
        ):
            monkeypatch.setenv(f"AWS_{name}", decoy.config().endpoint)
        for name, value in {"CONDITIONAL_PUT": "disabled", "PROFILE": "absent", "DEFAULTS_MODE": "auto"}.items():
            monkeypatch.setenv(f"AWS_{name}", value)
        verify_storage(connect(moto), "root")
    assert decoy.requests == []
    with os.popen("echo $AWS_PROFILE") as child:
        assert child.read() == "absent\n"


def create_certificate(path):
    """Write a self-signed certificate for loopback and its key to a file, and return the certificate."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name.from_rfc4514_string("CN=store")
    start = datetime.now(UTC) - timedelta(days=1)
    pem = serialization.Encoding.PEM
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, start, start + timedelta(days=2))
    builder = builder.add_extension(x509.SubjectAlternativeName([x509.IPAddress(ip_address("127.0.0.1"))]), False)
    certificate = builder.sign(key, hashes.SHA256()).public_bytes(pem)
    path.write_bytes(
        certificate + key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    )
    return certificate.decode()


@slow
def test_a_private_certificate_is_trusted_only_if_configured(moto, tmp_path):
    certificate = create_certificate(tmp_path / "pem")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "pem")
    (proxy := FaultProxy(moto)).use_tls(context)
    config = replace(proxy.config(), endpoint=f"https://{proxy.host}:{proxy.port}")
    with proxy:
        with pytest.raises(StorageUnavailable, match=r"(?i)certificate.*--storage-ca"):
            open_storage(config.url, config, Timeouts(retry=0.05)).read("key")
        verify_storage(open_storage(config.url, replace(config, ca_certificate=certificate)), config.url)


@slow
@endurance
def test_wrong_keys_and_a_missing_bucket_are_reported_without_the_keys(seaweedfs):
    changes = {"s3_denied": {"secret_access_key": SECRET_KEY + "x"}, "s3_no_bucket": {"url": f"s3://{BUCKET}x"}}
    for code, change in changes.items():
        config = replace(seaweedfs.config(), **change)
        with pytest.raises(StorageRefused, match=pattern(code)) as caught:
            verify_storage(open_storage(config.url, config), config.url)
        text = "".join(traceback.format_exception(caught.value))
        assert (ACCESS_KEY in text, SECRET_KEY in text) == (False, False)


@slow
@endurance
def test_an_object_above_5_gb_takes_bounded_memory(seaweedfs, monkeypatch):
    monkeypatch.undo()
    storage = connect(seaweedfs)
    block = memoryview(LARGE)[: 4 << 20]
    count = 1290
    process = psutil.Process()
    samples = [process.memory_info().rss]
    chunks = (samples.append(process.memory_info().rss) or chunk for chunk in repeat(block, count))
    assert storage.put_stream("huge", chunks)
    storage.read_into("huge", (count - 1) * len(block), memoryview(last := bytearray(len(block))))
    assert (storage.size("huge"), last == block) == (count * len(block), True)
    assert max(samples) - samples[0] < 200 << 20
    storage.delete("huge")


@pytest.mark.parametrize(
    ("code", "change"),
    [
        ("s3_no_credentials", {"secret_access_key": ""}),
        ("s3_key_characters", {"secret_access_key": SECRET_KEY + "\n"}),
        ("s3_url", {"url": "s3://bucket/../x"}),
        ("s3_url", {"url": f"s3://me:{SECRET_KEY}@bucket"}),
        ("s3_endpoint", {"endpoint": f"https://me:{SECRET_KEY}@host"}),
        ("s3_endpoint", {"endpoint": "host:9000"}),
        ("s3_region", {"region": "a b"}),
        ("s3_certificate", {"ca_certificate": "text"}),
    ],
)
def test_an_invalid_configuration_is_refused(code, change):
    with pytest.raises(StorageRefused, match=pattern(code)) as caught:
        S3Config(**{"url": "s3://bucket", "access_key_id": ACCESS_KEY, "secret_access_key": SECRET_KEY} | change)
    assert SECRET_KEY not in str(caught.value)


def test_the_configuration_is_private_and_opens_only_its_own_url(tmp_path, monkeypatch):
    config = S3Config("s3://bucket/a", "http://127.0.0.1:9", "r", ACCESS_KEY, SECRET_KEY)
    path = tmp_path / "file"
    save_config(path, config)
    assert (load_config(path), path.stat().st_mode & 0o777, SECRET_KEY in repr(config)) == (config, 0o600, False)
    monkeypatch.setenv(CONFIG_VARIABLE, str(path))
    assert open_storage("s3://bucket/a").is_remote
    with pytest.raises(StorageRefused, match=pattern("s3_not_configured")):
        open_storage("s3://bucket/b")
