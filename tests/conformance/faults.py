"""Recordings of jobs that the executors of release 0.2.0 trained incorrectly, for the tests of the conformance check.

`python -m tests.conformance.faults` records it. That must run on the commit that added this file, which has the check
but not yet the corrected executors.
"""

import contextlib
import shutil
import tarfile
import tempfile
from pathlib import Path

from service.settings import ROOT
from tests.support.fork_servers import SERVERS
from workers.common.local_spec import LocalFailed, ranks_of, read_spec
from workers.common.storage.folder import FolderStorage
from workers.conformance.recordings import list_recordings
from workers.local import run_local

PROGRAM = ROOT / "tests" / "programs" / "faults"
ARCHIVE = Path(__file__).with_name("faults.tar.gz")
WHOLE = {"shards": 1, "shard_batch": 8}
PIPELINE = {"layout": {"stages": 2}}
CASES = {
    "shared_activation": {},
    "shared_activation_dense": {},
    "pseudo_labels": PIPELINE,
    "ema_teacher": WHOLE | PIPELINE,
    "spectral_norm": WHOLE | {"execution": "eager"},
    "cached_weight": {},
    "list_argument": {},
    "global_kl": {},
    "numpy_noise": WHOLE,
    "backward_hook": {},
    "class_flag": {},
    "registered_buffer": WHOLE,
    "tensor_counter": WHOLE | {"execution": "eager", "steps": 8},
    "in_place_alias": {},
}


def make_spec(case):
    return read_spec(PROGRAM) | CASES[case] | {"params": {"case": case}, "conformance": "on"}


class Recorded(Exception):
    """Ends a run whose recording has been copied."""


def record(spec, code, folder):
    """Train a job until it has stored its recording, and copy that to a storage folder."""
    with tempfile.TemporaryDirectory() as scratch:
        storage = Path(scratch, "storage")

        def copy_recording(report):
            for recording in list_recordings(FolderStorage(storage), "local"):
                shutil.copytree(storage / recording, folder / recording, dirs_exist_ok=True)
                raise Recorded

        with contextlib.suppress(LocalFailed, Recorded):
            run_local(spec, code, ranks_of(spec), Path(scratch), copy_recording, servers=SERVERS)


def main():
    with tempfile.TemporaryDirectory() as folder, tarfile.open(ARCHIVE, "w:gz") as archive:
        for case in CASES:
            record(make_spec(case), PROGRAM, Path(folder, case))
            archive.add(Path(folder, case), case, filter=lambda item: item.replace(uname="", gname="", deep=False))


if __name__ == "__main__":
    main()
