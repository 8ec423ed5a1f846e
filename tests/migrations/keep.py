"""Generator of a release's migration fixtures: `python -m tests.migrations.keep v0.1.0`.

A real service runs jobs that succeed, lose a rank, fail and are cancelled. Its databases are stored as a
`muster backup` archive without machine-specific names, with the checkpoints and program of a running job.

The subfolder `paused` holds a second installation, with a paused job for each way of training, a paused branch and a
paused sweep. Its node has an emulated NPU. `isolated` holds a third one, which runs with `--isolation teams`.
`launch` holds the home directory of a `muster launch` that a signal has stopped.
Copy this package and tests/programs/combined into that release's tree (`git archive`), build its kernels, and run the
generator there as root. Then record the results of that release; see recorded.py.
"""

import io
import json
import math
import os
import shutil
import signal
import socket
import sqlite3
import subprocess
import sys
import tarfile
from collections.abc import Callable, Collection
from contextlib import closing, nullcontext
from pathlib import Path

from service.presence import SAVED_DATABASES
from service.settings import ROOT, Settings, load_settings
from service.store.archive import SETTINGS
from service.store.ownership import MARKER
from service.store.recovery.backup import back_up
from tests.isolation.installation import create_environment, public_folder
from tests.migrations.finetunes import describe_finetunes
from tests.migrations.kept import LAUNCH_RECORD
from tests.migrations.releases import build_environment, emulate_npu, run_service
from tests.support.datasets.tiny_chat_model import write_model
from tests.support.datasets.token_sources import write_source
from tests.support.eventually import eventually
from tests.support.service_fixture import DIGITS, Json, Muster
from workers.common.local_spec import read_spec

