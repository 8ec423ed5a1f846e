"""Helper processes that must not outlive their caller."""

import ctypes
import signal
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any

PR_SET_PDEATHSIG = 1
_prctl = ctypes.CDLL(None).prctl
"""Resolved at import, because the lookup takes a lock that a forked child may never get."""


def end_with_parent(number: signal.Signals = signal.SIGKILL) -> None:
    """Have the kernel send this process a signal when the thread that started it ends. It is safe as a `preexec_fn`."""
    _prctl(PR_SET_PDEATHSIG, ctypes.c_ulong(number))


@contextmanager
def running_child(command: Sequence[str], request: bytes, **options: Any) -> Iterator[subprocess.Popen[bytes]]:
    """Start a process with `request` on its standard input. Kill it and wait for it when the block ends.

    `options` are those of `subprocess.Popen`.
    """
    with subprocess.Popen(command, stdin=subprocess.PIPE, **options) as process:
        try:
            # If the child has already exited, its exit code says more than this error.
            with suppress(BrokenPipeError), process.stdin as pipe:  # type: ignore[union-attr]
                pipe.write(request)
            yield process
        finally:
            process.kill()
