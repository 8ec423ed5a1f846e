"""User operations on a real service: logs, pause, checkpoint, clone, export and metrics."""

import io
import json
import os
import select
import signal
import subprocess
import sys
import time
import zipfile
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import httpx
import psutil
import pytest
import safetensors.numpy
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from benchmarks.memory import MemorySampler
from service.install.home import free_port
from service.settings import load_settings, read_token
from tests.support.e2e.jobs import AT_MOST_TWO, ONE, Json, closed, held, undisturbed, wait_ranks, wait_step
from tests.support.eventually import eventually
from tests.support.service_fixture import TINY, Muster, cli, host_of, invoke

pytestmark = [pytest.mark.ray, pytest.mark.mindspore]
MLFLOW_SERVER = """
import gc, os, sys, uvicorn
gc.disable()
from mlflow.server.fastapi_app import app
from mlflow.server.handlers import initialize_backend_stores
initialize_backend_stores(sys.argv[1], sys.argv[1], os.getcwd())
gc.freeze()
gc.enable()
uvicorn.run(app, host="127.0.0.1", port=int(sys.argv[2]))
"""
"""The application of `mlflow server`. That command imports MLflow in two processes, which takes seconds in each."""


@pytest.fixture
def http() -> Iterator[httpx.Client]:
    """One client for all polls of a test, because each new client loads the CA certificates."""
    with httpx.Client(headers={"Connection": "close"}) as client:
        yield client


def texts(muster: Muster, job: str, **query: object) -> list[str]:
    return [row["text"] for row in muster.client.rows(job, "logs", **query)]


def test_logs_of_the_dead_node(muster: Muster) -> None:
    """A rank's output remains after its host and the whole process tree are killed."""
    job = muster.submit(params={"fault": "talk"}, pace_ms=100, epochs=100, ranks=AT_MOST_TWO)
    wait_step(muster, job, 2)
    eventually(lambda: len(texts(muster, job, rank=1, search="sample")) >= 5, 30)
    with closed(muster):  # the test needs no replacement
        host_of(muster.client.rows(job, "ranks")[1]["pid"]).kill()
        wait_ranks(muster, job, 1)
        wait_step(muster, job, muster.client.job(job)["step"] + 2)
        before = texts(muster, job, rank=1, generation=1)
        assert any("sample" in text for text in before)
        muster.client.cancel(job)
        muster.client.wait(job, 60)
    assert texts(muster, job, rank=1, generation=1) == before
    shown = invoke(muster.home, "logs", job, "--rank", "1", "--search", "sample", "-n", "3")
    assert shown.returncode == 0
    assert len(shown.stdout.splitlines()) == 3


def test_job_checkpoints_pauses_resumes_to_the_same_weights_and_is_exported(muster: Muster, tmp_path: Path) -> None:
    job = muster.submit(params=held(tmp_path), ranks=AT_MOST_TWO, checkpoint={"every_seconds": 0, "every_steps": 0})
    asked = wait_step(muster, job, 2)["step"]
    check_memory(muster, job)
    muster.client.wish(job, "checkpoint")
    [saved] = eventually(lambda: muster.client.rows(job, "checkpoints"), 30)
    assert saved["step"] >= asked
    wait_step(muster, job, saved["step"] + 3)
    assert len(muster.client.rows(job, "checkpoints")) == 1, "one was asked for"
    muster.client.wish(job, "pause")
    waits = eventually(lambda: (found := muster.client.job(job))["phase"] == "WAITING" and found, 60)
    assert waits["reason"].startswith("paused at step")
    assert muster.rank_processes(job) == []
    time.sleep(1)
    assert muster.client.job(job)["phase"] == "WAITING"
    (tmp_path / "held").unlink()
    muster.client.scale(job, 1)
    muster.client.wish(job, "resume")
    ended = muster.client.wait(job, 120)
    assert ended["result"]["weights_sha256"] == undisturbed(TINY)["weights_sha256"]
    assert ended["steps_redone"] == 0
    check_archive(muster, ended)


def check_memory(muster: Muster, job: str) -> None:
    """Check that the benchmarks count each kind of process, and that Ray's launcher omits its optional libraries."""
    supervisor = psutil.Process(muster.processes("api")[0].ppid())
    rank = psutil.Process(muster.client.rows(job, "ranks")[0]["pid"])
    [launcher] = [child for child in supervisor.children() if "service.cluster.node" in child.cmdline()]
    expected = {supervisor.pid, launcher.pid, host_of(rank.pid).pid, rank.ppid(), rank.pid}
    assert expected <= MemorySampler(muster.home).list_members()
    assert [item.path for item in launcher.memory_maps() if "/grpc/" in item.path or "/aiohttp/" in item.path] == []


