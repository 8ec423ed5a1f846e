"""Training of tests/programs/generated with a plain MindSpore loop in float32. It imports nothing of Muster.

Usage: generated_plain CASES TARGET. Both are pickle files: a list of (options, overflowed steps), and their results.
"""

import gc
import pickle
import sys
from pathlib import Path

import mindspore as ms
import numpy as np
from mindspore import Tensor, nn

from tests.programs.generated import program

WEIGHTED = "counted", "weighted", "tokens"
TRAINING_MODES = "no norm", "untouched", "left over"


def list_steps(options):
    """Yield each step's micro-batches, in the documented sample order."""
    size = options["micro_batch"]
    count = options["samples"]
    used = count // size * size if options["drop_remainder"] else count
    per_step = size * options["shards"]
    for step in range(options["steps"]):
        epoch, place = divmod(step, -(-used // per_step))
        order = np.random.Generator(np.random.Philox(key=np.array([0, epoch], np.uint64))).permutation(count)
        ids = order[:used][place * per_step :][:per_step]
        yield np.split(ids, range(size, len(ids), size))


def compute_loss(parts, options, x, labels):
    value = parts.loss(parts.network(x), labels)
    if isinstance(value, dict):
        value = value["loss"]
    if options["form"] in WEIGHTED:
        return value[0], Tensor(float(value[1]))
    return (value[0] if isinstance(value, tuple) else value) * len(x), Tensor(float(len(x)))


def run_step(parts, options, optimizer, batches):
    """Update with the gradient of the global mean, and average the micro-batches' statistics."""
    statistics = [item for item in parts.network.get_parameters() if "moving" in item.name]
    before = [item.asnumpy().copy() for item in statistics]
    after = [np.zeros_like(item) for item in before]
    differentiate = ms.value_and_grad(
        lambda *batch: compute_loss(parts, options, *batch), None, optimizer.parameters, True
    )
    results = []
    for ids in batches:
        results.append(differentiate(*(Tensor(column[ids]) for column in parts.data)))
        for item, first, total in zip(statistics, before, after, strict=True):
            total += item.asnumpy() * len(ids) / sum(map(len, batches))
            item.set_data(Tensor(first.copy()))
    for item, total in zip(statistics, after, strict=True):
        item.set_data(Tensor(total))
    weight = sum(float(value[1]) for value, _ in results)
    gradients = [sum(x.asnumpy() for x in each) / weight for each in zip(*(each for _, each in results), strict=True)]
    norm = np.sqrt(sum((gradient**2).sum() for gradient in gradients))
    factor = min(1, (options["clip_norm"] or np.inf) / norm) * optimizer.loss_scale
    optimizer(tuple(Tensor(np.asarray(gradient * factor, np.float32)) for gradient in gradients))


def measure_scalars(parts, options):
    """Return the first step's means of the values in `reports`, which maps metrics to keys or positions."""
    reports = options.get("reports", {})
    batches = next(list_steps(options)) if reports else []
    columns = [[Tensor(column[ids]) for column in parts.data] for ids in batches]
    values = [parts.loss(parts.network(x), labels) for x, labels in columns]
    sizes = [len(ids) for ids in batches]
    return {name: np.average([float(each[key]) for each in values], weights=sizes) for name, key in reports.items()}


def evaluate(parts, options):
    parts.network.set_train(False)
    x, labels = map(Tensor, parts.held_out)
    if options["evaluation"] == "loss":
        total, weight = compute_loss(parts, options, x, labels)
        return {"loss": float(total) / float(weight)}
    if options["evaluation"] == "sums":
        loss, size = program.sums(parts.network(x), labels)
        return {"loss": float(loss) / len(x), "size": float(size) / len(x)}
    return {}


def train(options, overflowed):
    """Sparse gradients work only in graph mode, and cannot be accumulated."""
    gc.freeze()  # speeds up the collection that MindSpore runs before each compilation
    ms.set_context(mode=ms.GRAPH_MODE if options["sparse"] else ms.PYNATIVE_MODE)
    parts = program.make_parts(options)
    if options["modes"] in TRAINING_MODES:
        parts.network.set_train()
    initial = [item.asnumpy().copy() for item in parts.network.get_parameters()]
    metrics = measure_scalars(parts, options)
    optimizer = parts.optimizer(parts.network.trainable_params())
    sparse = nn.TrainOneStepCell(program.WithLoss(parts.network, parts.loss), optimizer) if options["sparse"] else None
    for step, batches in enumerate(list_steps(options)):
        if sparse is not None:
            sparse(*(Tensor(column[np.concatenate(batches)]) for column in parts.data))
        elif step not in overflowed:
            run_step(parts, options, optimizer, batches)
    weights = [item.asnumpy().copy() for item in parts.network.get_parameters()]
    return {"initial": initial, "weights": weights, "metrics": metrics, "evaluation": evaluate(parts, options)}


if __name__ == "__main__":
    ms.runtime.launch_blocking()  # or the dispatch threads spin
    found = [train(*case) for case in pickle.loads(Path(sys.argv[1]).read_bytes())]
    assert not any(name.partition(".")[0] in ("workers", "service", "api") for name in sys.modules)
    Path(sys.argv[2]).write_bytes(pickle.dumps(found))
