"""Launcher of the cost profiler subprocess, for `muster plan` and hosts. Must not import MindSpore."""

import signal
import subprocess
from collections.abc import Mapping, Sequence

import msgspec
import psutil

from workers.errors import ProgramError
from workers.wire.costs import Survey

MAX_TOLD = 4000
"""Bytes of stderr to report when the profiler fails without a message."""
TOO_LARGE = (
    "one process measures what the network's cells take, holds all of it, and has too little memory here: say yourself "
    "how ranks share the network, by layout.tensor and layout.stages; a transformer's config.json can be planned "
    "without it, by `muster plan config.json --device …`"
)


def measure(python: str, words: Sequence[str], environment: Mapping[str, str], work: bytes = b"") -> Survey | str:
    """Run the profiler with `work` on standard input. Return the cost profile or an error message."""
    command = [
        python,
        "-P",
        "-m",
        "workers.profiling.cost_profile",
        *words,
    ]  # -P: the working directory may contain a workers.py
    ended = subprocess.run(command, input=work, env=dict(environment), capture_output=True, check=False)
    if ended.returncode == -signal.SIGKILL:  # the out-of-memory killer picks it first (see `_read_job_work`)
        return TOO_LARGE
    if ended.returncode:
        return (ended.stdout or ended.stderr[-MAX_TOLD:]).decode(errors="replace").strip() or "it was ended"
    return msgspec.json.decode(ended.stdout, type=Survey)


def refuse_too_large(weights: int) -> None:
    """Raise ProgramError unless free memory fits the gradients, which need twice the `weights` bytes."""
    if 2 * weights > psutil.virtual_memory().available:
        raise ProgramError(TOO_LARGE)
