"""Training of tests/programs/generated with Muster, on two simulated ranks in one process.

Usage: generated_muster CASES TARGET. Both are pickle files: a list of options, and their results.
"""

import gc
import pickle
import sys
import tempfile
import traceback
from pathlib import Path

from tests.support.ranks.one_process import step
from workers.common.errors import ProgramError
from workers.common.local_spec import checked, read_spec, work_of
from workers.common.wire.activity import ActivityPage
from workers.compute.engine.evaluation import evaluate
from workers.numerics.metrics import aggregate_metrics
from workers.numerics.records import StepRecords, pack_records
from workers.rank.preparation import prepare

CODE = Path(__file__).parents[2] / "programs/generated"


def measure_first_step(prepared, options, page):
    computed = prepared.step.compute(0, (0, options["shards"]), page, lambda: None)
    prepared.step.release(list(computed.sums.values()))
    metrics = aggregate_metrics(StepRecords(pack_records(computed.records)))
    return {name: value for name, value in metrics.items() if name != "loss"}


def train(options, page):
    fields = {name: options[name] for name in ("execution", "precision", "steps", "shards")}
    spec = read_spec(CODE) | fields | {"shard_batch": options["micro_batch"], "params": options}
    prepared = prepare(work_of(checked(spec, 1), CODE, 0, ""))
    digests = prepared.probe(page)
    metrics = measure_first_step(prepared, options, page) if "reports" in options else {}
    overflowed = []
    for index in range(options["steps"]):
        step(prepared, index, min(2, options["shards"]), page)
        if not prepared.step.update_metrics:
            overflowed.append(index)
    model = prepared.step.model
    records = evaluate(prepared.step, options["shards"], options["micro_batch"], (0, options["shards"]))
    return {
        "weights": [model.views[item.name].copy() for item in model.network.list_parameters()],
        "evaluation": aggregate_metrics(StepRecords(pack_records(records)), "eval_") if records else {},
        "metrics": metrics,
        "overflowed": overflowed if model.scaler is not None else [],
        "corrections": digests["gradient"].split(", ")[1:],
        "notes": [*map(str, prepared.notes)],
    }


def attempt(options, page):
    gc.freeze()  # speeds up the collection that MindSpore runs before each compilation
    try:
        return train(options, page)
    except ProgramError as error:
        return {"refused": str(error)}
    except Exception:  # noqa: BLE001 - the test reports it
        return {"refused": traceback.format_exc()[-3000:]}


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        activity = ActivityPage(Path(scratch) / "phase")
        found = [attempt(case, activity) for case in pickle.loads(Path(sys.argv[1]).read_bytes())]
    Path(sys.argv[2]).write_bytes(pickle.dumps(found))
