"""Runs several reference processes, each forked from one that has imported MindSpore."""

import os
import subprocess
import sys
from pathlib import Path

import msgspec

from workers.common.local_spec import validate, work_of
from workers.common.storage.folder import FolderStorage
from workers.common.wire.forks import FIXED
from workers.common.wire.reports import Verdict
from workers.conformance.evidence import Request, list_recordings
from workers.host.environment import QUIET


def make_request(spec, code, storage, method="pynative"):
    """Return the request for the only recording in a storage folder."""
    [recording] = list_recordings(FolderStorage(storage), "local")
    return Request(work_of(validate(spec), code, 0, str(storage)), recording, method)


def replay(requests, folder):
    """Return the verdict on each request, by name."""
    command, given = [sys.executable, "-m", "tests.conformance.replay"], msgspec.msgpack.encode(requests)
    subprocess.run(command, input=given, cwd=folder, env=os.environ | FIXED | QUIET, check=True)
    return {name: msgspec.json.decode((folder / f"{name}.json").read_bytes(), type=Verdict) for name in requests}


def main():
    import workers.conformance.reference.verdicts  # noqa: F401
    from workers.conformance.reference.__main__ import check

    for name, request in msgspec.msgpack.decode(sys.stdin.buffer.read(), type=dict[str, Request]).items():
        if (pid := os.fork()) == 0:
            check(request, Path(f"{name}.json").resolve())
            os._exit(0)
        os.waitpid(pid, 0)


if __name__ == "__main__":
    main()
