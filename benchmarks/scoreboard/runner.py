"""Process isolation for measurements: a crash or a hang loses only that measurement's remaining rows.

The child process appends each result to a file as one JSON line. Its descendants inherit a mark in their environment,
by which the parent finds those that are left over, including the daemons of a service.
"""

import importlib
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Generator, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, replace
from pathlib import Path

import psutil

from benchmarks.scoreboard.model import Request, Result
from service.settings import ROOT
from workers.host.process import kill_marked, marked

MARK = "SCOREBOARD_MEASUREMENT"
RESULTS = "results.jsonl"
TIMEOUT_SECONDS = 1800.0
SHUTDOWN_SECONDS = 60.0
POLL_SECONDS = 0.2


def run_measurement(module: str, rows: Sequence[str], release: str, commit: str) -> Generator[Result, None, None]:
    """Yield each row's result as soon as it is measured.

    If the measurement fails, its missing rows are crashes. If none is missing, all rows are yielded again as crashes,
    because a failure after the last result may come from a check of those results.
    """
    found = dict[str, Result]()
    with tempfile.TemporaryDirectory(prefix="bench-") as name:
        folder = Path(name)
        with start_child(folder, module, release, commit, *rows) as child:
            for result in follow_results(child, folder / RESULTS):
                if result.row in rows:
                    found[result.row] = result
                    yield result
            code = child.poll()
    outcome = f"timed out after {TIMEOUT_SECONDS:g} s" if code is None else f"exited with code {code}"
    if missing := [row for row in rows if row not in found]:
        yield from (Result(row, crash=f"{module} {outcome} without this row") for row in missing)
    elif code != 0:
        yield from (replace(result, crash=f"{module} {outcome} after its last row") for result in found.values())


@contextmanager
def start_child(folder: Path, *arguments: str) -> Iterator[subprocess.Popen[bytes]]:
    """Start a measurement's process. On exit, let it stop its services, and then kill whatever is left."""
    (folder / RESULTS).touch()
    paths = os.pathsep.join(filter(None, [str(ROOT), os.environ.get("PYTHONPATH")]))
    environment = os.environ | {MARK: str(folder), "PYTHONPATH": paths}
    command = [sys.executable, "-m", __name__, str(folder), *arguments]
    # In its own session, the child gets one interrupt from this process, and no second one from the terminal.
    child = subprocess.Popen(command, env=environment, stdin=subprocess.DEVNULL, start_new_session=True)
    try:
        yield child
    finally:
        try:
            child.terminate()
            with suppress(subprocess.TimeoutExpired):
                child.wait(SHUTDOWN_SECONDS)
        finally:
            child.kill()
            child.wait()
            kill_leftovers(str(folder))


def follow_results(child: subprocess.Popen[bytes], path: Path) -> Iterator[Result]:
    """Yield the results that the child appends to a file, until it exits or times out."""
    start = time.monotonic()
    count = 0
    is_running = True
    while is_running:
        time.sleep(POLL_SECONDS)
        is_running = child.poll() is None and time.monotonic() - start < TIMEOUT_SECONDS
        lines = path.read_text("utf-8").split("\n")[count:-1]
        count += len(lines)
        yield from (Result(**json.loads(line)) for line in lines)


def kill_leftovers(mark: str) -> None:
    """Kill the processes that have a measurement's mark, and their descendants, which may lack it."""
    for process in marked(mark, name=MARK):
        with suppress(psutil.NoSuchProcess):
            for descendant in process.children(recursive=True):
                with suppress(psutil.NoSuchProcess):
                    descendant.kill()
    if not kill_marked(mark, name=MARK):
        print(f"Some processes with {MARK}={mark} could not be killed, and may disturb later rows.", file=sys.stderr)


def write_results(folder: str, module: str, release: str, commit: str, *rows: str) -> None:
    """Run a measurement in this process, and append its results to the folder's file."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    scratch = Path(folder, "scratch")
    scratch.mkdir()
    measure = importlib.import_module(module).measure
    with Path(folder, RESULTS).open("a", encoding="utf-8") as file:
        for result in measure(Request(rows, release, commit, scratch)):
            print(json.dumps(asdict(result), default=float), file=file, flush=True)


if __name__ == "__main__":
    write_results(*sys.argv[1:])
