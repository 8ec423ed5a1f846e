"""How is a program measured by a process of its own, and for which network is one process too small?

`muster plan` and the hosts of jobs begin that process here. This file must not load MindSpore.
"""

import signal
import subprocess
from collections.abc import Mapping, Sequence

import msgspec
import psutil

from workers.errors import ProgramError
from workers.wire.costs import Survey

MAX_TOLD = 4000
"""So many bytes of what it wrote tell what went wrong, where no sentence does."""
TOO_LARGE = (
    "one process measures what the network's cells take, holds all of it, and has too little memory here: say yourself "
    "how ranks share the network, by layout.tensor and layout.stages; a transformer's config.json can be planned "
    "without it, by `muster plan config.json --device …`"
)


def measure(python: str, words: Sequence[str], environment: Mapping[str, str], work: bytes = b"") -> Survey | str:
    """Return what the cells of a program take, or why they could not be measured. `work`: what the process reads."""
    command = [
        python,
        "-P",
        "-m",
        "workers.profiling.cost_profile",
        *words,
    ]  # -P: the folder where one is may have a workers.py
    ended = subprocess.run(command, input=work, env=dict(environment), capture_output=True, check=False)
    if ended.returncode == -signal.SIGKILL:  # by the kernel, of all processes first (`_read_job_work` there)
        return TOO_LARGE
    if ended.returncode:
        return (ended.stdout or ended.stderr[-MAX_TOLD:]).decode(errors="replace").strip() or "it was ended"
    return msgspec.json.decode(ended.stdout, type=Survey)


def refuse_too_large(weights: int) -> None:
    """Refuse to measure a network of so many bytes that is built already: its gradients need as much twice."""
    if 2 * weights > psutil.virtual_memory().available:
        raise ProgramError(TOO_LARGE)
