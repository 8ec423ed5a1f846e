"""Training cells whose outputs, state or collectives are not plain tensors and children."""

import json
import shutil

import pytest

from tests.elastic.runs import PROJECT, read_files, read_final_weights, train_elastic, train_plain
from tests.support.messages import has_code, pattern
from workers.conformance.recordings import average_outputs
from workers.local import LocalFailed

pytestmark = pytest.mark.mindspore

CELLS = '''
import logging
import sys


class Penalized(TwoLosses):
    def construct(self, x, y):
        logits = self.network(x)
        return self.loss(logits, y), {"penalty": 0.1 * ops.square(logits).mean()}


@ms.jit_class
class Accumulator:
    def __init__(self, optimizer):
        self.optimizer = optimizer
        self.counter = Parameter(Tensor(0, ms.int32), "counter", requires_grad=False)
        self.sums = optimizer.parameters.clone("sum", init="zeros")

    def add(self, gradients):
        for index in range(len(gradients)):
            ops.assign_add(self.sums[index], gradients[index])
        ops.assign_add(self.counter, Tensor(1, ms.int32))
        if self.counter % 2 == 0:
            self.optimizer(self.sums)
            for total in self.sums:
                ops.assign(total, ops.zeros_like(total))


class Helped(nn.Cell):
    """Keeps its state in `jit_class` objects, and returns a dict, an array and numbers."""

    def __init__(self, network, loss, optimizer):
        super().__init__(auto_prefix=False)
        self.network = Penalized(network, loss)
        self.optimizer = optimizer
        self.scaler = ms.amp.DynamicLossScaler(1024.0, 2, 5)
        self.accumulator = Accumulator(optimizer)
        self.differentiate = ms.value_and_grad(self.forward, None, optimizer.parameters)

    def forward(self, x, y):
        loss, terms = self.network(x, y)
        return self.scaler.scale(loss + terms["penalty"])

    def construct(self, x, y):
        loss, gradients = self.differentiate(x, y)
        loss = self.scaler.unscale(loss)
        self.accumulator.add(self.scaler.unscale(gradients))
        self.scaler.adjust(ms.amp.all_finite(gradients))
        return loss.asnumpy(), {"loss": loss, "scale": float(self.scaler.scale_value)}, bool(loss > 1.1), 2**30 + 1


class Unoptimized(Step):
    """Clips by a norm that includes a gradient which its optimizer does not get."""

    def __init__(self, network, loss, optimizer):
        super().__init__(network, loss, nn.SGD(network.last.trainable_params(), 0.1))
        self.everything = ms.ParameterTuple([*self.weights, network.first.weight])

    def construct(self, x, y):
        loss, gradients = ms.value_and_grad(self.network, None, self.everything)(x, y)
        self.optimizer(ops.clip_by_global_norm(gradients, 0.3)[:2])
        return loss


all_reduce = []


class ClippingOutside(Step):
    """Its all-reduce is no child cell."""

    def __init__(self, network, loss, optimizer):
        super().__init__(network, loss, optimizer)
        all_reduce.append(ops.AllReduce())

    def construct(self, x, y):
        loss, gradients = self.differentiate(x, y)
        self.optimizer(tuple(map(all_reduce[0], ops.clip_by_global_norm(gradients, 0.3))))
        return loss


class Separate(nn.Cell):
    def __init__(self, network, loss, optimizer):
        super().__init__(auto_prefix=False)
        self.network = network
        self.loss = loss
        self.optimizer = optimizer

    def construct(self, x, y):
        loss, gradients = ms.value_and_grad(lambda: self.loss(self.network(x), y), None, self.optimizer.parameters)()
        self.optimizer(gradients)
        return loss


class Logging(Step):
    """Logs its loss, and exits if that is not finite. It zeroes NaN gradients before the all-reduce."""

    def construct(self, x, y):
        loss, gradients = self.differentiate(x, y)
        print("printed loss", loss)
        logging.getLogger("cell").warning("logged loss %s", loss)
        if not ops.isfinite(loss):
            sys.exit(1)
        self.optimizer(self.grad_reducer(tuple(each.masked_fill(ops.isnan(each), 0.0) for each in gradients)))
        return loss


class Raising(Step):
    def construct(self, x, y):
        loss, gradients = self.differentiate(x, y)
        print("printed loss", loss)
        if ops.isnan(loss + gradients[0].sum()):
            raise ValueError("the training has diverged")
        self.optimizer(self.grad_reducer(gradients))
        return loss


class ClippingOutliers(Step):
    def construct(self, x, y):
        loss, gradients = self.differentiate(x, y)
        self.optimizer(self.grad_reducer((ops.clip_by_value(gradients[0], -1e4, 1e4), *gradients[1:])))
        return loss


class Freezing(Step):
    def construct(self, x, y):
        self.network.set_train(bool(self.optimizer.global_step < 3))
        loss, gradients = self.differentiate(x, y)
        self.network.set_train()
        self.optimizer(gradients)
        return loss


class Twice(nn.Cell):
    """Has two optimizers, and a network without `set_grad`."""

    def __init__(self, network, loss, optimizer):
        super().__init__(auto_prefix=False)
        self.network = nn.WithLossCell(network, loss)
        self.weights = ms.ParameterTuple(network.trainable_params())
        self.body = nn.SGD(self.weights[:-2], 0.1)
        self.head = nn.SGD(self.weights[-2:], 0.2)

    def construct(self, x, y):
        loss = self.network(x, y)
        gradients = ms.grad(self.network, None, self.weights)(x, y)
        self.body(gradients[:-2])
        self.head(gradients[-2:])
        return loss


class Embedding(nn.Cell):
    def __init__(self):
        super().__init__()
        self.rows = nn.EmbeddingLookup(2, 3, sparse=True)
        self.last = nn.Dense(3, 3)

    def construct(self, x):
        return self.last(self.rows((x[:, 0] > 0).astype(ms.int32)))


NETWORKS["sparse"] = Embedding
CELLS |= {cell.__name__: cell for cell in (Helped, Unoptimized, ClippingOutside, Separate)}
CELLS |= {cell.__name__: cell for cell in (Logging, Raising, ClippingOutliers, Freezing, Twice)}
CELLS["Lazy"] = lambda network, loss, _: nn.TrainOneStepCell(
    nn.WithLossCell(network, loss), nn.LazyAdam(network.trainable_params())
)
CELLS["Penalized"] = lambda network, loss, optimizer: nn.TrainOneStepCell(Penalized(network, loss), optimizer)
'''
RECORDING = """
class Saving(ms.Callback):
    def on_train_step_end(self, context):
        array, terms, *numbers = context.original_args().net_outputs
        rows.append([array.item(), float(terms["loss"].asnumpy()), terms["scale"], *numbers])

rows = []
model.train(2, data, Saving())
Path("rows.json").write_text(json.dumps(rows))
"""
BARRIER = "ms.communication.comm_func.barrier()\n"
TRAINING = "model.train(1, data)\n"
WARNINGS = "elastic_filters_first", "elastic_shared_names", "elastic_forward_twice", "elastic_repeated_ids"


