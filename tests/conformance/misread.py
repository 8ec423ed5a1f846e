"""Recordings and data surveys of jobs whose programs release 0.3.0 misread, for the tests of the conformance check.

`python -m tests.conformance.misread` records them. That must run with the data loader and the
executors of release 0.3.0, to which survey.py must be adapted.
"""

import sys
import tarfile
import tempfile
from pathlib import Path

from service.settings import ROOT
from tests.conformance.faults import record
from tests.conformance.reference_runs import make_request, run_references
from workers.common.local_spec import read_spec

PROGRAM = ROOT / "tests" / "programs" / "misread"
ARCHIVE = Path(__file__).with_name("misread.tar.gz")
CASES = {
    "middle_fold": {},
    "evaluation_remainder": {},
    "subset_per_epoch": {},
    "flipped_masks": {},
    "mixup": {},
    "keyword_column": {},
    "single_prediction": {"shards": 2, "shard_batch": 12},
    "accuracy": {},
    "frozen_statistics": {},
    "late_term": {"layout": {"tensor": 2}, "steps": 13},
    "sparse_table": {},
    "divided_rate": {"execution": "eager"},
}


def make_spec(case):
    return read_spec(PROGRAM) | CASES[case] | {"params": {"case": case}}


def main():
    with tempfile.TemporaryDirectory() as name, tarfile.open(ARCHIVE, "w:gz") as archive:
        folder = Path(name)
        for case in CASES:
            record(make_spec(case), PROGRAM, folder / case)
        verdicts = run_references(
            {case: make_request(make_spec(case), PROGRAM, folder / case) for case in CASES}, folder
        )
        for case, verdict in verdicts.items():
            sys.stdout.write(f"{case}: {verdict.outcome}: {verdict.text}\n")
            for item in (case, f"{case}.survey"):
                archive.add(folder / item, item, filter=lambda entry: entry.replace(uname="", gname="", deep=False))


if __name__ == "__main__":
    main()
