"""Runs the preflight checks in a subprocess, so that tokenizers and users' files never load in the API server."""

import json
import os
import subprocess
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import BoundedSemaphore

import psutil

from api.finetune.report import Message, Refusal, Report
from service.settings import ROOT
from workers.common.messages.reason import Reason
from workers.common.spec.model import JobFields
from workers.common.wire.hub_access import HubAccess

MAX_RECORDS = 1000
TIMEOUT_SECONDS = 30
"""Below the SDK's request timeout."""
SLOTS = BoundedSemaphore(4)


def run_isolated(spec: JobFields, files: Mapping[str, Path], hub: HubAccess) -> Report:
    """Check a job. Raises Refusal. A check that cannot finish is skipped with a note, since the job repeats it."""
    if not SLOTS.acquire(blocking=False):
        return report_skipped(Reason.of("finetune_busy"))
    try:
        with TemporaryDirectory(prefix="muster-preflight-") as folder:
            _link_files(Path(folder), files)
            body = {"spec": spec.model_dump(mode="json"), "files": list(files), "hub": hub.variables}
            return _run_process(folder, json.dumps(body))
    finally:
        SLOTS.release()


def report_skipped(why: str) -> Report:
    """Return the report of checks that did not run."""
    return Report(notes=[Message.of(Reason.of("finetune_unchecked", why=why))])


def _link_files(folder: Path, files: Mapping[str, Path]) -> None:
    """Give uploads their names, which select the format and appear in messages."""
    for name, path in files.items():
        try:
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).symlink_to(path)
        except OSError as error:
            raise Refusal(Reason.of("data_invalid", name=repr(name), why=error.strerror), "data") from error


def _run_process(folder: str, body: str) -> Report:
    command, pipe = [sys.executable, "-P", "-m", __name__], subprocess.PIPE
    environ = os.environ | {"PYTHONPATH": str(ROOT), "TMPDIR": folder}
    with subprocess.Popen(command, cwd=folder, env=environ, stdin=pipe, stdout=pipe, text=True) as process:
        try:
            output, _ = process.communicate(body, TIMEOUT_SECONDS)
        except subprocess.TimeoutExpired:
            _kill_tree(psutil.Process(process.pid))
            return report_skipped(Reason.of("finetune_timeout", seconds=TIMEOUT_SECONDS))
    if process.returncode:
        return report_skipped(Reason.of("finetune_crashed", code=process.returncode))
    result = json.loads(output)
    if "refusal" in result:
        raise Refusal(Reason(**result["refusal"]), result["field"])
    return Report.model_validate(result)


def _kill_tree(root: psutil.Process) -> None:
    for process in (root, *root.children(recursive=True)):
        with suppress(psutil.NoSuchProcess):
            process.kill()


def main() -> None:
    """Read a job from standard input, and write its report or refusal as JSON."""
    from api.finetune.preflight import run_preflight

    body = json.load(sys.stdin)
    spec, files = JobFields.model_validate(body["spec"]), {name: Path(name) for name in body["files"]}
    try:
        result = run_preflight(spec, files, HubAccess(body["hub"]), MAX_RECORDS).model_dump()
    except Refusal as error:
        result = {"refusal": Message.of(error.reason).model_dump(), "field": error.field}
    json.dump(result, sys.stdout)


if __name__ == "__main__":
    main()
