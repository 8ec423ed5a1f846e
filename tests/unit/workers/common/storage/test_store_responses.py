"""Responses of an object store that look successful, but are incomplete or wrong."""

import os
import re
import secrets
import sys
from contextlib import ExitStack
from dataclasses import asdict, replace
from urllib.parse import parse_qsl, urlencode

import pytest

from tests.support.messages import pattern
from tests.support.servers.s3_server import BUCKET, Response, build_error, run_moto
from tests.support.servers.s3_vendors import PatchedStore
from workers.common.errors import StorageError, StorageRefused, StorageUnavailable, WorkerError
from workers.common.storage import multipart, s3, s3_listing
from workers.common.storage.checkpoints import deferred
from workers.common.storage.config import NODE_PROXIES_VARIABLE, JobS3Config, Timeouts
from workers.common.storage.probes import verify_storage
from workers.tokens.buckets import Bucket
from workers.tokens.stores import Entry, FileChanged

pytestmark = pytest.mark.slow
BRIEF = Timeouts(retry=0.01)
CONTENT = b"0123456789"
ERROR = b"<Error><Code>ServiceUnavailable</Code><Message>Try again</Message></Error>"
FAILURES = [ERROR, b"  ", b"<Result/>", b"<Result><ETag/></Result>"]
FAILURE_IDS = ["error", "blank", "no result", "no etag"]
PAGE_KEYS = 3
KEYS = [f"data/{name}" for name in ("a", "b/1", "b/2", "c", "d e+f", "g/1", "中文")]


@pytest.fixture(scope="module")
def server():
    with run_moto() as made:
        yield made


@pytest.fixture
def connect(server, monkeypatch):
    """Return a function that opens a storage whose responses pass through `rewrite`, and stores some objects."""
    monkeypatch.setattr(multipart, "MAX_ATTEMPTS", 1)
    monkeypatch.setattr(s3_listing, "PAGE_KEYS", PAGE_KEYS)
    with ExitStack() as stack:

        def open_patched(rewrite, keys=("a/file",)):
            proxy = stack.enter_context(PatchedStore(server, rewrite))
            storage = s3.S3Storage(proxy.config(secrets.token_hex(4)), BRIEF)
            for key in keys:
                storage.put(key, CONTENT)
            return storage

        yield open_patched


def open_bucket(storage, **changes):
    return Bucket(JobS3Config(**asdict(storage.config) | changes), BRIEF)


def is_copy(request):
    return "x-amz-copy-source" in request.headers


def is_completion(request):
    return request.method == "POST" and "uploadId" in request.path


def fail_after_200(selects, bodies):
    """Answer the selected requests with status 200 and one of the bodies each, without executing them."""
    return lambda request, forward: Response(200, bodies.pop()) if selects(request) and bodies else forward(request)


@pytest.mark.parametrize("body", FAILURES, ids=FAILURE_IDS)
@pytest.mark.parametrize(("selects", "limit"), [(is_copy, 100), (is_copy, 1), (is_completion, 1)])
def test_a_copy_that_fails_after_200_keeps_its_record(server, connect, monkeypatch, body, selects, limit):  # noqa: PLR0913, PLR0917
    monkeypatch.setattr(s3, "MAX_SERVER_COPY_BYTES", limit)
    bodies = [body] * 20
    storage = connect(fail_after_200(selects, bodies))
    deferred.defer_copies(storage, "a", "b", {"b/file": "a/file"}, len(CONTENT))
    with pytest.raises(StorageUnavailable):
        deferred.complete_copies(storage, source="a")
    assert server.list_uploads(storage.config.prefix) == []
    bodies.clear()
    deferred.complete_copies(storage, source="a")
    assert (storage.read("b/file"), deferred.list_deferred(storage)) == (CONTENT, [])


def shorten_copies(request, forward):
    if not is_copy(request):
        return forward(request)
    forward(replace(request, headers={"Authorization": request.headers["Authorization"]}, body=b"short"))
    return Response(200, ERROR)


def test_a_failed_or_short_copy_is_made_again(connect):
    for rewrite in (fail_after_200(is_copy, [ERROR]), shorten_copies):
        storage = connect(rewrite)
        storage.copy("a/file", "b/file")
        assert storage.read("b/file") == CONTENT


def test_a_deferred_copy_replaces_an_incomplete_target(connect):
    storage = connect(shorten_copies)
    storage.put("b/file", b"short")
    deferred.defer_copies(storage, "a", "b", {"b/file": "a/file"}, len(CONTENT))
    deferred.complete_copies(storage, source="a")
    assert storage.read("b/file") == CONTENT


def test_a_source_file_that_is_still_listed_is_not_lost(connect, monkeypatch):
    monkeypatch.setattr(deferred, "MISSING_FILE_SECONDS", 0)

    def hide_file(request, forward):
        is_hidden = request.method == "HEAD" and request.path.endswith("/a/file")
        return build_error(404, "NoSuchKey") if is_hidden else forward(request)

    storage = connect(hide_file)
    deferred.defer_copies(storage, "a", "b", {"b/file": "a/file"}, len(CONTENT))
    with pytest.raises(StorageUnavailable, match=pattern("copy_source_missing")):
        deferred.complete_copies(storage, source="a")


@pytest.mark.parametrize("body", FAILURES, ids=FAILURE_IDS)
def test_an_upload_or_a_deletion_that_fails_after_200_is_an_outage(connect, body):
    storage = connect(fail_after_200(lambda request: is_completion(request) or "?delete" in request.path, [body] * 20))
    for call, *arguments in ((storage.replace, "a/file", [b"new"]), (storage.delete, "a/file")):
        with pytest.raises(StorageUnavailable):
            call(*arguments)


