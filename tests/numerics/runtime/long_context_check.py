"""Runs one micro-batch of tests/programs/long_context/deep.py with and without recomputation, and prints JSON."""

import json
import sys
from pathlib import Path
from unittest.mock import patch

from workers.common.local_spec import checked, read_spec, work_of
from workers.compute.blocks.differentiation import CustomGradient
from workers.compute.device.arrays import digest_arrays
from workers.compute.engine.executor import MicroBatch
from workers.compute.internals.memory_pool import USED, read_pool
from workers.compute.operators import logits
from workers.rank.preparation import prepare

CODE = Path(__file__).parents[2] / "programs/long_context"


def run(recompute):
    """Return the table rows that were read, and the activations in memory at the end of each layer's backward pass."""
    fields = {"program": "deep:build", "execution": "eager", "shard_batch": 1, "recompute": recompute}
    with patch.object(logits, "read_rows", wraps=logits.read_rows) as reads:
        step = prepare(work_of(checked(read_spec(CODE) | fields, 1), CODE, 0, "")).step
        found = {"startup_tiles": count_tiles(reads)}
        arrays = step.feed.fetch(step.sampling.ids(0, 0), 0).arrays
        gradients = {}
        batch = MicroBatch((0, 0, 0), 1, arrays, lambda name, value: gradients.update({name: value.copy()}))
        before = read_pool(USED)
        step.executor.forward(batch, 0, None)
        found["step_tiles"] = count_tiles(reads)
    in_use = []
    backward = CustomGradient.backward

    def measure(ctx, *seeds):
        if type(ctx.cell).__name__ == "Marker":
            in_use.append((read_pool(USED) - before) / arrays[0].nbytes)
        return backward(ctx, *seeds)

    with patch.object(CustomGradient, "backward", staticmethod(measure)):
        step.executor.backward(batch, 0, None)
    return found | {"in_use": in_use, "gradients": digest_arrays([gradients[x] for x in sorted(gradients)]).hex()}


def count_tiles(reads):
    return len({call.args[1].start for call in reads.call_args_list if isinstance(call.args[1], slice)})


if __name__ == "__main__":
    json.dump({recompute: run(recompute) for recompute in ("none", "all")}, sys.stdout)
