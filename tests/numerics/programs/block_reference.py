"""Compares one step's gradients and buffers in blocks and eager mode with those of plain MindSpore.

Usage: block_reference TARGET EXECUTION:CASE[:RECOMPUTE[:STAGES]]... The cases are either all numbers of
tests/programs/architectures, or all names in tests/programs/idioms. STAGES is for cases that must be refused.
"""

import gc
import json
import random
import sys
import tempfile
from pathlib import Path

import mindspore as ms
import numpy as np
from mindspore import Tensor, nn

from workers.common.errors import ProgramError
from workers.common.local_spec import checked, read_spec, work_of
from workers.common.wire.activity import ActivityPage
from workers.rank.preparation import prepare

PROGRAMS = Path(__file__).parents[2] / "programs"


class PlainSum(nn.Cell):
    def __init__(self, parts):
        super().__init__()
        for index, part in enumerate(parts):
            self.insert_child_to_cell(str(index), part)

    def construct(self, *inputs):
        return sum(part(*inputs) for part in self.cells())


def compute_reference(case, weights, arrays):
    """Return the summed loss, gradients and buffers of one micro-batch."""
    program = sys.modules["program"]
    network = program.make_network(
        *((random.Random(int(case)), PlainSum, 0.0) if case.isdigit() else [case])
    ).set_train()
    for item in network.get_parameters():
        item.set_data(Tensor(weights[item.name].copy()))

    def forward(x, *columns):
        *masks, labels = columns
        for cell in network if isinstance(network, nn.SequentialCell) else [network]:
            x = cell(x) if masks and isinstance(cell, program.Embed) else cell(x, *masks)
        return program.loss(x, labels) * len(labels)

    trained = network.trainable_params()
    loss, gradients = ms.value_and_grad(forward, None, trained)(*map(Tensor, arrays))
    found = {item.name: item.asnumpy() * len(arrays[0]) for item in network.get_parameters() if "moving" in item.name}
    return found | {"loss": loss.asnumpy()} | {a.name: b.asnumpy() for a, b in zip(trained, gradients, strict=True)}


def compare(page, execution, case, recompute="none", stages="1"):
    """Return each tensor's error, relative to the largest value of the reference or to 1, or the refusal."""
    gc.freeze()  # speeds up the collection that MindSpore runs before each compilation
    code = PROGRAMS / ("architectures" if case.isdigit() else "idioms")
    params = {"number": int(case), "dropout": 0.0} if case.isdigit() else {"case": case}
    fields = {"execution": execution, "recompute": recompute, "params": params, "layout": {"stages": int(stages)}}
    try:
        with tempfile.TemporaryDirectory() as storage:
            prepared = prepare(work_of(checked(read_spec(code) | fields, int(stages)), code, 0, storage))
    except ProgramError as error:
        return str(error)
    prepared.probe(page)
    step = prepared.step
    model = prepared.step.model
    computed = step.compute(0, (0, 3), page, lambda: None)
    model.reduced[:] = computed.sums[0, 3]
    step.sum_tied()
    ours = model.gradients | {slot.name: slot.view(model.reduced) for slot in model.layout.buffers}
    ours["loss"] = sum(record.loss for record in computed.records)
    batches = [step.feed.fetch(step.sampling.ids(0, micro_batch), 0).arrays for micro_batch in range(3)]
    each = [compute_reference(case, model.views, arrays) for arrays in batches]
    theirs = {name: sum(found[name] for found in each) for name in each[0]}
    assert ours.keys() == theirs.keys()
    return {
        name: float(np.abs(ours[name] - value).max() / max(1, np.abs(value).max())) for name, value in theirs.items()
    }


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        activity = ActivityPage(Path(scratch) / "phase")
        Path(sys.argv[1]).write_text(json.dumps({case: compare(activity, *case.split(":")) for case in sys.argv[2:]}))
