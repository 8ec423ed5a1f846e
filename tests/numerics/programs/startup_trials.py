"""Starts and trains the programs of tests/programs/trials in one process. Usage: startup_trials EXECUTION CASE...

A case that ends with "joining" starts as a joining rank does, without the checks of the loss. With "standby", no
rank has started in its layout yet.
"""

import gc
import json
import sys
from pathlib import Path
from unittest.mock import patch

import mindspore as ms
import msgspec

from tests.support.ranks.one_process import evaluated, step
from workers.common.errors import ProgramError
from workers.common.local_spec import checked, read_spec, work_of
from workers.common.messages.reason import Reason, kind_of
from workers.common.wire.activity import ActivityPage
from workers.rank.preparation import prepare

FOLDER = Path(__file__).parents[2] / "programs/trials"


def train(execution, case, page):
    spec = read_spec(FOLDER) | {"execution": execution, "params": {"case": case}, "shuffle": "ordered" not in case}
    spec["evaluate_every"] = int("periodic" in case)
    work = work_of(checked(spec, 1), FOLDER, 0, "")
    if case.endswith("joining"):
        memory = msgspec.structs.replace(work.memory, is_admitted="standby" not in case)
        work = msgspec.structs.replace(work, is_newcomer=True, memory=memory)
    gc.freeze()  # speeds up the collection that MindSpore runs before each compilation
    try:
        prepared = prepare(work)
        with patch.object(prepared.step, "compute", wraps=prepared.step.compute) as compute:
            digests = prepared.probe(page)
    except ProgramError as error:
        return {"codes": [kind_of(Reason.from_error(error))]}
    assert not ms.get_context("enable_compile_cache")
    is_deferred = "evaluated" in case and not prepared.step.executor.stages[0].evaluation.compile_cache
    losses = [step(prepared, index, 1, page) for index in range(work.steps)]
    with patch.object(prepared.step.model.transfer, "run", wraps=prepared.step.model.transfer.run) as run:
        metrics = evaluated(prepared, 1)
    return {
        "codes": [*map(kind_of, prepared.notes)],
        "results": [digests, losses, metrics, prepared.state.weights_sha256()],
        "work": {"is_deferred": is_deferred, "passes": compute.call_count, "evaluations": run.call_count},
    }


if __name__ == "__main__":
    activity = ActivityPage(Path("phase"))
    Path("found.json").write_text(json.dumps({case: train(sys.argv[1], case, activity) for case in sys.argv[2:]}))
