"""Runs the preflight checks in a subprocess, so that tokenizers and users' files never load in the API server."""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory, TemporaryFile
from threading import BoundedSemaphore
from typing import Any

import psutil

from api.finetune.report import MAX_RECORDS, Message, Refusal, Report
from service.settings import ROOT
from workers.common import entry_points
from workers.common.collector import freeze_imports
from workers.common.messages.reason import Reason
from workers.common.spec.model import JobFields
from workers.common.wire.hub_access import HubAccess
from workers.isolation.sandbox import Sandbox

TIMEOUT_SECONDS = 30
"""Below the SDK's request timeout."""
MAX_COPY_BYTES = 256 << 20
MAX_REPORT_BYTES = 16 << 20
SLOTS = BoundedSemaphore(4)


def run_isolated(  # noqa: PLR0913 - each is an independent input of the subprocess
    spec: JobFields,
    files: Mapping[str, Path],
    hub: HubAccess,
    box: Sandbox | None = None,
    is_one_machine: bool = True,
    inherited: Mapping[str, str] | None = None,
    is_legacy: bool = False,
) -> Report:
    """Check a job. Raises Refusal. A check that cannot finish is skipped with a note, since the job repeats it.

    `inherited` is as for `SourceAccess`, and `is_legacy` as for `TextOptions`.
    """
    if not SLOTS.acquire(blocking=False):
        return report_skipped(Reason.of("finetune_busy"))
    try:
        with TemporaryDirectory(prefix="muster-preflight-", dir=box.folder if box else None) as folder:
            _link_files(Path(folder), files)
            if box is not None:
                if name := _hand_over(Path(folder), files):
                    return report_skipped(Reason.of("isolation_not_copied", name=name, limit=MAX_COPY_BYTES >> 20))
                hub = HubAccess(box.build_environment(hub.variables))
            body: dict[str, Any] = {"spec": spec.model_dump(mode="json"), "files": list(files), "hub": hub.variables}
            body |= {"is_one_machine": is_one_machine, "inherited": inherited or {}, "is_legacy": is_legacy}
            return _run_process(folder, json.dumps(body), box)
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


def _hand_over(folder: Path, files: Mapping[str, Path]) -> str:
    """Replace the links, which the team cannot follow. Return the name of a file that is too large to copy, or ""."""
    for name, path in files.items():
        (folder / name).unlink()
        try:
            os.link(path, folder / name)
        except OSError:  # another file system
            if path.stat().st_size > MAX_COPY_BYTES:
                return name
            shutil.copyfile(path, folder / name)
    for path in (folder, *folder.rglob("*")):
        path.chmod(0o755 if path.is_dir() else 0o644)  # only the team can enter the parent
    return ""


def _run_process(folder: str, body: str, box: Sandbox | None) -> Report:
    command = [sys.executable, "-P", "-m", entry_points.PREFLIGHT.module]
    environ = os.environ | {"PYTHONPATH": str(ROOT), "TMPDIR": folder}
    if box is not None:
        environ = box.build_environment(os.environ) | {"TMPDIR": str(box.files)}
        command = box.wrap_python(command[1:], environ)
    # A team could reopen an inherited log for reading.
    streams: dict[str, Any] = {"stdin": subprocess.PIPE, "stderr": box and subprocess.DEVNULL}
    with TemporaryFile() as out, subprocess.Popen(command, cwd=folder, env=environ, stdout=out, **streams) as process:
        try:
            process.communicate(body.encode(), TIMEOUT_SECONDS)
        except subprocess.TimeoutExpired:
            _kill_tree(psutil.Process(process.pid))
            return report_skipped(Reason.of("finetune_timeout", seconds=TIMEOUT_SECONDS))
        if process.returncode:
            return report_skipped(Reason.of("finetune_crashed", code=process.returncode))
        result = json.loads(os.pread(out.fileno(), MAX_REPORT_BYTES, 0))
    if "refusal" in result:
        raise Refusal(Reason(**result["refusal"]), result["field"])
    return Report.model_validate(result)


def _kill_tree(root: psutil.Process) -> None:
    for process in (root, *root.children(recursive=True)):
        with suppress(psutil.NoSuchProcess):
            process.kill()


def main() -> None:
    """Read a job from standard input, and write its report or refusal as JSON."""
    with freeze_imports():
        from api.finetune.preflight import run_preflight
        from api.finetune.source_checks import SourceAccess

    body = json.load(sys.stdin)
    spec = JobFields.model_validate(body["spec"])
    files = {name: Path(name) for name in body["files"]}
    access = SourceAccess(sees_all_paths=body["is_one_machine"], inherited=body.get("inherited", {}))
    try:
        report = run_preflight(spec, files, HubAccess(body["hub"]), MAX_RECORDS, access, body.get("is_legacy", False))
        result = report.model_dump() | {"footprint": report.footprint}
    except Refusal as error:
        result = {"refusal": Message.of(error.reason).model_dump(), "field": error.field}
    json.dump(result, sys.stdout)


if __name__ == "__main__":
    main()
