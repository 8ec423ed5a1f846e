"""Launcher for PyTorch baseline scripts.

PyTorch is not a dependency of Muster, so it is installed in a separate virtual environment on first use. The
installation must not overlap with a measurement.

PyTorch's BLAS, MKL, selects slower kernels on AMD CPUs than on Intel CPUs with the same instructions. Every script
therefore runs with MKL's vendor check overridden. On an AMD EPYC, that saves 16% of a training step's CPU time, while
MKL_DEBUG_CPU_TYPE, MKL_ENABLE_INSTRUCTIONS, MKL_CBWR and oneDNN's linear operator do not help.
"""

import atexit
import fcntl
import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from datetime import timedelta
from functools import cache
from pathlib import Path
from typing import Any, Literal

from service.settings import ROOT
from workers.host.packages.pip_config import option_lines, read_settings, uv_environment

Heap = Literal["default", "kept", "huge pages"]
"""Whether glibc keeps freed memory, and then also uses huge pages, as Muster's ranks do."""
PEERS = Path(__file__).parent
TIMEOUT = timedelta(minutes=20)
VENV = ROOT / ".venv-torch"
FOR_EXPORTS = ("torch==2.13.0", "transformers==5.27.1", "peft==0.22.0", "numpy<2")
"""Enough to load an export and to compute gradients, as `make test-mechanisms` does."""
WANTED = (*FOR_EXPORTS, "trl==1.20.0", "datasets==5.2.0", "pyarrow==24.0.0")
WITHOUT_DEPENDENCIES = ("timm==1.0.32", "pillow==13.0.0")
"""timm would install torchvision, which does not import beside a CPU build of PyTorch."""
INTERPRETER = VENV / "bin" / "python"
MARKER = VENV / ".made"
"""Lists the requirements that the environment satisfies."""


def python() -> Path:
    """Return the interpreter of the PyTorch environment, after installing what the benchmarks need."""
    install_packages(WANTED, "--compile-bytecode")  # or a peer's measured startup would include the compilation
    for package in WITHOUT_DEPENDENCIES:
        if not any(VENV.glob(f"lib/*/site-packages/{package.replace('==', '-')}.dist-info")):
            run_uv([package], "--no-deps", "--compile-bytecode")
    return INTERPRETER


def install_packages(requirements: Sequence[str], *options: str) -> Path:
    """Return the interpreter of the PyTorch environment, after installing the requirements if any is missing."""
    with Path(__file__).open("rb") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # several pytest workers may need the environment at once
        is_installed = MARKER.exists() and set(requirements) <= set(MARKER.read_text().split())
        if not is_installed:
            _install_missing(requirements, *options)
    return INTERPRETER


def _install_missing(requirements: Sequence[str], *options: str) -> None:
    sys.stdout.write(
        f"making {VENV.name} with {', '.join(requirements)}; a CPU build is 200 MB, PyPI's own is several GB\n"
    )
    sys.stdout.flush()
    if not MARKER.exists():
        subprocess.run([sys.executable, "-m", "venv", "--clear", "--without-pip", str(VENV)], check=True)
    run_uv(requirements, *options)
    MARKER.write_text(" ".join(requirements))


def run_uv(requirements: Sequence[str], *options: str) -> None:
    """Install from the package sources that pip is configured with, as `make setup` does."""
    settings = read_settings(os.environ)
    lines = [*option_lines(settings, Path.cwd()), *requirements]
    command = [sys.executable, "-m", "uv", "pip", "install", "--quiet", "--system-certs", f"--python={INTERPRETER}"]
    environment = uv_environment(settings, os.environ)
    subprocess.run([*command, *options, "-r", "-"], input="\n".join(lines), text=True, env=environment, check=True)


@cache
def build_vendor_override() -> Path:
    """Compile the library that overrides MKL's vendor check, once per process so that no timed start includes it."""
    folder = tempfile.mkdtemp(prefix="mkl-vendor-")
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    library = Path(folder, "mkl_vendor.so")
    subprocess.run(["gcc", "-shared", "-fPIC", "-o", library, Path(__file__).with_name("mkl_vendor.c")], check=True)
    return library


def prepare_torch() -> None:
    """Install and compile what a PyTorch process needs, so that its start can be timed."""
    python()
    build_vendor_override()


def create_environment() -> dict[str, str]:
    """Return the environment variables of a PyTorch process."""
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    environment["LD_PRELOAD"] = f"{build_vendor_override()} {environment.get('LD_PRELOAD', '')}".strip()
    return environment


def run_torch(script: str, args: Sequence[str], limit: timedelta, **variables: str) -> dict[str, Any]:
    """Run the script and return the JSON that it wrote to --out. Raises RuntimeError if it fails."""
    with tempfile.TemporaryDirectory(prefix="torch-") as name:
        folder = Path(name)
        command = [str(python()), script, *args, "--out", str(folder / "out.json")]
        environment = create_environment() | variables
        ended = subprocess.run(
            command, env=environment, cwd=folder, stderr=subprocess.PIPE, timeout=limit.total_seconds(), check=False
        )
        if ended.returncode:
            raise RuntimeError(f"{script} failed: {ended.stderr.decode(errors='replace')[-2000:]}")
        found: dict[str, Any] = json.loads((folder / "out.json").read_text(encoding="utf-8"))
        return found


def call_torch(script: Path, *calls: Sequence[object], threads: int = 1, heap: Heap = "default") -> list[Any]:
    """Call the functions that a script serves, in one process. A call is a name followed by its arguments."""
    arguments = [f"--calls={json.dumps(calls, default=str)}", f"--threads={threads}"]
    arguments += [] if heap == "default" else ["--keep-heap"]
    variables = {"GLIBC_TUNABLES": "glibc.malloc.hugetlb=1"} if heap == "huge pages" else {}
    return list(run_torch(str(script), arguments, TIMEOUT, **variables)["results"])
