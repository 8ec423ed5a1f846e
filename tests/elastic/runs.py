"""Runs of a script as an elastic job on local ranks, and in plain MindSpore."""

import json
import os
import shlex
import subprocess
import sys
from datetime import timedelta
from pathlib import Path

import numpy as np
from safetensors.numpy import load

from benchmarks.peers import msrun
from tests.support.eventually import eventually
from tests.support.fork_servers import SERVERS
from workers.common.storage.checkpoints.verifying import find
from workers.common.storage.folder import FolderStorage
from workers.data.files.outputs import list_output_files
from workers.local import LocalRun, run_local
from workers.weights.reading import read_weights

PROJECT = Path(__file__).with_name("project")


def describe_job(options, workers, **fields):
    return {"script": ["train.py", *shlex.split(options)], "elastic": True, "shards": workers} | fields


def train_elastic(scratch, options="", *, workers=1, ranks=1, project=PROJECT, **fields):
    """Return the LocalResult of `train.py OPTIONS`."""
    return run_local(describe_job(options, workers, **fields), project, ranks, scratch, servers=SERVERS)


def run_with_crash(scratch, options, *, survives, **fields):
    """The callbacks' rank dies at step 13. The other continues from memory, or a new one from a checkpoint."""
    job = describe_job(f"--marker {scratch}/crashed {options} Crashing", 2, **fields)
    run = LocalRun(job, PROJECT, 2 if survives else 1, scratch, SERVERS)
    try:
        run.wait_all(("ready",))
        run.send_plan(1)
        eventually(lambda: run.ranks[0].exit or run.ranks[0].report.failure, 120)
        assert run.ranks[0].report.failure is None
        if not survives:
            run.add()
        run.wait_all(("parked", "ready"), hosts=[1])
        run.send_plan(2, [1], restores=not survives)
        run.wait_all(("finished",), 2, [1])
    finally:
        run.end()
    return run.ranks[1]


def find_line(file, text, offset=0):
    lines = (PROJECT / file).read_text().splitlines()
    return f"{file}, line {next(number for number, line in enumerate(lines, 1) if text in line) + offset}"


def read_files(scratch):
    """Return the files that an export would have."""
    files = list_output_files(FolderStorage(scratch / "storage"), "local", "")
    return {name: b"".join(map(bytes, chunks)) for name, _, chunks in files}


def read_final_weights(scratch):
    storage = FolderStorage(scratch / "storage")
    weights = read_weights(storage, find(storage, "local", None))
    return load(b"".join(map(bytes, weights.encode(weights.index.networks[0], ckpt=False, dtype=None))))


def train_plain(scratch, options="", *, workers=1, project=PROJECT):
    """Return the parameters of worker 0, from a new interpreter or from msrun."""
    scratch.mkdir(parents=True, exist_ok=True)
    script = str(project / "train.py")
    report = scratch / "report.json"
    if workers == 1:
        command = [sys.executable, "-B", script, *shlex.split(options), "--out", report]
        subprocess.run(command, cwd=scratch, env=os.environ | {"GLOG_v": "3"}, check=True)
    else:
        timeout = timedelta(minutes=5)
        command = msrun.msrun_command(script, workers, shlex.split(options), scratch, timeout)
        environment = msrun.msrun_environment({"PYTHONDONTWRITEBYTECODE": "1"}, str(scratch))
        outcome = msrun.wait_for_report(command, environment, scratch, timeout)
        assert report.exists(), f"{outcome}\n{msrun.log_tail(scratch)}"
    return {name: np.array(values, np.float32) for name, values in json.loads(report.read_text()).items()}
