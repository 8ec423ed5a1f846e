"""Starts and trains the programs of tests/programs/trials in one process. Usage: startup_trials EXECUTION CASE...

A case that ends with "joining" starts as a joining rank does, without the checks of the loss.
"""

import gc
import json
import sys
from pathlib import Path

import mindspore as ms
import msgspec

from tests.support.ranks.one_process import step
from workers.common.errors import ProgramError
from workers.common.local_spec import checked, read_spec, work_of
from workers.common.messages.reason import Reason, kind_of
from workers.common.wire.activity import ActivityPage
from workers.rank.preparation import prepare

FOLDER = Path(__file__).parents[2] / "programs/trials"


def train(execution, case, page):
    spec = read_spec(FOLDER) | {"execution": execution, "params": {"case": case}, "shuffle": "ordered" not in case}
    work = msgspec.structs.replace(work_of(checked(spec, 1), FOLDER, 0, ""), is_newcomer=case.endswith("joining"))
    gc.freeze()  # speeds up the collection that MindSpore runs before each compilation
    try:
        prepared = prepare(work)
        digests = prepared.probe(page)
    except ProgramError as error:
        return {"codes": [kind_of(Reason.from_error(error))]}
    assert not ms.get_context("enable_compile_cache")
    losses = [step(prepared, index, 1, page) for index in range(work.steps)]
    return {"codes": [*map(kind_of, prepared.notes)], "results": [digests, losses, prepared.state.weights_sha256()]}


if __name__ == "__main__":
    activity = ActivityPage(Path("phase"))
    Path("found.json").write_text(json.dumps({case: train(sys.argv[1], case, activity) for case in sys.argv[2:]}))
