"""Launcher of the cost profiler subprocess, for `muster plan` and hosts. Must not import MindSpore."""

import contextlib
import signal
import subprocess
from collections.abc import Mapping, Sequence

import msgspec
import psutil

from workers.common import entry_points
from workers.common.errors import ProgramError
from workers.common.messages.reason import Json, Reason
from workers.common.wire.costs import Survey

MAX_STDERR_BYTES = 4000
"""Bytes of stderr to report when the profiler fails without a message."""
TOO_LARGE = Reason.of("refused_too_large")


def measure(python: str, argv: Sequence[str], environment: Mapping[str, str], work: bytes = b"") -> Survey | str:
    """Run the profiler with `work` on standard input. Return the cost profile or an error message."""
    # Without -P, a workers.py in the working directory would shadow the package.
    command = [python, "-P", "-m", entry_points.COST_PROFILER.module, *argv]
    ended = subprocess.run(command, input=work, env=dict(environment), capture_output=True, check=False)
    if ended.returncode == -signal.SIGKILL:  # the out-of-memory killer picks it first (see `_read_job_work`)
        return TOO_LARGE
    if ended.returncode:
        with contextlib.suppress(msgspec.DecodeError):  # the process may have died before it could report
            return Reason(*msgspec.json.decode(ended.stdout, type=tuple[str, Json | None]))
        output = ended.stdout or ended.stderr[-MAX_STDERR_BYTES:]
        return output.decode(errors="replace").strip() or Reason.of("profiler_terminated")
    return msgspec.json.decode(ended.stdout, type=Survey)


def encode_error(reason: Reason) -> bytes:
    """Serialize the error of a profiling process for its parent."""
    return msgspec.json.encode((str(reason), reason.parts))


def refuse_too_large(weights: int) -> None:
    """Raise ProgramError unless free memory fits the gradients, which need twice the `weights` bytes."""
    if 2 * weights > psutil.virtual_memory().available:
        raise ProgramError(TOO_LARGE)
