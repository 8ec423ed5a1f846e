"""Progress and job information printed when the service starts or stops."""

import io
import os
import signal
import socket
from pathlib import Path
from threading import Event
from typing import Any

import httpx
import pytest
from rich.console import Console
from typer.testing import CliRunner

import api.cli.__main__  # noqa: F401 - its commands belong to the app
from api.cli.full.starting import progress
from api.cli.render import describe_interrupted_jobs
from api.cli.shell import app
from api.client import Client
from benchmarks.service import running
from service.install import lifetime
from service.settings import Settings
from tests.support.api.bench import Bench, Json


def job(name: str, **changes: Any) -> Json:
    return {"name": name, "id": f"{name}1", "desired_paused": False, "spec": {}, "desired_run": "run"} | changes


@pytest.mark.parametrize(
    ("jobs", "expected"),
    [
        ([], []),
        ([job("cancelled", desired_run="cancel")], []),
        ([job("a")], ["1 job waits for the next `muster up`", "latest checkpoint", "a (a1)"]),
        ([job("a"), job("b", desired_paused=True)], ["1 job waits", "paused until `muster resume`: b (b1)"]),
        ([job(name) for name in "abcdefg"], ["7 jobs wait", "d (d1), e (e1) and 2 more"]),
        ([job("a"), job("b", spec={"script": ["train.py"]})], ["if any: a (a1)\n", "possibly from step 0"]),
        (None, ["the API did not respond"]),
    ],
)
def test_down_lists_the_interrupted_jobs(jobs: list[Json] | None, expected: list[str]) -> None:
    text = describe_interrupted_jobs(jobs)
    assert [part for part in expected if part not in text] == []
    assert bool(text) == bool(expected)


@pytest.fixture
def stopped(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Record the supervisors that are stopped, while one with process id 7 appears to be running."""
    ended: list[int] = []
    monkeypatch.setattr(lifetime, "pid_of", lambda home: 7)
    monkeypatch.setattr(lifetime, "stop", lambda pid: ended.append(pid) or True)
    return ended


def client_over(transport: httpx.BaseTransport) -> Client:
    client = Client("http://muster", "t")
    client._http = httpx.Client(base_url="http://muster", transport=transport)
    return client


def test_down_keeps_job_names_off_stdout(bench: Bench, stopped: list[int], monkeypatch: pytest.MonkeyPatch) -> None:
    bench.submit(name="spiral")
    client = Client("http://muster", "t")
    client._http = bench.user
    monkeypatch.setattr(Client, "of_home", lambda home: client)
    answer = CliRunner().invoke(app, ["down"])
    assert (answer.exit_code, answer.stdout, stopped) == (0, "down\n", [7])
    assert "spiral (j1)" in answer.stderr


@pytest.mark.parametrize("is_gone", [True, False])
def test_down_works_without_a_responsive_api(
    is_gone: bool, stopped: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    is_over = Event()

    def answer(request: httpx.Request) -> httpx.Response:
        if not is_gone:
            is_over.wait()
        raise httpx.ConnectError("nobody answers")

    monkeypatch.setattr("api.cli.full.admin.MAX_ANSWER_SECONDS", 0.1)
    monkeypatch.setattr(Client, "of_home", lambda home: client_over(httpx.MockTransport(answer)))
    result = CliRunner().invoke(app, ["down"])
    is_over.set()
    assert (result.exit_code, result.stdout, stopped) == (0, "down\n", [7])
    assert "the API did not respond" in result.stderr


@pytest.mark.parametrize("is_terminal", [True, False])
def test_up_shows_component_status_only_on_a_terminal(is_terminal: bool, tmp_path: Path) -> None:
    console = Console(file=io.StringIO(), force_terminal=is_terminal, width=120)
    with socket.create_server(("127.0.0.1", 0)) as ray, socket.socket() as api_:
        api_.bind(("127.0.0.1", 0))  # an unused port
        settings = Settings(
            home=tmp_path, ray_address=f"127.0.0.1:{ray.getsockname()[1]}", api_port=api_.getsockname()[1]
        )
        with progress(settings, console) as show:
            show()
    assert isinstance(console.file, io.StringIO)
    assert ("Ray is up, API is starting, controller is starting" in console.file.getvalue()) == is_terminal
    assert is_terminal or console.file.getvalue() == ""


@pytest.mark.parametrize("when", ["up", "measure"])
def test_an_interrupted_benchmark_stops_its_muster(when: str, monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[str] = []

    def run(home: Path, word: str, *_: str, tree: Path) -> None:
        asked.append(word)
        if word in (when, "down"):  # a second interrupt during the shutdown
            os.kill(os.getpid(), signal.SIGTERM)

    monkeypatch.setattr("benchmarks.service.run_cli", run)
    monkeypatch.setattr(Client, "of_home", lambda home: Client("http://muster", "t"))
    with pytest.raises(KeyboardInterrupt), running(cpus=1):
        os.kill(os.getpid(), signal.SIGTERM)
    assert asked == ["up", "down"]
