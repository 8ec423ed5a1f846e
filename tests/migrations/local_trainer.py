"""A process that trains programs on one replica, with the Muster on its PYTHONPATH and one fork server for all of them.

Usage: `python -P local_trainer.py FOLDER`. It answers each input line, `[CODE, SPEC CHANGES]`, with a line of JSON.
Earlier releases run this file too, so it imports nothing from the tests.
"""

import json
import sys
import tempfile
from datetime import timedelta
from pathlib import Path

import msgspec

from workers.common.local_spec import LocalFailed, ranks_of, read_spec
from workers.host.forking import ForkServers
from workers.local import run_local


def train(code: Path, changes: dict, folder: Path, servers: ForkServers) -> str:
    """Train a program in a new subfolder, and return its result or its error as JSON."""
    scratch = Path(tempfile.mkdtemp(dir=folder))
    spec = read_spec(code) | changes
    try:
        result = run_local(spec, code, ranks_of(spec), scratch, servers=servers).result
    except LocalFailed as error:
        result = {"error": str(error)}
    return msgspec.json.encode(result).decode()


def main() -> None:
    """Run the command line."""
    folder = Path(sys.argv[1])
    servers = ForkServers(folder, timedelta(seconds=30))
    for line in sys.stdin:
        code, changes = json.loads(line)
        sys.stdout.write(train(Path(code), changes, folder, servers) + "\n")
        sys.stdout.flush()


if __name__ == "__main__":
    main()
