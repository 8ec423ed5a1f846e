"""Trains tests/programs/half_storage in one process. Reads spec fields by line, and prints JSON outcomes."""

import json
import sys
from pathlib import Path

from tests.support.ranks.one_process import step
from workers.common.errors import ProgramError
from workers.common.local_spec import checked, read_spec, work_of
from workers.common.messages.reason import Reason, kind_of
from workers.common.wire.activity import ActivityPage
from workers.compute.engine.executor import MicroBatch
from workers.compute.internals.memory_pool import USED, read_pool
from workers.rank.preparation import prepare

PROGRAM = Path(__file__).parents[2] / "programs/half_storage"


def train(fields, page):
    try:
        prepared = prepare(work_of(checked(read_spec(PROGRAM) | fields, 1), PROGRAM, 0, ""))
    except ProgramError as error:
        return {"code": kind_of(Reason.from_error(error)), "text": str(error)}
    losses = [step(prepared, index, 1, page) for index in range(2)]
    state = prepared.state
    executor = prepared.step.executor
    before = read_pool(USED)
    executor.forward(MicroBatch((0, 0, 0), 3, prepared.step.last_batch), 0, None)
    saved = read_pool(USED) - before
    executor.discard()
    dtypes = {name: state.read(name).dtype.name for name in state.weights}
    return {"result": [state.weights_sha256(), *losses], "dtypes": dtypes, "saved_bytes": saved}


if __name__ == "__main__":
    for line in sys.stdin:
        sys.stdout.write(json.dumps(train(json.loads(line), ActivityPage(Path(sys.argv[1])))) + "\n")
        sys.stdout.flush()
