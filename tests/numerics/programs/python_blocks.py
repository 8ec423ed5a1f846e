"""Runs the cases of tests/programs/python_blocks in one process, with all pipeline stages, and in plain MindSpore.

Usage: python_blocks TARGET EXECUTION:CASE[:RECOMPUTE[:STAGES]]...
"""

import gc
import importlib
import json
import sys
import tempfile
import time
from pathlib import Path

import mindspore as ms
import numpy as np
from mindspore import Tensor

from workers.common.errors import ProgramError
from workers.common.local_spec import checked, read_spec, work_of
from workers.compute.device.arrays import digest_arrays, to_host
from workers.compute.engine.executor import MicroBatch
from workers.rank.preparation import prepare

CODE = Path(__file__).parents[2] / "programs/python_blocks"
BATCHES = np.random.default_rng(1).standard_normal((3, 2, 2, 4), np.float32)
BATCHES[2, 0, 0, 0] = 9  # takes a branch that the trace has not seen


def prepare_stages(fields, stages):
    with tempfile.TemporaryDirectory() as storage:  # ranks agree on the stage boundaries through it
        for mesh_position in range(stages):
            sys.modules.pop("program", None)  # ranks do not share globals
            yield prepare(work_of(checked(read_spec(CODE) | fields, stages), CODE, mesh_position, storage))


def differentiate(executors, order):
    """Return each micro-batch's loss and gradients. All forward passes come first, as in the GPipe schedule."""
    found, batches = {micro_batch: {} for micro_batch in order}, {}
    for micro_batch in order:
        keep = lambda name, value, micro_batch=micro_batch: found[micro_batch].update({name: to_host(value).copy()})  # noqa: E731
        batches[micro_batch], boundary = MicroBatch((0, 0, micro_batch), 2, [*BATCHES[micro_batch]], keep), None
        for executor in executors:
            boundary = executor.forward(batches[micro_batch], 0, boundary)
    for micro_batch in order:
        last = result = executors[-1].backward(batches[micro_batch], 0, None)
        for executor in reversed(executors[:-1]):
            result = executor.backward(batches[micro_batch], 0, result.boundary)
        found[micro_batch]["loss"] = np.float32(last.loss)
    return found


def evaluate(executors):
    result = None
    for executor in executors if executors[0].model.program.evaluate else ():
        result = executor.evaluate(MicroBatch((0, -1, 0), 2, [*BATCHES[0]]), 0, result)
    return result if result is None else float(result[0])


def compute_reference(case, weights):
    sys.modules.pop("program")
    program = importlib.import_module("program")
    network = program.make_network(case).set_train()
    loss, trained = getattr(network, "loss", program.loss), network.trainable_params()
    for item in trained:
        item.set_data(Tensor(weights[item.name].copy()))
    names = [item.name for item in trained]  # a slice of a container renames them
    step = ms.value_and_grad(lambda x, labels: loss(network(x), labels) * len(x), None, trained)
    buffers = [item for item in network.get_parameters() if item.name.endswith("total")]
    for arrays in BATCHES:
        totals = [item.set_data(Tensor(weights[item.name].copy())) for item in buffers]
        value, gradients = step(*(Tensor(array.copy()) for array in arrays))
        found = {"loss": value.asnumpy()} | {item.name: item.asnumpy().copy() for item in totals}
        yield found | {name: item.asnumpy() for name, item in zip(names, gradients, strict=True)}


def measure_error(ours, theirs):
    """Return the largest relative error. A tied weight has a gradient for each use."""
    totals = {name: sum(x for slot, x in ours.items() if slot.partition("@")[0] == name) for name in theirs}
    return np.max([np.abs(totals[name] - x).max() / max(1, np.abs(x).max()) for name, x in theirs.items()])


def run_case(execution, case, recompute="none", stages="1"):
    layout = {"stages": int(stages)}
    fields = {"execution": execution, "recompute": recompute, "params": {"case": case}, "layout": layout}
    ranks = [*prepare_stages(fields, int(stages))]
    executors = [rank.step.executor for rank in ranks]
    # Results must not depend on which micro-batch a rank sees first.
    order = (0, 1, 2) if (recompute, stages) == ("none", "1") else (2, 1, 0)
    groups = [order] if len(executors) > 1 else [[micro_batch] for micro_batch in order]
    results = {micro_batch: each for group in groups for micro_batch, each in differentiate(executors, group).items()}
    found = [dict(sorted(results[micro_batch].items())) for micro_batch in range(3)]
    evaluation = evaluate(executors)
    weights = {name: value for rank in ranks for name, value in rank.step.model.views.items()}
    pairs = zip(found, compute_reference(case, weights), strict=True)
    biases = (x / np.abs(x).sum() for each in found for name, x in each.items() if name.endswith("bias") and x.any())
    return {
        "error": float(np.max([measure_error(*pair) for pair in pairs])),
        "digest": digest_arrays([value for each in found for value in each.values()]).hex(),
        "evaluation": evaluation,
        "notes": ranks[0].notes,
        "corrections": ranks[0].probe(None)["gradient"].split(", ")[1:] if "InSum" in case else None,
        "recomputed": [call.block for call in executors[0].traced.trace.calls if call.cost.is_recomputed],
        "distinct_biases": len({bias.round(4).tobytes() for bias in biases}),
    }


def main():
    found = {}
    for case in sys.argv[2:]:
        gc.freeze()  # speeds up the collection that MindSpore runs before each compilation
        began = time.process_time()
        try:
            found[case] = run_case(*case.split(":"))
        except ProgramError as error:
            found[case] = {"refused": str(error)}
        except Exception as error:  # noqa: BLE001 - what MindSpore raises is a finding here
            found[case] = {"failed": f"{type(error).__name__}: {error}"}
        found[case]["seconds"] = round(time.process_time() - began, 1)
        Path(sys.argv[1]).write_text(json.dumps(found, indent=1))


if __name__ == "__main__":
    main()
