"""`muster tokenize` on a real service, with its input in S3."""

import os
import signal
import threading
from dataclasses import replace

import pytest

from tests.support.e2e.jobs import ONE, held, lived, wait_ranks, wait_step
from tests.support.eventually import eventually
from tests.support.messages import has_code
from tests.support.servers.s3_server import ACCESS_KEY, BUCKET, SECRET_KEY, FaultProxy, run_moto
from tests.support.service_fixture import invoke
from tests.unit.workers.tokens.tokenizing.conftest import TEXTS, format_lines
from tests.unit.workers.tokens.tokenizing.fixtures import write_chat_tokenizer
from tests.unit.workers.tokens.tokenizing.local import LocalJob, read_documents, read_tree
from workers.tokens.tokenizing.settings import parse_arguments

pytestmark = [pytest.mark.ray, pytest.mark.mindspore]
KEYS = {"AWS_ACCESS_KEY_ID": ACCESS_KEY, "AWS_SECRET_ACCESS_KEY": SECRET_KEY}


class GatedProxy(FaultProxy):
    """Holds the reads of the file `held.txt` until the gate opens."""

    def __init__(self, server):
        super().__init__(server)
        self.gate = threading.Event()

    def forward(self, request):
        if request.path.endswith("/held.txt"):
            self.gate.wait(300)
        return super().forward(request)


@pytest.fixture
def store(muster):
    for name, value in KEYS.items():
        muster.client.set_secret(name, value)
    with run_moto() as server, GatedProxy(server) as proxy:
        with server.connect() as client:
            client.put_object(Bucket=BUCKET, Key="text/a.jsonl", Body=format_lines(TEXTS).encode())
            client.put_object(Bucket=BUCKET, Key="text/held.txt", Body=b"held " * 1000)
        yield proxy
        proxy.gate.set()
    for name in KEYS:
        muster.client.delete_secret(name)


def list_working_generations(muster, job):
    return [row for row in lived(muster, job) if not row["is_closing"]]


def tokenize_undisturbed(job, store, folder):
    """Repeat a job on one rank in this process, and return the files of its output."""
    settings = replace(parse_arguments(job["spec"]["script"][2:]), output=str(folder / "plain"))
    LocalJob(folder, settings, environment=store.job_variables()).run()
    return read_tree(folder / "plain")


def test_output_survives_a_kill_and_a_rescale(muster, store, tmp_path, monkeypatch):
    library = write_chat_tokenizer(tmp_path / "qwen")
    monkeypatch.chdir(tmp_path)
    endpoint = store.config().endpoint
    words = ["tokenize", f"s3://{BUCKET}/text", "--tokenizer=qwen", "--output=out", f"--s3-endpoint={endpoint}"]
    words.append("--part-size=8KiB")
    submitted = invoke(muster.home, *words, "--max-ranks=2", "--detach")
    assert submitted.returncode == 0, submitted.stderr
    job = submitted.stdout.strip()
    wait_ranks(muster, job, 2)
    parts = eventually(lambda: muster.client.job(job)["steps_total"], 60)
    eventually(lambda: len(list(tmp_path.glob("out/part-*.json"))) == parts - 1, 60)
    finished = {path: path.stat().st_ino for path in tmp_path.glob("out/*.bin")}
    muster.client.scale(job, 2)  # otherwise the job restarts on one rank, if it has reported that one part is left
    os.kill(muster.client.rows(job, "ranks")[-1]["pid"], signal.SIGKILL)
    eventually(lambda: len(list_working_generations(muster, job)) == 3, 120)
    assert wait_step(muster, job, parts - 1)["metrics"]["documents"] == len(TEXTS)
    muster.client.scale(job, 1)
    wait_ranks(muster, job, 1)
    store.gate.set()
    ended = muster.client.wait(job, 120)
    assert (ended["phase"], ended["step"]) == ("SUCCEEDED", parts), ended["reason"]
    generations = [(len(row["hosts"]), row["outcome"]) for row in list_working_generations(muster, job)]
    assert generations[:3] == [(1, "RESCALE"), (2, "RANK_CRASH"), (2, "RESCALE")]
    assert {path: path.stat().st_ino for path in finished} == finished

    expected = [[*library.encode(text).ids, 0] for text in [*TEXTS, "held " * 1000]]
    assert read_documents(tmp_path / "out") == expected
    assert read_tree(tmp_path / "out") == tokenize_undisturbed(ended, store, tmp_path)

    again = invoke(muster.home, *words)
    tokens = sum(map(len, expected))
    assert ended["result"]["evaluation"] == {"tokens": tokens, "documents": len(expected)}
    assert again.returncode == 0, again.stdout
    assert f"documents {len(expected)}" in again.stdout
    assert f"muster pretrain CONFIG.json {tmp_path / 'out'} --tokens {tokens}" in again.stderr


@pytest.mark.endurance
def test_the_scheduler_shrinks_and_grows_it_without_changing_the_output(muster, store, tmp_path):
    """The node has room for two ranks of three cores. Slow reads make the job outlast `scaling.patience`."""
    client = muster.client
    parts = 400
    write_chat_tokenizer(tmp_path / "qwen")
    with store.upstream.connect() as bucket:
        for index in range(parts):  # each file is more than half of a part
            bucket.put_object(Bucket=BUCKET, Key=f"many/{index:03}.txt", Body=f"file {index:03} ".encode() * 100)
    store.fault = "slow"
    words = ["tokenize", f"s3://{BUCKET}/many", f"--tokenizer={tmp_path / 'qwen'}", f"--output={tmp_path / 'out'}"]
    words += [f"--s3-endpoint={store.config().endpoint}", "--part-size=1KiB", "--set=resources.cpu=3"]
    submitted = invoke(muster.home, *words, "--max-ranks=2", "--detach")
    assert submitted.returncode == 0, submitted.stderr
    job = submitted.stdout.strip()
    wait_ranks(muster, job, 2)
    wait_step(muster, job, 2)

    other = muster.submit(params=held(tmp_path), ranks=ONE, resources={"cpu": 3})
    wait_ranks(muster, other, 1)
    wait_ranks(muster, job, 1)
    (tmp_path / "held").unlink()
    assert client.wait(other, 120)["phase"] == "SUCCEEDED"
    wait_ranks(muster, job, 2)
    store.fault = None
    ended = client.wait(job, 300)
    assert (ended["phase"], ended["step"]) == ("SUCCEEDED", parts), ended["reason"]
    generations = list_working_generations(muster, job)
    outcomes = [(len(row["hosts"]), row["outcome"]) for row in generations]
    assert outcomes == [(1, "RESCALE"), (2, "RESCALE"), (1, "RESCALE"), (2, "FINISHED")]
    assert has_code(generations[1]["cause"], "asked_back")
    assert has_code(generations[2]["cause"], "more")

    assert read_tree(tmp_path / "out") == tokenize_undisturbed(ended, store, tmp_path)
