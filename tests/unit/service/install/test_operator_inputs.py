"""Common mistakes in the storage options, the credential files and the provider config."""

import ctypes
import json
import os
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from api.client import Client, NotReachable
from service.autoscaling.config import load_provider_config
from service.errors import Unsupported
from service.install.secret_files import FILES, check_secrets, link_secrets, read_optional
from service.install.storage_setup import StorageOptions, build_config
from service.settings import read_token
from service.store.access.secret_key import load_key
from tests.support.messages import pattern
from workers.common.errors import StorageError, StorageRefused
from workers.common.storage.config import CONFIG_VARIABLE, PROXY_VARIABLES, S3Config, Timeouts, load_config, save_config
from workers.common.storage.multipart import abort_uploads
from workers.common.storage.s3 import S3Storage
from workers.host.storage_access import export_access

KEYS = {"access_key_id": "id", "secret_access_key": "secret"}
BRIEF = Timeouts(response=2, retry=0.01)
EMPTY_LIST = b"<ListBucketResult></ListBucketResult>"
PROVIDER = """\
provider: {type: external}  # 训练集群
available_node_types:
  small: &small
    resources: {CPU: 2}
    max_workers: 2
    node_config: {Version: 2012-10-17}
  large: {<<: *small, resources: {CPU: 8}}
"""


@contextmanager
def serve(status=200, body=EMPTY_LIST, host="127.0.0.1"):
    """Yield the URL of a server with a fixed response, and the paths that it was asked for."""
    paths = []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            paths.append(self.path)
            self.send_response(status)
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_):
            pass

    with HTTPServer((host, 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.005,), daemon=True).start()
        try:
            yield f"http://{host}:{server.server_port}", paths
        finally:
            server.shutdown()


@pytest.fixture(autouse=True)
def no_proxies(monkeypatch):
    for name in PROXY_VARIABLES:
        monkeypatch.delenv(name, raising=False)


def list_objects(endpoint, **changes):
    return S3Storage(S3Config("s3://bucket", endpoint, **KEYS | changes), BRIEF).list("")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("status", "body", "changes", "cause"),
    [
        (301, b"", {}, pattern("s3_wrong_region")),
        (400, b"<Error><Code>AuthorizationHeaderMalformed</Code></Error>", {}, pattern("s3_wrong_region")),
        (200, b"<html><head><meta charset=utf-8></head></html>", {}, "web console"),
        (404, b"", {}, r"endpoint http://127\.0\.0\.1"),
        (403, b"", {"secret_access_key": '"secret"'}, "quotes"),
        (403, b"", {"session_token": "old"}, "AWS_SESSION_TOKEN"),
    ],
)
def test_a_failed_request_names_its_likely_cause(status, body, changes, cause):
    with serve(status, body) as (url, _), pytest.raises(StorageError, match=cause):
        list_objects(url, **changes)


@pytest.mark.slow
def test_https_to_a_plain_http_server_is_reported_as_a_tls_error():
    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor(1) as pool:

        def refuse():
            with server.accept()[0] as connection:
                connection.recv(1 << 16)
                connection.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")

        server.settimeout(10)
        pool.submit(refuse)
        url = f"https://127.0.0.1:{server.getsockname()[1]}"
        with Client(url, "token") as client, pytest.raises(NotReachable, match="TLS handshake"):
            client.nodes()


@pytest.mark.slow
def test_a_store_on_loopback_bypasses_the_proxy(monkeypatch):
    with serve() as (url, direct), serve(502) as (proxy, proxied):
        monkeypatch.setenv("http_proxy", proxy)
        list_objects(url)
        abort_uploads(S3Config("s3://bucket", url, **KEYS), BRIEF, "")
    assert (len(direct), proxied) == (2, [])
    getenv = ctypes.CFUNCTYPE(ctypes.c_char_p, ctypes.c_char_p)(("getenv", ctypes.CDLL(None)))
    assert getenv(b"http_proxy") == proxy.encode()


