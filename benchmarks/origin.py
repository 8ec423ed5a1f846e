"""The commit, date and machine that a published figure comes from."""

import os
import re
import subprocess
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from importlib.metadata import version

from service.settings import ROOT
from workers.compute.device.cpu import cpu_model, numeric_cpu

EXTENSIONS = {"amx_tile": "AMX", "avx512_bf16": "AVX512-BF16", "avx512f": "AVX-512", "avx2": "AVX2"}
"""The vector extensions that decide which kernels run, newest first."""


@dataclass(frozen=True, slots=True)
class Origin:
    """The source tree and the machine at the start of a run."""

    commit: str
    is_dirty: bool
    date: str
    cpu: str
    cores: int
    load: float
    """The load average of the last minute."""
    mindspore: str


def run_git(*words: str) -> str:
    """Return the output of a Git command in this tree. Raises CalledProcessError if it fails."""
    return subprocess.run(["git", *words], cwd=ROOT, capture_output=True, text=True, check=True).stdout.strip()


def describe_origin() -> Origin:
    """Describe this tree and this machine."""
    return Origin(
        commit=run_git("rev-parse", "--short=8", "HEAD"),
        is_dirty=bool(run_git("status", "--porcelain")),
        date=datetime.now(UTC).date().isoformat(),
        cpu=name_cpu(numeric_cpu()),
        cores=len(os.sched_getaffinity(0)),
        load=round(os.getloadavg()[0], 2),
        mindspore=version("mindspore"),
    )


def name_cpu(entries: Mapping[str, str]) -> str:
    """Name the CPU of a numeric class, and its newest extension: hypervisors give several generations one name."""
    present = [name for flag, name in EXTENSIONS.items() if flag in entries["instructions"].split()]
    return " with ".join([cpu_model(entries), *present[:1]])


def format_origin(origin: Origin) -> str:
    """Name a run's commit, date and machine."""
    changes = " with uncommitted changes" if origin.is_dirty else ""
    return f"Commit {origin.commit}{changes}, {origin.date}, {shorten_cpu(origin.cpu)}, {origin.cores} cores"


def shorten_cpu(model: str) -> str:
    """Return a CPU's model name without trademark signs and filler words."""
    return re.sub(r"\((R|TM)\)| (CPU|Processor)\b| @", "", model)
