"""Calls in a child process with a CPU time limit, for parsers that hold the GIL or are slow on unusual input."""

import pickle
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

T = TypeVar("T")
CPU_SECONDS = 0.5
"""CPU time rather than wall time, so that the result does not depend on the machine's load."""
CHILD = f"""
import gc, pickle, signal, sys
gc.disable()
sys.path.insert(0, sys.argv[1])
function, arguments = pickle.load(sys.stdin.buffer)
signal.setitimer(signal.ITIMER_PROF, {CPU_SECONDS})
result = pickle.dumps(function(*arguments))
signal.setitimer(signal.ITIMER_PROF, 0)
sys.stdout.buffer.write(result)
"""
_SLOTS = threading.BoundedSemaphore(2)
"""Limits the memory that the children use together."""


def call_isolated(function: Callable[..., T], *arguments: Any) -> T | None:
    """Return the function's result, or None at the time limit. Its module may import no third-party library."""
    command = [sys.executable, "-I", "-S", "-c", CHILD, str(Path(__file__).parents[3])]
    with _SLOTS:
        done = subprocess.run(command, input=pickle.dumps((function, arguments)), stdout=subprocess.PIPE, check=False)
    if done.returncode == -signal.SIGPROF:
        return None
    done.check_returncode()
    result: T = pickle.loads(done.stdout)
    return result
