"""Training of small programs with 1, 2 and 3 simulated ranks in one process.

The last rank's micro-batches run first, so stateful RNGs and other order dependence change the weights. Usage:
one_process FOLDER TARGET CASE...
"""

import gc
import json
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import numpy as np

from workers.common.errors import ProgramError
from workers.common.local_spec import checked, read_spec, work_of
from workers.common.wire.activity import ActivityPage
from workers.common.wire.protocol import Precision, Work
from workers.compute.engine.evaluation import evaluate
from workers.numerics.flat_buffer import merge
from workers.numerics.metrics import aggregate_metrics
from workers.numerics.records import StepRecords, pack_records
from workers.numerics.reduction import combine
from workers.numerics.sampling import split_evenly
from workers.rank.preparation import Prepared, prepare

HALF = " in fp16"


def step(prepared: Prepared, index: int, ranks: int, page: ActivityPage) -> float:
    """Simulate one step on the given number of ranks, and return its loss."""
    model = prepared.step.model
    sampling = prepared.step.sampling
    sums = {}
    records = []
    for share in reversed(split_evenly(sampling.shards, ranks)):
        computed = prepared.step.compute(index, share, page, lambda: None)
        sums |= computed.sums
        records += computed.records
    records.sort(key=lambda record: record.micro_batch)

    def add(left: Any, right: Any) -> Any:
        for section in model.layout.sections:
            merge(section.kind, left[section.begin : section.end], right[section.begin : section.end])
        return left

    total = combine(sampling.occupied(index), sums, add)
    divisors = {"gradient": sum(record.weight for record in records), "mean": sum(record.samples for record in records)}
    for section in model.layout.sections:
        part = slice(section.begin, section.end)
        model.reduced[part] = total[part] / np.float32(divisors.get(section.kind, 1.0))
    prepared.step.release(list(sums.values()))
    prepared.step.sum_tied()
    prepared.step.apply(index)
    return StepRecords(pack_records(records)).mean_loss


def evaluated(prepared: Prepared, ranks: int) -> str:
    """Return the evaluation result on the given number of ranks, if the program has an evaluation."""
    sampling = prepared.step.sampling
    shares = reversed(split_evenly(sampling.shards, ranks))
    records = [
        record for share in shares for record in evaluate(prepared.step, sampling.shards, sampling.shard_batch, share)
    ]
    return str(aggregate_metrics(StepRecords(pack_records(records)), "eval_") or "")


def train(work: Work, page: ActivityPage) -> dict[str, Any]:
    """Train as 1, 2 and 3 ranks would; return the notes, the losses and the digests."""
    found: dict[str, Any] = {"digests": []}
    prepared = prepare(work)
    prepared.probe(page)
    start = prepared.state.copy()
    for ranks in (1, 2, 3):
        prepared.state.write(start)
        losses = [step(prepared, index, ranks, page) for index in range(work.steps or 1)]
        found["digests"].append(prepared.state.weights_sha256() + evaluated(prepared, ranks))
    moved = [name for name, value in start.items() if not np.array_equal(value, prepared.state.arrays[name])]
    return found | {
        "notes": prepared.notes,
        "losses": losses,
        "moved": moved,
        "graphs": len(prepared.step.executor.stages[0].gradient.compile_cache),
    }


def main() -> None:
    """Train each case, or report why it is refused."""
    folder = Path(sys.argv[1])
    target = Path(sys.argv[2])
    work = work_of(checked(read_spec(folder), 1), folder, 0, "")
    found = {}
    with tempfile.TemporaryDirectory() as scratch:
        page = ActivityPage(Path(scratch) / "phase")
        for case in sys.argv[3:]:
            gc.freeze()  # speeds up the collection that MindSpore runs before each compilation
            began = time.monotonic()
            try:
                found[case] = train(replace_case(work, case), page)
            except ProgramError as error:
                found[case] = {"refused": str(error)}
            except Exception as error:  # noqa: BLE001 - what MindSpore raises is a finding here
                found[case] = {"failed": f"{type(error).__name__}: {error}"}
            found[case]["seconds"] = round(time.monotonic() - began, 1)
            target.write_text(json.dumps(found, indent=1))


def replace_case(work: Work, case: str) -> Work:
    """Return the same work with another case, in fp16 if the case name requests it."""
    import msgspec

    precision = Precision("fp16" if case.endswith(HALF) else "fp32")
    return msgspec.structs.replace(work, params={"case": case.removesuffix(HALF)}, precision=precision)


if __name__ == "__main__":
    main()
