"""Upgrade to this tree while two scripts, an elastic one and a tokenization run, and move each to it.

Prints the outcome as JSON. Usage: `live_scripts OLD FOLDER DATABASE`. See live_upgrade.py for a program.
"""

import json
import os
import signal
import sys
from contextlib import ExitStack, redirect_stdout
from pathlib import Path

from api.client import Client
from service.settings import ROOT
from tests.e2e.recipes.test_tokenize import KEYS, GatedProxy, tokenize_undisturbed
from tests.migrations.live_upgrade import install_in_place, list_events, list_pids, running, served
from tests.migrations.releases import run_cli
from tests.support.e2e.jobs import wait_ranks, wait_step
from tests.support.eventually import eventually
from tests.support.servers.s3_server import BUCKET, run_moto
from tests.support.service_fixture import Json, Muster
from tests.unit.workers.tokens.tokenizing.conftest import TEXTS, format_lines
from tests.unit.workers.tokens.tokenizing.fixtures import write_chat_tokenizer
from tests.unit.workers.tokens.tokenizing.local import read_tree

ENDLESS = ROOT / "tests" / "programs" / "scripts" / "endless"
ELASTIC = ROOT / "tests" / "migrations" / "elastic"
ELASTIC_EPOCHS = 150
ELASTIC_SPEC = {"name": "elastic", "script": ["train.py"], "elastic": True, "shards": 2}


def submit_script(client: Client, folder: Path, name: str, **changes: Json) -> str:
    spec = {"name": name, "script": ["train.py", str(folder / name)], "ranks": {"initial": 1, "min": 1, "max": 2}}
    return client.submit(spec | changes, ENDLESS)["id"]


def submit_elastic_script(client: Client, folder: Path) -> str:
    """Submit a longer form of the stored elastic script, whose steps are slow while the file `held` exists."""
    (gate := folder / "held").touch()
    text = (ELASTIC / "train.py").read_text().replace("model.train(6,", f"model.train({ELASTIC_EPOCHS},")
    (code := folder / "elastic").mkdir()
    (code / "train.py").write_text(text.replace("sleep(0.1)", f"sleep(0.7 * Path({str(gate)!r}).exists())"))
    (code / "job.yaml").write_text(json.dumps(ELASTIC_SPEC))
    job = client.submit(ELASTIC_SPEC | {"ranks": {"initial": 1, "min": 1, "max": 2}}, code)["id"]
    client.scale(job, 1)
    return job


def submit_tokenization(muster: Muster, old: Path, folder: Path, store: GatedProxy) -> str:
    """Submit with the old release's CLI, and wait until some parts are finished. The last is held."""
    client = muster.client
    with store.upstream.connect() as bucket:
        bucket.put_object(Bucket=BUCKET, Key="text/a.jsonl", Body=format_lines(TEXTS).encode())
        bucket.put_object(Bucket=BUCKET, Key="text/held.txt", Body=b"held " * 1000)  # the smallest part, so the last
    for name, value in KEYS.items():
        client.set_secret(name, value)
    write_chat_tokenizer(folder / "qwen")
    words = [f"s3://{BUCKET}/text", f"--tokenizer={folder / 'qwen'}", f"--output={folder / 'out'}", "--max-ranks=2"]
    words += [f"--s3-endpoint={store.config().endpoint}", "--part-size=8KiB", "--name=tokenize", "--detach"]
    run_cli(old, muster.home, "tokenize", *words)
    [job] = [row["id"] for row in client.jobs() if row["name"] == "tokenize"]
    client.scale(job, 1)
    eventually(lambda: len(list(folder.glob("out/part-*.json"))) >= 2, 120)
    return job


def describe(client: Client, job: str) -> Json:
    found = {name: client.job(job)[name] for name in ("phase", "reason", "steps_redone")}
    found["outcomes"] = [row["outcome"] for row in client.rows(job, "generations")]
    found["upgrades"] = [row["text_parts"]["kind"] for row in list_events(client, job, "UPGRADED")]
    found["events"] = [f"{row['kind']}: {row['text']}" for row in client.rows(job, "events")]
    return found


def move_jobs(muster: Muster, jobs: dict[str, str]) -> None:
    """Give each job a reason to restart, and wait until it runs on the new release."""
    client = muster.client
    os.kill(list_pids(client, jobs["killed"])[0], signal.SIGKILL)
    for name in ("scaled", "elastic", "tokenize"):
        client.scale(jobs[name], 2)
    for name, job in jobs.items():
        eventually(lambda job=job: list_events(client, job, "UPGRADED"), 120)
        wait_ranks(muster, job, 1 if name == "killed" else 2)


def main() -> None:
    """Start the jobs under the old release, upgrade the controller and then the node, and move the jobs."""
    old = Path(sys.argv[1])
    folder = Path(sys.argv[2])
    home = folder / "home"
    words = ["--ray", "127.0.0.1:6379", "--database", sys.argv[3], "--port", "8080", "--local", str(folder)]
    run_cli(old, home, "configure", *words)
    with (
        run_moto() as server,
        GatedProxy(server) as store,
        running(old, home, "-m", "api.cli", "serve", "--cpus=7", "ray"),
        Client.of_home(home) as client,
        ExitStack() as services,
    ):
        muster = Muster(home, client)
        services.enter_context(served(old, home))
        eventually(client.is_ready, 60)
        jobs = {"scaled": submit_script(client, folder, "scaled")}
        jobs["killed"] = submit_script(client, folder, "killed", checkpoint={"every_seconds": 2})
        jobs["elastic"] = submit_elastic_script(client, folder)
        jobs["tokenize"] = submit_tokenization(muster, old, folder, store)
        wait_step(muster, jobs["scaled"], 4)
        wait_step(muster, jobs["elastic"], 8)
        eventually(lambda: client.rows(jobs["killed"], "checkpoints"), 120)
        services.close()
        services.enter_context(served(ROOT, home))
        eventually(client.is_ready, 60)
        install_in_place(old)
        parts = {path: path.stat().st_ino for path in folder.glob("out/*.bin")}
        move_jobs(muster, jobs)
        store.gate.set()
        tokenized = client.wait(jobs["tokenize"], 300)
        (folder / "held").unlink()
        elastic = client.wait(jobs["elastic"], 300)
        found = {name: describe(client, job) for name, job in jobs.items()}
        found["elastic"]["result"] = elastic["result"]
        client.export(jobs["elastic"], folder / "elastic.zip")
        for name in ("scaled", "killed"):
            client.cancel(jobs[name])
            client.wait(jobs[name], 120)
        found["kept_parts"] = [path.stat().st_ino == inode for path, inode in parts.items()]
        output = read_tree(folder / "out")
        with redirect_stdout(sys.stderr):
            expected = tokenize_undisturbed(tokenized, store, folder)
        found["differing_files"] = sorted({name for name, _ in output.items() ^ expected.items()})
    sys.stdout.write(json.dumps(found))


if __name__ == "__main__":
    main()
