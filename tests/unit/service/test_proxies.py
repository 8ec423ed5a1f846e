"""Requests to local addresses bypass any configured HTTP proxy."""

import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
import requests
from typer.testing import CliRunner

import api.cli.__main__  # noqa: F401 - its commands belong to the app
from api.cli.shell import app
from api.client import Client, NotReachable
from service.proxies import bypass_proxies, is_local_url
from service.settings import Settings

VARIABLES = ("http_proxy", "https_proxy", "all_proxy", "HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY")


@contextmanager
def answering(body: bytes) -> Iterator[tuple[str, list[str]]]:
    """Run a loopback server that responds with `body`. Yield its address and the requests it received."""
    received: list[str] = []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            received.append(self.requestline)
            self.send_response(200)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_: object) -> None:
            """Disable request logging."""

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01}, daemon=True).start()
        yield f"127.0.0.1:{server.server_port}", received
        server.shutdown()


@pytest.fixture
def proxied(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[str]]:
    """Route all traffic through a proxy, and yield the requests that it received."""
    with answering(b"{}") as (place, received):
        for name in VARIABLES:
            monkeypatch.setenv(name, f"http://{place}")
        for name in ("no_proxy", "NO_PROXY"):
            monkeypatch.delenv(name, raising=False)
        yield received


@pytest.mark.parametrize("all_proxy", ["", "socks5://127.0.0.1:9", "socks://127.0.0.1:9"])
def test_loopback_requests_bypass_proxies(
    proxied: list[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path, all_proxy: str
) -> None:
    for name in ("all_proxy", "ALL_PROXY") if all_proxy else ():
        monkeypatch.setenv(name, all_proxy)
    monkeypatch.setenv("MUSTER_HOME", str(tmp_path))
    with answering(b'{"jobs": [], "next": null}') as (place, received):
        Settings(home=tmp_path, api_port=int(place.partition(":")[2])).save()
        (tmp_path / "operator.token").write_text("secret")
        done = CliRunner().invoke(app, ["jobs", "--json"])
    assert (done.exit_code, done.output.strip()) == (0, "[]"), done.output
    assert len(received) == 1
    assert proxied == []


def test_remote_requests_use_the_proxy(proxied: list[str]) -> None:
    with Client("http://muster.invalid", "t") as client:
        assert client.job("j1") == {}
    assert proxied == ["GET http://muster.invalid/v1/jobs/j1 HTTP/1.1"]


def test_a_proxy_that_cannot_be_used_is_named(proxied: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("all_proxy", "socks5://127.0.0.1:9")
    with pytest.raises(NotReachable, match="SOCKS proxy is set"):
        Client("http://muster.invalid", "t")


def test_service_libraries_bypass_proxies_on_loopback(proxied: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    """MLflow's client uses `requests`."""
    for name, value in bypass_proxies(os.environ).items():
        monkeypatch.setenv(name, value)
    with answering(b"{}") as (place, received):
        assert requests.get(f"http://{place}/api", timeout=10).json() == {}
    assert received == ["GET /api HTTP/1.1"]
    assert proxied == []


def test_existing_no_proxy_entries_are_kept() -> None:
    assert bypass_proxies({"NO_PROXY": "*"})["no_proxy"] == "*"
    assert bypass_proxies({"no_proxy": "db.lan, localhost"})["NO_PROXY"] == "db.lan,localhost,127.0.0.1,::1"


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("http://127.0.0.1:8080", True),
        ("http://127.1.2.3", True),
        ("http://[::1]:8080", True),
        ("https://localhost", True),
        ("http://muster.localhost:1", True),
        ("http://localhost.example", False),
        ("http://192.0.2.7:8080", False),
        ("https://muster.example", False),
    ],
)
def test_local_host_names_are_recognized(url: str, expected: bool) -> None:
    assert is_local_url(url) is expected
