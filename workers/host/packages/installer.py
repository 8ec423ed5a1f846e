"""Installation of a job's requirements and Muster's own dependencies in one uv resolution."""

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Mapping, Sequence
from importlib.metadata import version
from pathlib import Path
from typing import Final

from workers.common.errors import WorkerError
from workers.common.messages.reason import Reason
from workers.host.packages.lock import apply_lock, freeze, lock_line
from workers.host.packages.requirements import Requirements
from workers.host.packages.reuse import add_placeholder, fill_placeholder, find_installed

NEEDED: Final = ("msgspec", "numpy", "psutil", "xxhash", "mindspore")
"""The packages that ranks import."""
NUMPY: Final = "numpy<2"
"""MindSpore declares no upper bound, but its dataset pipeline fails with NumPy 2."""
TRANSIENT: Final = re.compile(
    r"error sending request|server error|429 Too Many|408 Request|timed out|network timeout|Timeout \(|dns error"
    r"|connection (refused|reset|closed)|could not resolve host|failed to connect|error decoding response body"
    r"|body error|unexpected (eof|end of file)|early EOF|returned error: 5|name resolution|network is unreachable"
    r"|no space left|quota exceeded|input/output error|cannot allocate memory|too many open files",
    re.IGNORECASE,
)
"""Network and resource errors in uv's output."""
CONFLICT: Final = "No solution found"
MAX_ERROR_CHARACTERS = 1500
SERVICE_CREDENTIAL = re.compile(
    r"(RAY|MLFLOW|DATABRICKS|POSTGRES)_.*|PG[A-Z]+|MUSTER_.*(TOKEN|SECRET|PASSWORD|KEY).*"
    r"|HF_TOKEN(_PATH)?|HUGGING_?FACE_HUB_TOKEN|GOOGLE_APPLICATION_CREDENTIALS"
    r"|(AWS|AZURE|ALIBABA_CLOUD|HUAWEICLOUD|OSS|OBS|S3|MINIO)_.*(KEY|SECRET|TOKEN|PASSWORD|CREDENTIALS|CONNECTION).*"
    r"|HUAWEICLOUD_SDK_[AS]K"
)
DATABASE_URL = re.compile(r"postgres(ql)?(\+\w+)?://")


class UnfitPython(WorkerError):
    """No rank can run in the job's Python on this node, and a retry would fail the same way."""


class InstallInterrupted(WorkerError):
    """A network or resource error interrupted the installation; a retry may succeed."""


def build_environment(venv: Path, requirements: Requirements, lock: str | None) -> str:
    """Build a virtual environment, from `lock` if there is one, and return its lock.

    Raises InstallInterrupted if a retry may succeed, and UnfitPython otherwise.
    """
    for leftover in ("bin", "lib"):
        shutil.rmtree(venv / leftover, ignore_errors=True)
    _run_uv(
        requirements, ["venv", "--quiet", "--no-project", "--allow-existing", "--python", sys.executable, str(venv)]
    )
    (site,) = venv.glob("lib/python*/site-packages")
    python = venv / "bin" / "python"
    own = [item for item in find_installed(NEEDED).values() if lock is None or lock_line(item) in lock.splitlines()]
    for package in own:
        add_placeholder(package, site)
    if lock is None:
        _resolve_and_install(python, requirements)
    else:
        _install(python, requirements, [*apply_lock(requirements.lines, lock), *NEEDED])
    for package in own:
        fill_placeholder(package, site, python)
    installed = freeze(venv)
    if missing := sorted({*(lock or "").splitlines()} - {*installed.splitlines()}):
        raise UnfitPython(Reason.of("heard_lock_unavailable", packages=", ".join(missing)))
    return lock or installed


def _resolve_and_install(python: Path, requirements: Requirements) -> None:
    """Install with Muster's MindSpore and NumPy 1, unless the requirements themselves depend on other versions.

    Without the pin, uv would resolve a conflict such as an old protobuf by silently downgrading MindSpore.
    """
    bounds = {"mindspore": f"mindspore=={version('mindspore')}", "numpy": NUMPY}
    for name in ("mindspore", "numpy", None):
        try:
            _install(python, requirements, [*requirements.lines, *NEEDED, *bounds.values()])
            return
        except UnfitPython as error:
            if name is None or CONFLICT not in str(error):
                raise
        # This also reports a conflict within the requirements without mentioning Muster's packages.
        if f"+ {name}==" in _install(python, requirements, requirements.lines, "--dry-run"):
            del bounds[name]


def _install(python: Path, requirements: Requirements, lines: Sequence[str], mode: str = "--quiet") -> str:
    return _run_uv(requirements, ["pip", "install", mode, "--system-certs", "--python", str(python), "-r", "-"], lines)


def _run_uv(requirements: Requirements, arguments: Sequence[str], lines: Sequence[str] = ()) -> str:
    uv = shutil.which("uv", path=f"{Path(sys.executable).parent}{os.pathsep}{os.environ.get('PATH', '')}")
    if uv is None:
        raise UnfitPython(Reason.of("uv_missing"))
    ended = subprocess.run(
        [uv, "--color=never", *arguments],
        input="\n".join(lines),
        cwd=requirements.folder,
        env={**requirements.environ, "UV_NO_WRAP": "1"},  # a wrapped URL would escape redaction
        capture_output=True,
        encoding="utf-8",
        errors="replace",
        check=False,
    )
    if ended.returncode == 0:
        return ended.stderr
    was_killed = ended.returncode < 0
    is_network_error = bool(TRANSIENT.search(ended.stderr)) and "peer certificate" not in ended.stderr
    is_transient = was_killed or is_network_error
    details = _shorten(requirements.redact(ended.stderr)) or f"uv exited with code {ended.returncode}"
    if "not found in the package registry" in details:  # uv prints the same message for HTTP 401 and 403
        details += " Check the package name, and the index URL and credentials in pip's configuration."
    error_class = InstallInterrupted if is_transient else UnfitPython
    raise error_class(Reason.of("heard_install_failed", details=details))


def _shorten(output: str) -> str:
    """Keep the start and end of an error, without positions in the merged input, which users never see."""
    text = re.sub(r"\AUsing Python .*| in `-`( at position \d+)?| at -:\d+:\d+", "", output).strip()
    half = MAX_ERROR_CHARACTERS // 2
    return text if len(text) <= MAX_ERROR_CHARACTERS else f"{text[:half]} … {text[-half:]}"


def drop_credentials(environ: Mapping[str, str]) -> dict[str, str]:
    """Return a node's variables without the credentials of Ray, the database, MLflow, the hub and cloud storage.

    Installation runs the build scripts of a job's packages. Unlike a rank, it cannot use an allowlist: compilers,
    proxies and `${NAME}` references in requirements files need arbitrary variables of the node.
    """
    return {
        name: value
        for name, value in environ.items()
        if not SERVICE_CREDENTIAL.fullmatch(name) and not DATABASE_URL.search(value)
    }
