"""Selection and validation of a rank's Python: Muster's own, one on the node, or one built from requirements."""

import json
import os
import re
import shlex
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

from workers.common.messages.reason import Reason
from workers.common.storage.checkpoints.lineage import folder
from workers.common.wire.protocol import Work
from workers.host.environment import environment
from workers.host.packages.cache import ensure_environment
from workers.host.packages.installer import NEEDED, NUMPY, UnfitPython
from workers.host.storage_access import open_host_storage

MIN_PYTHON = 3, 11
PROBE = (
    "import importlib.util, json, sys; "
    f"print(json.dumps([list(sys.version_info[:2]), [n for n in {NEEDED!r} if importlib.util.find_spec(n) is None]]))"
)
"""Prints an interpreter's version and the required packages that it lacks."""
IMPORT_TIMEOUT_SECONDS = 120
EXCEPTION_LINE = re.compile(r"^[\w.]*(?:Error|Exception): \s*\S.*", re.MULTILINE)


def interpreter(
    asked: str, code: Path, scratch: Path, digest: str = "", variables: Mapping[str, str] | None = None
) -> str:
    """Return the interpreter for a spec's `python` and `environment`. Raises UnfitPython or InstallInterrupted.

    `digest` identifies the contents of `code`; environments are cached under `scratch`.
    """
    if not asked:
        return sys.executable
    if asked.endswith(".txt"):
        return str(ensure_environment(code / asked, scratch, digest, variables or {}, None)[0])
    _check_interpreter(asked, variables or {})
    return asked


def job_interpreter(work: Work, code: Path, scratch: Path) -> str:
    """Return a job's interpreter. The first node to store its lock fixes the versions for all nodes and restarts."""
    if not work.python.endswith(".txt"):
        return interpreter(work.python, code, scratch, variables=work.environment)
    storage = open_host_storage(work.storage)
    key = f"{folder(work.job)}/requirements.lock"
    variables = work.environment | work.secrets
    while True:
        stored = storage.read(key)
        wanted = None if stored is None else stored.decode()
        python, lock = ensure_environment(code / work.python, scratch, work.code, variables, wanted)
        if stored is not None or storage.put(key, lock.encode()):
            return str(python)


def has_own_python(work: Work) -> bool:
    """Return whether the job, rather than Muster's installation, determines what its ranks import."""
    return bool(work.python or work.environment.get("PYTHONPATH"))


def record_start(work: Work) -> None:
    """Record that the job's Python works, so that a later failure is attributed to the node and retried."""
    if has_own_python(work) and not has_started(work):
        open_host_storage(work.storage).put(_started_key(work), b"")


def has_started(work: Work) -> bool:
    """Return whether the job's Python has worked on any node."""
    return work.is_newcomer or open_host_storage(work.storage).read(_started_key(work)) is not None


def _started_key(work: Work) -> str:
    return f"{folder(work.job)}/python.verified"


def check_imports(python: str, environ: Mapping[str, str]) -> None:
    """Raise UnfitPython if a required package does not import. This takes seconds, so call it after a failed start."""
    script = f"for name in {NEEDED!r}: print('\\nimporting', name, flush=True); __import__(name)"
    try:
        ended = subprocess.run(
            [python, "-P", "-c", script],
            env=environ,
            capture_output=True,
            errors="replace",
            timeout=IMPORT_TIMEOUT_SECONDS,
            check=False,
        )
    except subprocess.TimeoutExpired:
        return  # inconclusive: the caller reports the original failure
    names = re.findall(r"^importing (\w+)$", ended.stdout, re.MULTILINE)
    errors = EXCEPTION_LINE.findall(ended.stderr)
    if ended.returncode and names and errors:
        raise UnfitPython(Reason.of("heard_import_failed", name=names[-1], python=python, error=errors[-1][:1000]))


def _check_interpreter(python: str, variables: Mapping[str, str]) -> None:
    try:
        output = subprocess.run(
            [python, "-c", PROBE], capture_output=True, check=True, env=environment(os.environ, variables, "")
        )
        found, missing = json.loads(output.stdout)
    except (OSError, ValueError, subprocess.CalledProcessError) as error:
        raise UnfitPython(Reason.of("heard_python_broken", python=python, error=error)) from error
    if tuple(found) < MIN_PYTHON:
        wanted = ".".join(map(str, MIN_PYTHON))
        raise UnfitPython(
            Reason.of("heard_python_old", python=python, version=".".join(map(str, found)), wanted=wanted)
        )
    if missing:
        command = shlex.join([python, "-m", "pip", "install", *(name for name in missing if name != "numpy"), NUMPY])
        raise UnfitPython(
            Reason.of("heard_python_incomplete", python=python, packages=", ".join(missing), command=command)
        )