def create_project(tmp_path, training=TRAINING):
    project = shutil.copytree(PROJECT, tmp_path / "project")
    with (project / "cells.py").open("a") as file:
        file.write(CELLS)
    source = (PROJECT / "train.py").read_text()
    start = source.partition("if args.fit:")[0]
    (project / "train.py").write_text(start + training + source[source.index("if args.out") :])
    return project


def compare_weights(tmp_path, project, options):
    expected = train_plain(tmp_path / "plain", options, project=project)
    train_elastic(tmp_path, options, project=project, conformance="off")
    for name, values in read_final_weights(tmp_path).items():
        assert values == pytest.approx(expected[name], abs=1e-5), name


def test_the_state_of_helper_objects_and_outputs_of_any_type_are_followed(tmp_path):
    compare_weights(tmp_path, create_project(tmp_path, RECORDING), "--mode pynative --cell Helped")
    expected = json.loads((tmp_path / "plain/rows.json").read_text())
    found = json.loads(read_files(tmp_path)["rows.json"])
    assert [row[:2] for row in found] == [pytest.approx(row[:2], rel=1e-5) for row in expected]
    assert [row[2:] for row in found] == [row[2:] for row in expected]


@pytest.mark.sample(2, group="cell_state")
def test_the_tensors_in_a_dict_of_the_network_are_differentiated(tmp_path):
    compare_weights(tmp_path, create_project(tmp_path), "--cell Penalized")