def check_archive(muster: Muster, finished: Json) -> None:
    """Check that a job's export contains its result, metrics and weights."""
    job = finished["id"]
    data = muster.client._send("GET", f"/v1/jobs/{job}/export", params={"ckpt": True}, timeout=120).content
    with zipfile.ZipFile(io.BytesIO(data)) as archive:
        assert json.loads(archive.read("job.json"))["result"] == finished["result"]
        assert archive.read("metrics.csv").count(b"loss") == finished["result"]["steps"]
        weights = safetensors.numpy.load(archive.read("weights.safetensors"))
        assert set(weights) == {"dense1.weight", "dense1.bias", "dense2.weight", "dense2.bias"}
        assert len(archive.read("weights.ckpt")) > sum(value.nbytes for value in weights.values())


@pytest.mark.cluster
def test_metrics_reach_tensorboard_and_mlflow_after_an_outage(
    muster: Muster, http: httpx.Client, tmp_path: Path
) -> None:
    job = muster.submit(ranks=ONE, pace_ms=20, track=["tensorboard", "mlflow"], params={"rate": 0.5})
    eventually(lambda: "TRACKING" in muster.kinds(job), 60)
    server = load_settings(muster.home).mlflow
    command = [sys.executable, "-c", MLFLOW_SERVER, f"sqlite:///{tmp_path / 'mlflow.db'}", server.rpartition(":")[2]]
    with (tmp_path / "log").open("w") as log:
        environment = os.environ | {"MLFLOW_DISABLE_TELEMETRY": "true"}
        process = subprocess.Popen(
            command, stdout=log, stderr=log, cwd=tmp_path, env=environment, start_new_session=True
        )
    try:
        ended = muster.client.wait(job, 120)
        run = eventually(lambda: run_of(http, server, job), 120)
        steps = list(range(1, ended["result"]["steps"] + 1))
        assert {item["key"]: item["value"] for item in run["data"]["params"]} == {"rate": "0.5"}
        query = {"run_id": run["info"]["run_id"], "metric_key": "loss", "max_results": 25000}
        history = http.get(f"{server}/api/2.0/mlflow/metrics/get-history", params=query).json()["metrics"]
        assert sorted(point["step"] for point in history) == steps
    finally:
        os.killpg(process.pid, signal.SIGTERM)
        process.wait(60)
    (folder,) = load_settings(muster.home).tensorboard.glob(f"*-{job}")
    events = EventAccumulator(str(folder), {"scalars": 0})
    events.Reload()
    assert [point.step for point in events.Scalars("loss")] == steps


def run_of(http: httpx.Client, server: str, job: str) -> Any:
    """The job's run, once it has ended."""
    query = {"experiment_ids": ["1"], "filter": f"tags.`muster.job` = '{job}' and status = 'FINISHED'"}
    try:
        found = http.post(f"{server}/api/2.0/mlflow/runs/search", json=query, timeout=20).json()
    except httpx.HTTPError:
        return None
    return next(iter(found.get("runs", [])), None)


def test_the_api_keeps_an_idle_connection_for_longer_than_the_sdk_reuses_it(muster: Muster) -> None:
    """Otherwise the API can close a connection just as the SDK sends a request on it."""
    with closing(HTTPConnection("127.0.0.1", load_settings(muster.home).api_port)) as connection:
        connection.request("GET", "/healthz")
        response = connection.getresponse()
        response.read()
        assert response.status == 200
        ended, _, _ = select.select([connection.sock], [], [], httpx.Limits().keepalive_expiry + 1)
        assert not ended


def test_doctor_checks_every_node(muster: Muster) -> None:
    """tests/nodes/test_no_shared_folder.py runs the doctor on a healthy installation."""
    token = muster.home / "reader.token"
    token.chmod(0o644)
    ill = cli(muster.home, "doctor")
    token.chmod(0o600)
    assert ill.returncode == 1
    assert "storage is readable" in ill.stdout
    assert "reader.token accessible to other users; run chmod 600" in ill.stdout


def test_prometheus_scrapes_the_metrics(muster: Muster, http: httpx.Client, tmp_path: Path) -> None:
    settings = load_settings(muster.home)
    port = free_port()
    config = tmp_path / "prometheus.yml"
    target = f"127.0.0.1:{settings.api_port}"
    config.write_text(
        json.dumps(
            {
                "scrape_configs": [
                    {
                        "job_name": "muster",
                        "scrape_interval": "1s",
                        "static_configs": [{"targets": [target]}],
                        "authorization": {"credentials": read_token(muster.home, "reader")},
                    }
                ]
            }
        )
    )
    command = [
        "prometheus",
        f"--config.file={config}",
        f"--web.listen-address=127.0.0.1:{port}",
        f"--storage.tsdb.path={tmp_path / 'data'}",
    ]
    with (tmp_path / "log").open("w") as log:
        process = subprocess.Popen(command, stdout=log, stderr=log)

    def value() -> str | None:
        try:
            answer = http.get(f"http://127.0.0.1:{port}/api/v1/query", params={"query": "sum(muster_jobs)"})
            found = answer.json()["data"]["result"]
            return str(found[0]["value"][1]) if found else None
        except (httpx.HTTPError, ValueError):  # it starts, and reports a readable message
            return None

    try:
        assert int(eventually(value, 60) or 0) == len(muster.client.jobs(limit=1000))
    finally:
        process.terminate()
        process.wait()
