"""SDK and CLI errors for a wrong address or token."""

from pathlib import Path

import httpx
import pytest
from typer.testing import CliRunner

import api.cli.__main__  # noqa: F401 - its commands belong to the app
from api.cli.shell import app
from api.client import Client, NotReachable
from service.settings import load_settings
from tests.support.api.bench import Bench


@pytest.mark.parametrize(
    ("answer", "words"),
    [
        (httpx.Response(308, headers={"location": "https://muster/v1/jobs"}), "redirects to https://muster/v1/jobs"),
        (httpx.Response(200, text="<html>Sign in</html>"), "not a Muster API"),
    ],
)
def test_non_muster_address_is_reported(answer: httpx.Response, words: str) -> None:
    client = Client("http://muster", "t")
    client._http = httpx.Client(base_url="http://muster", transport=httpx.MockTransport(lambda _: answer))
    with client, pytest.raises(NotReachable, match=f"http://muster.*{words}"):
        client.jobs()


def test_wrong_token_is_not_reported_as_missing(bench: Bench) -> None:
    wrong, none = (bench.client(token).get("/v1/jobs").json()["detail"] for token in ("x" * 64, None))
    assert "invalid token" in wrong
    assert "send 'Authorization: Bearer TOKEN'" in none


def test_out_of_range_port_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The operating system would truncate the port to 16 bits, and browsers would reject it."""
    monkeypatch.setenv("MUSTER_HOME", str(tmp_path))
    words = ["configure", "--ray", "head:6379", "--database", "postgresql+psycopg://h/d", "--port", "80800"]
    refused = CliRunner().invoke(app, words)
    assert (refused.exit_code, "65535" in refused.output, list(tmp_path.iterdir())) == (2, True, [])


@pytest.mark.parametrize(
    ("ray", "database", "words"),
    [("head", "postgresql://h/d", "HOST:PORT"), ("head:6379", "h/d", "postgresql://")],
)
def test_incomplete_address_is_refused_before_startup(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ray: str, database: str, words: str
) -> None:
    monkeypatch.setenv("MUSTER_HOME", str(tmp_path))
    refused = CliRunner().invoke(app, ["configure", "--ray", ray, "--database", database])
    assert (refused.exit_code, words in refused.output, list(tmp_path.iterdir())) == (2, True, [])


@pytest.mark.parametrize("scheme", ["postgres", "postgresql", "postgresql+psycopg"])
def test_provider_database_urls_are_accepted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, scheme: str) -> None:
    monkeypatch.setenv("MUSTER_HOME", str(tmp_path))
    place = f"u:p@/d?host={tmp_path}"
    done = CliRunner().invoke(app, ["configure", "--ray", "[::1]:6379", "--database", f"{scheme}://{place}"])
    assert (done.exit_code, load_settings(tmp_path).database) == (0, f"postgresql+psycopg://{place}")


def test_a_download_streams_and_replaces_the_target_only_when_complete(tmp_path):
    target = tmp_path / "weights"
    sizes = []
    target.write_bytes(b"old")

    def send():
        yield bytes(100_000)
        sizes.extend(path.stat().st_size for path in tmp_path.iterdir())
        raise httpx.ReadError("reset")

    answers = iter([httpx.Response(200, content=send()), httpx.Response(200, content=iter([b"n", b"ew"]))])
    with Client("http://muster", "t") as client:
        client._http = httpx.Client(base_url="http://muster", transport=httpx.MockTransport(lambda _: next(answers)))
        with pytest.raises(NotReachable):
            client.weights("j", target)
        assert sorted(sizes) == [3, 100_000]
        assert [path.read_bytes() for path in tmp_path.iterdir()] == [b"old"]
        client.export("j", target)
    assert target.read_bytes() == b"new"