def list_warnings(result):
    texts = [*(each.name for each in result.records if each.kind == "note"), *result.reports[0].notes]
    return {code for code in WARNINGS if any(has_code(str(text), code) for text in texts)}


@pytest.mark.sample(1, group="cell_logs")
@pytest.mark.parametrize(
    ("options", "lines", "warnings"),
    [
        ("--mode pynative --cell Logging", ["printed loss", "logged loss"], {"elastic_filters_first"}),
        ("--cell Raising", ["printed loss"], set()),
    ],
    ids=["pynative", "graph"],
)
def test_trials_neither_end_a_cell_that_rejects_nan_nor_reach_its_log(tmp_path, options, lines, warnings):
    result = train_elastic(tmp_path, options, workers=2, project=create_project(tmp_path), conformance="off")
    output = (tmp_path / "rank-0/output.log").read_text()
    assert [*map(output.count, lines)] == [5] * len(lines)
    assert list_warnings(result) == warnings


@pytest.mark.sample(2, group="cell_warnings")
@pytest.mark.parametrize(
    ("options", "workers", "warnings"),
    [
        ("--cell ClippingOutliers", 2, {"elastic_filters_first"}),
        ("--cell Twice --network batch_norm", 1, {"elastic_shared_names", "elastic_forward_twice"}),
        ("--cell Lazy --network sparse", 1, {"elastic_repeated_ids"}),
        ("--cell Clipping --network batch_norm", 2, set()),
    ],
    ids=["outliers", "twice", "sparse", "none"],
)
def test_a_possible_difference_from_the_plain_script_is_named(tmp_path, options, workers, warnings):
    project = create_project(tmp_path)
    result = train_elastic(tmp_path, f"--mode pynative {options}", workers=workers, project=project, conformance="off")
    assert list_warnings(result) == warnings


def test_a_cell_that_changes_the_mode_of_its_network_is_refused(tmp_path):
    why = pattern("elastic_cell_step", step="4", why=pattern("elastic_cell_mode", name=r"\S*middle"))
    options = "--mode pynative --cell Freezing --network batch_norm"
    with pytest.raises(LocalFailed, match=why):
        train_elastic(tmp_path, options, project=create_project(tmp_path), conformance="off")


def test_the_conformance_check_compares_outputs_of_any_type():
    assert average_outputs((2.0, {"flag": True, "name": "x"}, None)) == [2, 1]


@pytest.mark.sample(2, group="cell_state")
@pytest.mark.parametrize(
    ("cell", "training", "code"),
    [
        ("Unoptimized", TRAINING, "elastic_cell_other_gradients"),
        ("ClippingOutside", TRAINING, "elastic_clips_first"),
        ("Separate", TRAINING, "elastic_cell_columns"),
        ("Inline", f"{BARRIER}{TRAINING}trained(*next(iter(data)))\n", "elastic_own_loop"),
        ("Inline", "ms.mint.distributed.all_reduce(ms.Tensor([1.0]))\n", "elastic_collective"),
    ],
    ids=["unoptimized", "outside", "separate", "later_step", "function"],
)
def test_what_two_workers_cannot_follow_is_refused(tmp_path, cell, training, code):
    project = create_project(tmp_path, training)
    with pytest.raises(LocalFailed, match=pattern(code)):
        train_elastic(tmp_path, f"--mode pynative --cell {cell}", workers=2, project=project, conformance="off")
