"""Trains each case undisturbed, and again with a rebuild half-way and three simulated ranks. Prints JSON.

Usage: resume_in_process FOLDER CASE...
"""

import gc
import json
import sys
from pathlib import Path

from tests.support.ranks.one_process import replace_case, step
from workers.common.errors import ProgramError
from workers.common.local_spec import checked, read_spec, work_of
from workers.common.messages.reason import Reason, kind_of
from workers.common.wire.activity import ActivityPage
from workers.rank.preparation import prepare


def compare_runs(work, page):
    first = prepare(work)
    half = work.steps // 2
    first.probe(page)
    for index in range(work.steps):
        if index == half:
            saved = first.state.copy()
        step(first, index, 1, page)
    resumed = prepare(work)
    resumed.probe(page)
    resumed.state.write(saved)
    for index in range(half, work.steps):
        step(resumed, index, 3, page)
    is_equal = first.state.weights_sha256() == resumed.state.weights_sha256()
    return "equal" if is_equal else "; ".join(map(describe, first.notes)) or "differs"


def describe(reason):
    return f"[{kind_of(reason)}] {reason}"


def main():
    folder = Path(sys.argv[1])
    found = {}
    work = work_of(checked(read_spec(folder), 1), folder, 0, "")
    for case in sys.argv[2:]:
        gc.freeze()  # speeds up the collection that MindSpore runs before each compilation
        try:
            found[case] = compare_runs(replace_case(work, case), ActivityPage(Path("phase")))
        except ProgramError as error:
            found[case] = describe(Reason.from_error(error))
    sys.stdout.write(json.dumps(found, indent=1))


if __name__ == "__main__":
    main()