def test_a_bulk_delete_that_omits_a_key_is_an_outage(connect):
    def skip_key(request, forward):
        return forward(replace(request, body=request.body.replace(b"/data/c", b"/data/x")))

    with pytest.raises(StorageUnavailable, match=pattern("s3_delete_unconfirmed", url=".*/data/c")):
        connect(skip_key, KEYS).delete_tree("data")


def end_listings(*ignored, requests=None):
    """Return small pages without a continuation token, and ignore some parameters."""

    def rewrite(request, forward):
        path, _, query = request.path.partition("?")
        if "prefix=" not in query:
            return forward(request)
        if requests is not None:
            requests.append(request)
        kept = {name: value for name, value in parse_qsl(query) if name not in ignored}
        response = forward(replace(request, path=f"{path}?{urlencode(kept | {'max-keys': PAGE_KEYS})}"))
        content = re.sub(b"<NextContinuationToken>.*</NextContinuationToken>", b"", response.content)
        return replace(response, content=content)

    return rewrite


@pytest.mark.parametrize("count", [3, 6, 7])
@pytest.mark.parametrize("ignored", [(), ("list-type", "start-after")], ids=["no token", "markers only"])
def test_a_listing_that_ends_early_is_continued(connect, ignored, count):
    keys = KEYS[:count]
    storage = connect(end_listings(*ignored), [*keys, "data2/other"])
    assert storage.list("data") == keys
    bucket = open_bucket(storage)
    entries = {entry.key: entry for entry in bucket.scan("data", lambda name: name != "b")}
    assert entries == {key: bucket.stat(key) for key in keys if "/b/" not in key}
    assert sorted(entry.key for entry in bucket.scan("", lambda name: name == "data")) == keys
    storage.delete_tree("data")
    assert storage.list("") == ["data2/other"]


@pytest.mark.parametrize(("count", "expected"), [(0, 1), (PAGE_KEYS - 1, 1), (PAGE_KEYS, 2)])
def test_only_a_full_last_page_takes_another_request(connect, count, expected):
    requests = []
    connect(end_listings(requests=requests), KEYS[:count]).list("data")
    assert len(requests) == expected


def test_a_listing_that_cannot_be_continued_is_refused(connect, monkeypatch):
    storage = connect(end_listings("list-type", "start-after", "marker"), KEYS)
    with pytest.raises(StorageRefused, match=pattern("s3_listing_incomplete")):
        storage.list("data")
    monkeypatch.setitem(sys.modules, "botocore.exceptions", None)
    with pytest.raises(StorageRefused, match=pattern("s3_listing_needs_botocore")):
        storage.list("data")


def test_a_public_bucket_is_listed_without_a_signature(connect):
    requests = []
    storage = connect(end_listings("list-type", "start-after", requests=requests), KEYS)
    assert len(open_bucket(storage, is_public=True).scan("data", bool)) == len(KEYS)
    assert {request.headers["Authorization"] for request in requests} == {None}


@pytest.mark.parametrize(("bypassed", "expected"), [("other", {"http": "http://node.invalid"}), ("invalid", {})])
def test_botocore_uses_the_proxy_of_the_node_instead_of_the_job(server, bypassed, expected):
    os.environ["http_proxy"] = "http://job.invalid"
    os.environ[NODE_PROXIES_VARIABLE] = f'{{"HTTP_PROXY": "http://node.invalid", "no_proxy": "{bypassed}"}}'
    with multipart.connect(replace(server.config(), endpoint="http://store.invalid"), BRIEF) as client:
        assert client.meta.config.proxies == expected


def test_a_store_with_empty_listings_is_refused(connect):
    storage = connect(fail_after_200(lambda request: "list-type" in request.path, [ERROR] * 20))
    with pytest.raises(StorageRefused, match=pattern("s3_no_listing")):
        verify_storage(storage, BUCKET)


def ignore_ranges_beyond_end(request, forward):
    """Aliyun OSS returns the whole object with status 200."""
    if int(request.headers.get("Range", "-0").rpartition("-")[2]) >= len(CONTENT):
        del request.headers["Range"]
    return forward(request)


@pytest.mark.parametrize("offset", [0, 5, 20])
def test_an_ignored_range_beyond_the_end_means_a_short_object(connect, offset):
    storage = connect(ignore_ranges_beyond_end)
    assert [storage.read_prefix("a/file", size) for size in (4, 10, 11)] == [CONTENT[:4], CONTENT, CONTENT]
    with pytest.raises(StorageError, match=pattern("s3_no_range")):
        storage.read_into("a/file", offset, memoryview(bytearray(11)))
    bucket = open_bucket(storage)
    with pytest.raises(FileChanged):
        bucket.read_range(Entry("a/file", 100, ""), offset, 11)


@pytest.mark.parametrize(
    ("change", "kind"),
    [
        (lambda response: replace(response, content=response.content[:-1]), StorageUnavailable),
        (lambda response: replace(response, content=CONTENT), StorageUnavailable),
        (lambda response: replace(response, status=200, content=CONTENT), StorageRefused),
        (lambda response: build_error(416, "InvalidRange"), StorageRefused),
    ],
    ids=["short", "long", "ignored", "rejected"],
)
def test_a_wrong_range_never_makes_an_object_look_damaged(connect, change, kind):
    def rewrite(request, forward):
        response = forward(request)
        return change(response) if response.status == 206 else response

    storage = connect(rewrite)
    with pytest.raises(kind):
        storage.read_prefix("a/file", 4)
    with pytest.raises(kind):
        list(storage.read_stream("a/file", 6, 4))
    bucket = open_bucket(storage)
    with pytest.raises(WorkerError, match=pattern("s3_failed" if kind is StorageRefused else "s3_wrong_length")):
        bucket.read_range(bucket.stat("a/file"), 2, 4)