@pytest.mark.slow
@pytest.mark.parametrize("has_node_proxy", [True, False])
def test_a_rank_uses_the_proxy_of_its_node_and_not_that_of_its_job(tmp_path, monkeypatch, has_node_proxy):
    with serve(host="127.0.0.2") as (url, direct), serve() as (node_proxy, proxied), serve(502) as (job_proxy, _):
        save_config(tmp_path / "storage.json", S3Config("s3://bucket", url, **KEYS))
        monkeypatch.setitem(os.environ, CONFIG_VARIABLE, str(tmp_path / "storage.json"))
        monkeypatch.setenv("http_proxy", node_proxy if has_node_proxy else "")
        variables = export_access("s3://bucket")
        monkeypatch.setenv("http_proxy", job_proxy)
        with pytest.raises(StorageError, match="http_proxy set"):
            list_objects(url)
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        list_objects(url)
    assert (len(proxied), len(direct)) == ((1, 0) if has_node_proxy else (0, 1))


def test_an_aws_endpoint_variable_does_not_select_amazon_s3():
    endpoint = "http://127.0.0.1:9"
    environment = {"AWS_ENDPOINT_URL": endpoint, "AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": "secret"}
    with pytest.raises(Unsupported, match="--storage-endpoint"):
        build_config(StorageOptions("s3://bucket"), environment)
    stored = build_config(StorageOptions("s3://bucket", endpoint), environment)
    assert build_config(StorageOptions("s3://bucket"), environment, stored).endpoint == endpoint


@pytest.mark.parametrize(
    ("change", "cause"),
    [
        ({"virtual_hosted": "false"}, "virtual_hosted must be true or false"),
        ({"session_token": None}, "session_token must be a string"),
        ({"bucket": "b"}, "'bucket' is an unknown field"),
        ({"region": "a b"}, "'a b'"),
        ({"put_condition": "none"}, "put_condition is 'none'"),
    ],
)
def test_an_edited_storage_file_is_refused_with_its_path_and_the_field(tmp_path, change, cause):
    (path := tmp_path / "storage.json").write_text(json.dumps({"url": "s3://bucket"} | KEYS | change))
    with pytest.raises(StorageRefused, match=f"{path}.*{cause}"):
        load_config(path)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_credentials_saved_on_windows_are_read_or_refused_with_the_cause(tmp_path, encoding):
    home = tmp_path / "home"
    values = {name: str(index) * 64 for index, name in enumerate(FILES)}
    for name, value in values.items():
        (tmp_path / name).write_text(f"{value}\r\n", encoding)
    link_secrets(home, tmp_path)
    with pytest.raises(Unsupported, match=r"ray\.token.*byte-order mark"):
        check_secrets(home, ["api"])
    (tmp_path / "ray.token").write_text(f"{values['ray.token']}\r\n")
    check_secrets(home, ["api"])
    assert {name: read_optional(home / name) for name in FILES} == values
    assert (read_token(home, "user"), load_key(home).material.hex()) == (values["user.token"], values["secrets.key"])


def load_provider(folder, text, encoding="utf-8"):
    (folder / "provider.yaml").write_text(text, encoding)
    return load_provider_config(folder / "provider.yaml")


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_provider_config_may_have_a_byte_order_mark_anchors_and_dates(tmp_path, encoding):
    config = load_provider(tmp_path, PROVIDER, encoding).build_ray_config("test")
    large = config["available_node_types"]["large"]
    assert (large["resources"], large["max_workers"]) == ({"CPU": 8}, 2)
    assert large["node_config"] == {"Version": "2012-10-17"}


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        (PROVIDER.replace("large", "small"), "line 7.*'small' appears twice"),
        (PROVIDER.replace("max_workers", "maxWorkers"), r"small\.maxWorkers .* did you mean max_workers"),
        (PROVIDER + "idle_timeout: 5", "did you mean idle_timeout_minutes"),
        (PROVIDER + "worker_start_ray_commands: muster join", "worker_start_ray_commands must be a list"),
        (PROVIDER + "cluster_name:", "cluster_name must be a string"),
        (PROVIDER.replace("2012-10-17", "{{join_token}}"), "line 6.*in quotes"),
        (PROVIDER.replace("  ", "\t"), "indent with spaces"),
        ("", "is empty"),
    ],
    ids=range(8),
)
def test_a_mistake_in_the_provider_config_is_named(tmp_path, text, cause):
    with pytest.raises(ValueError, match=cause):
        load_provider(tmp_path, text)
