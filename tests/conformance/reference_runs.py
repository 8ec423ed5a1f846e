"""Runs several reference processes, each forked from one that has imported MindSpore."""

import os
import subprocess
import sys
from pathlib import Path

import msgspec

from workers.common.collector import freeze_imports
from workers.common.local_spec import validate, work_of
from workers.common.storage.folder import FolderStorage
from workers.common.wire.forks import FIXED
from workers.common.wire.reports import Verdict
from workers.conformance.recordings import ReferenceRequest, list_recordings
from workers.host.environment import QUIET


def make_request(spec, code, storage, method="pynative"):
    """Return the request for the only recording in a storage folder."""
    [recording] = list_recordings(FolderStorage(storage), "local")
    return ReferenceRequest(work_of(validate(spec), code, 0, str(storage)), recording, method)


def run_references(requests, folder):
    """Return the verdict on each request, by name. A stored NAME.survey replaces the survey of the job's data."""
    command = [sys.executable, "-m", "tests.conformance.reference_runs"]
    given = msgspec.msgpack.encode(requests)
    subprocess.run(command, input=given, cwd=folder, env=os.environ | FIXED | QUIET, check=True)
    return {name: msgspec.json.decode((folder / f"{name}.json").read_bytes(), type=Verdict) for name in requests}


def main():
    with freeze_imports():  # as in the reference process
        import workers.conformance.reference.verdicts  # noqa: F401
    from workers.conformance.__main__ import check, compare

    for name, request in msgspec.msgpack.decode(sys.stdin.buffer.read(), type=dict[str, ReferenceRequest]).items():
        target = Path(f"{name}.json").resolve()
        if (pid := os.fork()) == 0:
            if (survey := target.with_suffix(".survey")).exists():
                compare(request, survey, target)
            else:
                check(request, target)
            os._exit(0)
        os.waitpid(pid, 0)


if __name__ == "__main__":
    main()
