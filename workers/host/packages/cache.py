"""Per-node cache of virtual environments, keyed by the requirements file and the locked package versions."""

import fcntl
import hashlib
import json
import os
import re
import sys
from collections.abc import Mapping
from itertools import count
from pathlib import Path
from typing import Final

from workers.common.messages.reason import Reason
from workers.host.packages.installer import NEEDED, UnfitPython, build_environment, drop_credentials
from workers.host.packages.lock import freeze, lock_line
from workers.host.packages.requirements import VARIABLE, load_requirements, read_text
from workers.host.packages.reuse import find_installed

READY: Final = "ready"
"""Marks a complete environment and holds its lock. Earlier releases left it empty."""
LOCAL_REFERENCE: Final = re.compile(
    r"^\s*(-[rcf]|--(requirement|constraint)\b|((-e|--editable)[\s=]*)?(\.|[^\s#@:]*/)|[^\s#:]+\.(whl|tar\.gz|zip)\b)"
    r"|\bfile:|^[^#\n]*(--find-links|\s-f\b|@\s*\.)",
    re.MULTILINE,
)
PATH_VARIABLES: Final = frozenset({"PIP_FIND_LINKS", "PIP_CONSTRAINT", "PIP_CONFIG_FILE", "UV_FIND_LINKS"})


def depends_on_code(file: Path, variables: Mapping[str, str]) -> bool:
    """Return whether the installation may read other files in the code folder."""
    return bool(LOCAL_REFERENCE.search(read_text(file)) or PATH_VARIABLES & variables.keys())


def ensure_environment(
    file: Path, scratch: Path, digest: str, variables: Mapping[str, str], lock: str | None
) -> tuple[Path, str]:
    """Return the interpreter and lock of a matching environment, and build one if the node has none."""
    first = scratch / "environments" / _cache_key(file, digest, variables)
    first.mkdir(parents=True, exist_ok=True)
    with (first / "lock").open("w") as mutex:
        fcntl.flock(mutex, fcntl.LOCK_EX)  # the node's other ranks wait
        for number in count():
            venv = first.with_name(f"{first.name}-{number}") if number else first
            if not (venv / READY).exists():
                _build(venv, file, variables, lock)
            found = (venv / READY).read_text(encoding="utf-8") or freeze(venv)
            if lock in (None, found):
                break
    return venv / "bin" / "python", found


def _cache_key(file: Path, digest: str, variables: Mapping[str, str]) -> str:
    text = read_text(file)
    is_local = depends_on_code(file, variables)
    # An environment may hold symbolic links to these packages, so it must not outlive their upgrade or move.
    reused = sorted(f"{lock_line(package)} {package.locate_file('')}" for package in find_installed(NEEDED).values())
    inputs: list[object] = [text, reused, sys.version]
    if is_local:
        inputs.append(digest)
    used = VARIABLE.findall(text)
    inputs += sorted(item for item in variables.items() if item[0].startswith(("PIP_", "UV_")) or item[0] in used)
    return hashlib.sha256(json.dumps(inputs).encode()).hexdigest()[:16]


def _build(venv: Path, file: Path, variables: Mapping[str, str], lock: str | None) -> None:
    merged = {**drop_credentials(os.environ), **variables}
    environ = {name: value for name, value in merged.items() if name not in ("PYTHONPATH", "VIRTUAL_ENV")}
    try:
        requirements = load_requirements(file, environ)
    except ValueError as error:
        raise UnfitPython(Reason.of("heard_install_failed", details=error)) from error
    staging = venv / f"{READY}.tmp"
    staging.write_text(build_environment(venv, requirements, lock), encoding="utf-8")
    staging.replace(venv / READY)