KEPT = Path(__file__).parent
FILES = ("muster.db", "metrics.db")
RECIPE = ROOT / "workers" / "recipes" / "finetune"
COMBINED = ROOT / "tests" / "programs" / "combined"
TIMEOUT_SECONDS = 300
PACE_MS = 150
"""Slows a job down enough to pause it before its last step."""
TWO_RANKS = {"initial": 2, "min": 2, "max": 2}
VARIANTS = {
    "graph": {"execution": "graph"},
    "blocks": {"execution": "blocks", "layout": {"stages": 2}, "ranks": TWO_RANKS},
    "eager": {"execution": "eager"},
    "one-bit": {"execution": "blocks", "compress": {"gradients": "1bit"}, "ranks": TWO_RANKS},
    "zero3": {"execution": "blocks", "layout": {"weights": 2}, "ranks": TWO_RANKS},
}
"""The spec fields of each paused job that trains `program`."""
ROLLBACK = {"on_anomaly": "rollback", "anomaly": {"rollback_steps": 8}, "params": {"nan_steps": [19, 47]}}
ROLLBACK_PAUSE_STEP = 41
"""After the first rollback. The second one then returns to step 32, whose checkpoint the release has written."""
AUDIT = {"audit": 0.2, "ranks": TWO_RANKS, "keep_best": {"metric": "eval_loss"}, "evaluate_every": 4, "steps": 40}
SWEEP = {"space": {"params.learning_rate": [0.0001, 0.02, 0.001]}, "method": "halving", "rungs": 2, "parallel": 1}
TEAM = "vision"
KERNEL_JOBS = {"kernels": {"lora": 0, "ranks": 2}, "kernels-lora": {"lora": 2, "ranks": 1}}
"""The options of the jobs that `muster finetune` creates. Its defaults select the CPU kernels."""
ELASTIC_PAUSE_STEP = 14
"""In the third epoch, so that the callbacks have saved two checkpoints."""
LAUNCHED = ["submit", "program", "--set=execution=eager", "--set=checkpoint.every_steps=10", "--set=pace_ms=300"]
"""The command of `muster launch`, which runs in KEPT. Later allocations must repeat it, with the same files."""
NEW_MODEL = {"model_type": "qwen3", "hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "head_dim": 4}
NEW_MODEL |= {"num_attention_heads": 2, "num_key_value_heads": 1, "tie_word_embeddings": True}
PRETRAINING = {"steps": 20, "length": 8, "global_batch_size": 4, "micro_batch_size": 2, "validation_samples": 2}
PRETRAINING |= {"weights": "letters=2,digits=1", "phases": ["12steps:letters=1,digits=2"], "warmup": 2}
"""After the pause, the weights change, both sources begin a new epoch, and the learning rate cools down."""


def kill_one(muster: Muster, job: str) -> None:
    """SIGKILL the job's last rank once it has trained a while."""
    eventually(lambda: muster.client.job(job)["step"] > 50, TIMEOUT_SECONDS)
    os.kill(muster.client.rows(job, "ranks")[-1]["pid"], signal.SIGKILL)


def live(muster: Muster) -> list[str]:
    """Run a job to each terminal phase and leave two running. Return the one that the tests will finish."""
    trained = muster.submit(DIGITS, name="trained", checkpoint={"every_steps": 20})
    kill_one(muster, trained)
    failed = muster.submit(name="failed", params={"fault": "nan"})
    cancelled = muster.submit(name="cancelled", epochs=100_000)
    eventually(lambda: muster.client.job(cancelled)["phase"] == "RUNNING", TIMEOUT_SECONDS)
    muster.client.cancel(cancelled)
    for job in (trained, failed, cancelled):
        muster.client.wait(job)
    running = muster.submit(name="running", epochs=100_000, pace_ms=PACE_MS)  # leaves the CPU to the next job
    goes_on = muster.submit(DIGITS, name="goes-on", pace_ms=20)
    for job, step in ((running, 20), (goes_on, 90)):
        eventually(lambda job=job, step=step: muster.client.job(job)["step"] > step, TIMEOUT_SECONDS)  # type: ignore[misc]
    return [goes_on]


def pause_jobs(muster: Muster) -> list[str]:
    """Pause a job of each kind in the middle of training, and return them."""
    jobs = [*pause_scripts(muster), *pause_kernel_jobs(muster), *pause_finetunes(muster), *pause_pretraining(muster)]
    jobs += [
        pause_job(muster, muster.submit(KEPT / "program", name=name, pace_ms=PACE_MS, **fields))
        for name, fields in VARIANTS.items()
    ]
    jobs.append(pause_job(muster, submit_lora(muster)))
    rollback = muster.submit(COMBINED, name="rollback", pace_ms=2 * PACE_MS, **ROLLBACK)
    jobs.append(pause_job(muster, rollback, ROLLBACK_PAUSE_STEP))
    assert muster.kinds(rollback).count("ANOMALY") == 1, "rollback was paused too late; use an idle machine"
    jobs.append(pause_job(muster, muster.submit(COMBINED, name="audit", pace_ms=PACE_MS, **AUDIT), 13))
    return [*jobs, *pause_sweep(muster)]


def pause_scripts(muster: Muster) -> list[str]:
    """Pause a script that calls `Model.train`, one with a custom loop and an elastic one, and return them."""

    def submit(name: str, **fields) -> str:
        return muster.client.run(KEPT / name / "train.py", name=name, **fields)["id"]

    return [
        pause_job(muster, submit("elastic", ranks=2, elastic=True), ELASTIC_PAUSE_STEP),
        pause_job(muster, submit("loop")),
        pause_job(muster, submit("script", ranks=2)),
    ]


def pause_kernel_jobs(muster: Muster) -> list[str]:
    """Pause fine-tunes with the defaults of `muster finetune`. The model is uploaded, so it is stored too."""
    model = write_model(muster.home / "qwen")
    chats = RECIPE / "chats.jsonl"
    jobs = []
    common = {"steps": 10, "global_batch_size": 4, "learning_rate": 0.003, "device": "cpu"}
    for name, options in KERNEL_JOBS.items():
        spec = muster.client.finetune(model, chats, dry_run=True, **common, **options)["spec"]
        assert spec["params"]["kernels"]
        del spec["bundle"]
        spec["params"] |= {"model": model.name, "data": chats.name}
        spec |= {"name": name, "data": {path.name: str(path) for path in (model, chats)}, "pace_ms": 4 * PACE_MS}
        jobs.append(pause_job(muster, muster.client.submit(spec, RECIPE)["id"], 2))
    return jobs


def pause_finetunes(muster: Muster) -> list[str]:
    """Pause a GRPO job, a DeepSeek job and an NPU job with experts, and return them."""
    return [
        pause_job(muster, muster.submit(RECIPE, name=name, pace_ms=8 * PACE_MS, **fields), 2)
        for name, fields in describe_finetunes(muster.home).items()
    ]


def write_sources(folder: Path) -> dict[str, str]:
    """Write two token datasets of about 30 samples each, with their tokenizer, and return their paths by name."""
    model = write_model(folder / "tokenizer")
    alphabets = {"letters": "abcdefghijklmnopqrstuvwxyz", "digits": "0123456789"}
    texts = {name: [(2 * text)[at % 9 :][: 5 + at % 7] for at in range(27)] for name, text in alphabets.items()}
    return {name: write_source(folder / name, model, documents) for name, documents in texts.items()}


def pause_pretraining(muster: Muster) -> list[str]:
    """Pause a pretraining job, and then a branch of it in its cooldown. The sources are uploaded, and so stored too."""
    client = muster.client
    sources = write_sources(muster.home)
    spec = client.pretrain(NEW_MODEL, sources, dry_run=True, ranks=1, device="cpu", **PRETRAINING)["spec"]
    del spec["bundle"]
    spec["params"]["sources"] = {name: name for name in sources}
    spec |= {"name": "pretrain", "data": sources, "pace_ms": 2 * PACE_MS}
    parent = pause_job(muster, client.submit(spec, RECIPE)["id"])
    step = client.job(parent)["step"]
    assert step < 12, "pretrain was paused too late; use an idle machine"
    branch = client.branch(parent, name="branch", cooldown=12, weights="letters=1,digits=3")["id"]
    return [parent, pause_job(muster, branch, step + 2)]


def pause_sweep(muster: Muster) -> list[str]:
    """Pause a sweep when two trials wait at the rung and the third trains, and return its jobs."""
    client = muster.client
    spec = read_spec(COMBINED) | {"name": "sweep", "steps": 60, "pace_ms": PACE_MS, "ranks": {"max": 1}}
    sweep = client.submit_sweep(SWEEP | {"job": spec}, COMBINED)["id"]

    def list_trials() -> list:
        return client.jobs(label=[f"sweep={sweep}"])

    eventually(lambda: all(job["step"] >= 3 for job in list_trials()), TIMEOUT_SECONDS)
    client.control_sweep(sweep, "pause")
    eventually(lambda: all(job["phase"] == "WAITING" for job in list_trials()), TIMEOUT_SECONDS)
    assert min(job["step"] for job in list_trials()) < 20, "the sweep was paused too late; use an idle machine"
    return [job["id"] for job in list_trials()]


def pause_team_jobs(muster: Muster) -> list[str]:
    """Pause a program and a script of a team, and return them."""
    muster.client.create_team(TEAM)
    program = pause_job(muster, muster.submit(COMBINED, name="program", team=TEAM, steps=40, pace_ms=PACE_MS))
    script = muster.client.run(KEPT / "script" / "train.py", name="script", team=TEAM)["id"]
    return [program, pause_job(muster, script)]


def submit_lora(muster: Muster) -> str:
    """Submit the fine-tuning recipe with default packing and validation. The model is uploaded, so it is stored too."""
    model = write_model(muster.home / "base")
    chats = muster.home / "twice.jsonl"
    chats.write_bytes(2 * (RECIPE / "chats.jsonl").read_bytes())  # pins how the validation split treats duplicates
    data = {path.name: str(path) for path in (model, chats)}
    params = {"model": "base", "data": chats.name, "lora": 2}
    return muster.submit(RECIPE, name="lora", data=data, params=params, epochs=None, steps=20, pace_ms=PACE_MS)


def pause_job(muster: Muster, job: str, step: int = 3) -> str:
    """Pause a job after a step, wait until it has saved a checkpoint and stopped, and return it."""
    eventually(lambda: (found := muster.client.job(job))["step"] >= step or found["phase"] == "FAILED", TIMEOUT_SECONDS)
    muster.client.wish(job, "pause")
    eventually(lambda: muster.client.job(job)["phase"] in ("WAITING", "SUCCEEDED", "FAILED"), TIMEOUT_SECONDS)
    found = muster.client.job(job)
    assert found["phase"] == "WAITING", found["reason"]
    last = found["steps_total"] or math.inf  # a custom loop does not report its length
    assert 0 < found["step"] < last, f"{found['name']} was paused too late; use an idle machine"
    return job


def keep(home: Path, folder: Path, jobs: Collection[str], names: dict[str, str], databases: str = "") -> None:
    """Copy the databases, without this machine's names, and the stored files of some jobs."""
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    for name in FILES:
        with closing(sqlite3.connect(home / databases / name)) as source:
            source.execute("VACUUM INTO ?", (str(folder / name),))
        forget_names(folder / name, names)
    pack_storage(home, folder, jobs, names)


def pack_storage(home: Path, folder: Path, jobs: Collection[str], names: dict[str, str]) -> None:
    """Archive the storage with the files of some jobs, and without this machine's paths in its owner's marker."""
    marker = replace_names((home / "storage" / MARKER).read_text(), names).encode()
    entry = tarfile.TarInfo(f"storage/{MARKER}")
    entry.size = len(marker)
    with tarfile.open(folder / "storage.tar.xz", "w:xz") as archive:  # unlike gzip, it finds repeated tensors
        archive.add(home / "storage", "storage", filter=lambda item: _nameless(item, jobs))
        archive.addfile(entry, io.BytesIO(marker))


def forget_names(path: Path, names: dict[str, str]) -> None:
    """Remove this machine's host names and paths from a database."""
    with closing(sqlite3.connect(path, isolation_level=None)) as kept:
        columns = kept.execute(
            "SELECT m.name, c.name FROM sqlite_master m, pragma_table_info(m.name) c "
            "WHERE m.type = 'table' AND c.type IN ('TEXT', 'JSON')"
        )
        for table, column in columns.fetchall():
            for old, new in names.items():
                kept.execute(f"UPDATE {table} SET {column} = replace({column}, ?, ?)", (old, new))  # noqa: S608
        if path.name == "muster.db":
            kept.execute("UPDATE nodes SET name = 'node-a'")
            kept.execute("UPDATE lease SET holder = 'controller-a'")
        kept.execute("VACUUM")  # otherwise the old names stay readable in free pages


def _nameless(item: tarfile.TarInfo, jobs: Collection[str]) -> tarfile.TarInfo | None:
    parts = Path(item.name).parts
    is_of_other_job = parts[1:2] == ("jobs",) and parts[2:] and parts[2] not in jobs
    if is_of_other_job or parts[1:] == (MARKER,):
        return None
    item.uname = ""
    item.gname = ""
    return item


def archive(folder: Path, settings: Json) -> None:
    """Put an archive of the release's own `muster backup` in place of the databases."""
    (folder / SETTINGS).write_text(json.dumps(settings))
    back_up(Settings(home=folder), folder / "backup.tar.gz")
    for name in (*FILES, SETTINGS):
        (folder / name).unlink()


def replace_names(text: str, names: dict[str, str]) -> str:
    for old, new in names.items():
        text = text.replace(old, new)
    return text


def name_places(place: Path, code: Path) -> dict[str, str]:
    """Return the replacements for the paths and the host name of a temporary installation."""
    paths = {str(code): "/opt/muster", str(place / "home"): "/srv/muster", str(place): "/srv"}
    return paths | {f'"{socket.gethostname()}"': '"node-a"'}


def store_installation(
    folder: Path, run_jobs: Callable[[Muster], list[str]], *options: str, has_npu: bool = False
) -> None:
    """Run jobs on a new service, and store its databases with the files of the jobs that `run_jobs` returns."""
    with public_folder() as place, emulate_npu(place) if has_npu else nullcontext():
        python, code = create_environment(place)
        home = place / "home"
        with run_service(code, home, 8, "--local", str(place), *options, python=python) as muster:
            keep(home, folder, run_jobs(muster), name_places(place, code))
        isolation = json.loads((home / SETTINGS).read_text()).get("isolation")
        archive(folder, {"home": "/srv/muster"} | ({"isolation": isolation} if isolation else {}))


def start_launch(python: Path, code: Path, home: Path) -> subprocess.Popen:
    command = [python, "-P", "-m", "api.cli", "launch", "--home", home, "--cpus", "1", "--", *LAUNCHED]
    return subprocess.Popen(command, cwd=KEPT, env=build_environment(code, home))


def stop_launch(python: Path, code: Path, home: Path) -> None:
    """Run `muster launch`, and send it SIGTERM after its job's first checkpoint, as a batch system would."""
    with start_launch(python, code, home) as process:
        try:
            eventually(lambda: any(home.glob("storage/jobs/*/saves/*/*.done.json")), TIMEOUT_SECONDS)
        finally:
            process.terminate()
    assert process.returncode == os.EX_TEMPFAIL, "the launch was stopped too late; use an idle machine"


def store_launch_home(folder: Path) -> None:
    """Store the saved databases, the storage and the record of a stopped `muster launch`."""
    with public_folder() as place:
        python, code = create_environment(place)
        home = place / "home"
        stop_launch(python, code, home)
        names = {str(load_settings(home).local): "/srv/local"} | name_places(place, code)
        [record] = json.loads((home / LAUNCH_RECORD).read_text())
        keep(home, folder, [record["job"]], names, SAVED_DATABASES)
        archive(folder, json.loads(replace_names((home / SETTINGS).read_text(), names)))
        shutil.copyfile(home / LAUNCH_RECORD, folder / LAUNCH_RECORD)


def main() -> None:
    """Run the command line."""
    store_installation(KEPT / sys.argv[1], live)
    store_installation(KEPT / sys.argv[1] / "paused", pause_jobs, has_npu=True)
    store_installation(KEPT / sys.argv[1] / "isolated", pause_team_jobs, "--isolation", "teams")
    store_launch_home(KEPT / sys.argv[1] / "launch")


if __name__ == "__main__":
    main()
