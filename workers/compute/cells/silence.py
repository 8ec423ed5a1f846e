"""Suppression of what a script's cells print and log in calls that are no training steps."""

import io
import logging
import os
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from pathlib import Path
from unittest.mock import patch

STDOUT = 1


@contextmanager
def silencing() -> Iterator[None]:
    """Discard printed text, also a graph's, and the log records of the present thread."""
    thread = threading.current_thread()
    handle = logging.Logger.handle

    def handle_others(logger: logging.Logger, record: logging.LogRecord) -> None:
        if threading.current_thread() is not thread:
            handle(logger, record)

    with (
        _discarding_native_output(),
        redirect_stdout(io.StringIO()),
        redirect_stderr(io.StringIO()),
        patch.object(logging.Logger, "handle", handle_others),
    ):
        yield


@contextmanager
def _discarding_native_output() -> Iterator[None]:
    """A graph prints to the descriptor."""
    sys.stdout.flush()
    original = os.dup(STDOUT)
    try:
        with Path(os.devnull).open("w") as nowhere:
            os.dup2(nowhere.fileno(), STDOUT)
        yield
    finally:
        os.dup2(original, STDOUT)
        os.close(original)
