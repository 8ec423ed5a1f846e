"""What an evaluation's `metrics` receive, the names of their results, and the mistakes that startup finds."""

import math
import random
import re
from collections import namedtuple
from types import SimpleNamespace

import mindspore as ms
import numpy as np
import pytest
from mindspore import Tensor, train
from sklearn.metrics import accuracy_score, classification_report, confusion_matrix, f1_score

from tests.support.messages import pattern
from tests.unit.workers.collectives.test_collectives import members, together
from workers.collectives.gather import gather_payloads
from workers.collectives.group import Outgoing
from workers.common.errors import ProgramError
from workers.common.messages.reason import kind_of
from workers.common.wire.protocol import Layout, Monitor
from workers.compute.engine.evaluation import evaluate, warm_up_metrics
from workers.compute.engine.host_metrics import compute_metrics, merge_metrics, read_outputs
from workers.data import evaluation_outputs
from workers.data.evaluation_batches import check_metric_names
from workers.data.evaluation_outputs import OutputStore, decode_batches, encode_batches
from workers.data.mixture import NamedParts
from workers.numerics.metrics import aggregate_metrics
from workers.numerics.records import StepRecords, pack_records
from workers.program import Evaluation, Program

BATCH = 4
OWN_GENERATOR = random.Random(0)
X = np.random.default_rng(0).normal(size=(11, 3)).astype(np.float32)
Y = np.int32([0, 1, 1, 0, 2, 2, 1, 0, 0, 1, 1])


def make_job(metrics, network=lambda x: x, dataset=(X, Y), drop_remainder=False, **options):
    evaluation = Evaluation(dataset, metrics=metrics, **options)
    program = Program(None, list, (X, Y), evaluate=evaluation, drop_remainder=drop_remainder)

    def run(arrays, number, keep_outputs, samples):
        keep_outputs(network(arrays[0]))
        return (float(arrays[1].sum()), len(arrays[1]))[: len(evaluation.names) if evaluation.sums else 2]

    return run, program


def compute(metrics, **options):
    return evaluate_job(*make_job(metrics, **options))


def evaluate_job(run, program):
    """Evaluate the later batches first, and send them as another rank would."""
    step = SimpleNamespace(model=SimpleNamespace(program=program), evaluate=run)
    store = OutputStore()
    records = evaluate(step, 2, BATCH, (1, 2), store) + evaluate(step, 2, BATCH, (0, 1), store)
    batches = [*decode_batches(memoryview(encode_batches(store.batches)))]
    results = compute_metrics(program.evaluate, batches, 0, lambda: None)
    return merge_metrics(program.evaluate, aggregate_metrics(StepRecords(pack_records(records)), "eval_"), results)


def start(metrics, monitored=None, **options):
    """Run the startup checks, and return the codes of their notes."""
    run, program = make_job(metrics, **options)
    monitor = monitored and Monitor(monitored, "max", None, 0.0)
    check_metric_names(program.evaluate, monitor)
    return [*map(kind_of, warm_up_metrics(run, program, BATCH, monitor))]


def receive(**options):
    received = []
    compute({"m": lambda *arguments: received.extend(arguments) or 0}, **options)
    return received


class Recorder(train.Metric):
    def clear(self):
        self.calls = []

    def update(self, *inputs):
        self.calls.append(inputs)

    def eval(self):
        return len(self.calls)


def test_a_function_receives_the_whole_set_in_order():
    def network(x):
        width = 1 if len(x) < BATCH else 3
        return {"all": (x, None), "padded": [x[:, :width]], "boxes": x.reshape(-1, 1)[:0], "loss": 0.5}

    outputs, labels = receive(network=network)
    assert (labels.tolist(), outputs["all"][0].tolist(), outputs["all"][1]) == (Y.tolist(), X.tolist(), None)
    assert [row.tolist() for row in outputs["padded"][0]] == X[:8].tolist() + X[8:, :1].tolist()
    assert [each.shape for each in outputs["boxes"]] == [(0, 1)] * 3
    assert outputs["loss"] == [0.5] * 3
    assert [each.tolist() for each in receive(drop_remainder=True)] == [X.tolist(), Y.tolist()]


def test_an_object_receives_each_batch_as_tensors_that_no_other_metric_has_changed():
    def erase(outputs, labels):
        outputs[0][:] = 0
        return 0

    recorder = Recorder()
    assert compute({"erase": erase, "calls": recorder}, network=lambda x: (x, x[:0]))["eval_calls"] == 3
    assert [labels.asnumpy().tolist() for _, labels in recorder.calls] == [Y[at : at + 4].tolist() for at in (0, 4, 8)]
    assert np.array_equal(np.concatenate([outputs[0].asnumpy() for outputs, _ in recorder.calls]), X)
    assert recorder.calls[0][0][1].shape == (0, 3)


def test_half_precision_outputs_become_float32():
    read = read_outputs([Tensor([1.5, -2], dtype) for dtype in (ms.bfloat16, ms.float16, ms.float64)])
    assert [(each.dtype.name, each.tolist()) for each in read] == [(f"float{n}", [1.5, -2]) for n in (32, 32, 64)]


def test_results_are_named_by_key_class_and_part():
    parts = NamedParts({"a": [*zip(X[:5], Y[:5], strict=True)], "b": [*zip(X[5:], Y[5:], strict=True)]})
    metrics = {
        "n": lambda _, labels: {"all": len(labels)},
        "counts": lambda _, labels: np.bincount(labels)[:2],
        "long": lambda *_: np.arange(101),
        "loss": train.Loss(),
    }
    expected = {"n/all": (11, 5, 6), "counts": (4.5, 2, 2.5), "counts/0": (4, 2, 2), "counts/1": (5, 2, 3)}
    expected |= {"long": (50, 50, 50), "loss": (1.0625, 1.25, 0.875)}  # means of the batches' means
    assert compute(metrics, dataset=parts) == {
        f"eval_{name}{part}": value
        for name, values in expected.items()
        for part, value in zip(("", "/a", "/b"), values, strict=True)
    }
    assert math.isnan(compute({"m": lambda *_: Tensor(math.nan)})["eval_m"])


def test_random_numbers_are_fixed_and_do_not_leak():
    metrics = {"m": lambda *_: np.random.random() + random.random()}
    first = compute(metrics)
    np.random.seed(5)
    assert compute(metrics) == first
    assert np.random.random() == np.random.RandomState(5).random()


class Updating(Recorder):
    def __init__(self, read):
        super().__init__()
        self.read = read

    def update(self, *inputs):
        self.calls.append(self.read(*inputs))


def read_pair(outputs, _):
    _, logits = outputs
    return logits.mean()


def index_third(*inputs):
    return inputs[2].asnumpy()


def unpack_three(*inputs):
    _, predicted, _ = inputs
    return predicted.asnumpy()


def count_three(*inputs):
    if len(inputs) != 3:
        raise ValueError("three inputs are needed")
    return inputs[0].asnumpy()


def keep_minimum(_, labels, seen=[]):  # noqa: B006 - the state is the mistake
    seen.append(labels[1] == 1)
    return min(seen)


@pytest.mark.parametrize(
    ("metrics", "options", "code"),
    [
        ({"accuracy"}, {}, "metrics_not_dict"),
        ({"m": train.F1}, {}, "metric_kind"),
        ({"m": train.F1()}, {"names": ("m",), "sums": sum}, "metric_name_taken"),
        ({"m": train.F1(), "m/0": train.Accuracy()}, {}, "metric_name_taken"),
        ({"m": lambda *_: {"k" * 99: 0}}, {}, "refused_metric"),
        ({"m": lambda outputs: 0}, {}, "metric_failed"),
        ({"m": lambda outputs, _: outputs.asnumpy()}, {}, "metric_failed"),
        ({"m": train.F1()}, {"network": lambda x: (x, x)}, "metric_failed"),
        ({"m": train.Accuracy()}, {"network": lambda x: x[:, 0]}, "metric_failed"),
        ({"m": accuracy_score}, {}, "metric_failed"),
        ({"m": lambda outputs, labels: (outputs - labels).mean()}, {}, "metric_failed"),
        ({"m": lambda outputs, _: outputs["logits"].mean()}, {}, "metric_failed"),
        ({"m": lambda outputs, _: outputs["logit"].mean()}, {"network": lambda x: {"logits": x}}, "metric_failed"),
        ({"m": lambda outputs, _: outputs[2].mean()}, {"network": lambda x: (x, x)}, "metric_failed"),
        ({"m": read_pair}, {"network": lambda x: (x, x, x)}, "metric_failed"),
        ({"m": Updating(index_third)}, {}, "metric_failed"),
        ({"m": train.ROC()}, {}, "metric_result"),
        ({"m": lambda *_: np.eye(3)}, {}, "metric_result"),
        ({"m": lambda *_: (0.5, 0.25)}, {}, "metric_result"),
        ({"m": lambda *_: {"key": [1, 2]}}, {}, "metric_result"),
        ({"m": lambda *_: dict.fromkeys(range(1001), 0)}, {}, "metric_too_many_values"),
        ({"m": keep_minimum}, {}, "metric_not_repeatable"),
        ({"m": lambda *_: OWN_GENERATOR.random()}, {}, "metric_not_repeatable"),
        ({"m": train.Loss()}, {"names": ("n",), "sums": sum}, "metric_needs_loss"),
        ({"m": Recorder()}, {"network": lambda x: (x, "text")}, "metric_output_type"),
        ({"m": lambda *_: 0}, {"network": list}, "metric_structures_differ"),
        ({"m": Recorder()}, {"network": np.transpose, "drop_remainder": True}, "metric_filled_batch"),
        ({"m": train.F1()}, {"monitored": "eval_mm"}, "monitor_unknown_metric"),
        ({"m": train.Accuracy()}, {"monitored": "m/0"}, "monitor_unknown_metric"),
        ({"m": lambda *_: {"key": 0}}, {"monitored": "eval_m"}, "monitor_unknown_metric"),
    ],
)
def test_a_mistake_is_refused_at_startup(metrics, options, code):
    with pytest.raises(ProgramError, match=pattern(code)):
        start(metrics, **options)


def test_what_the_warm_up_batches_cannot_show_is_left_to_the_evaluation():
    metrics = {"m": lambda _, labels: np.bincount(labels)}
    assert (start(metrics, "m/1"), start(metrics, "eval_m/2")) == ([], ["note_monitor_unseen"])
    assert compute(metrics)["eval_m/2"] == 2
    metrics = {"m": lambda _, labels: np.bincount(labels)[2]}
    assert start(metrics, "m") == ["note_metric_unchecked"]
    with pytest.raises(ProgramError, match=pattern("metric_failed", name="'m'", why="IndexError.*")):
        compute(metrics, dataset=(X, Y % 2))


@pytest.mark.parametrize("read", [index_third, unpack_three, count_three, lambda loss, predicted, labels: 0])
def test_a_metric_that_reads_a_third_input_is_refused_with_indexes_that_work(read):
    with pytest.raises(ProgramError, match=pattern("metric_more_inputs", indexes=re.escape("[0, 1, 2]"))):
        start({"m": Updating(read)}, network=lambda x: (x, x))
    assert start({"m": Updating(read).set_indexes([0, 1, 2])}, network=lambda x: (x, x)) == []


def count_true_positives(_, labels):
    _, _, _, count = confusion_matrix(labels == 2, labels == 2).ravel()
    return count


def compute_auc(outputs, labels):
    scores = outputs[1][:, 2]
    return int((scores[labels == 2, None] > scores[labels != 2]).sum()) / int((labels == 2).sum() * (labels != 2).sum())


class ThirdClass(Recorder):
    def eval(self):
        return np.bincount(np.concatenate([inputs[1].asnumpy() for inputs in self.calls]))[2]


@pytest.mark.filterwarnings("ignore:A single label")
@pytest.mark.parametrize("network", [lambda x: (x, x), lambda x: {0: x, 1: x}])
@pytest.mark.parametrize(
    "metric",
    [
        compute_auc,
        count_true_positives,
        ThirdClass(),
        lambda _, labels: classification_report(labels, labels, output_dict=True)["2"]["recall"],
        lambda _, labels: tuple(set(labels))[2],
        lambda _, labels: (labels - Y).sum(),
    ],
)
def test_a_metric_that_needs_more_samples_is_not_refused(metric, network):
    assert start({"m": metric}, network=network) == ["note_metric_unchecked"]
    assert math.isfinite(compute({"m": metric}, network=network)["eval_m"])


def test_an_error_on_rolled_labels_is_not_reported():
    pending = []

    def score_matching(outputs, labels):
        pending.append(len(labels))
        if (outputs != labels).any():
            raise TypeError("these labels belong to other samples")
        return sum(pending.pop() for _ in range(len(pending)))

    assert start({"m": score_matching}, dataset=(Y, Y)) == []
    one_hot = X, np.eye(3, dtype=np.float32)[(Y + 1) % 3]
    assert start({"m": train.Accuracy()}, dataset=one_hot) == []
    assert compute({"m": train.Accuracy()}, dataset=one_hot)["eval_m"] == accuracy_score((Y + 1) % 3, X.argmax(1))


def test_an_error_on_a_filled_batch_names_the_filling():
    def network(x):
        assert len(np.unique(x, axis=0)) == len(x)
        return x

    with pytest.raises(ProgramError, match=pattern("trial_filled_batch")):
        start({"m": train.Accuracy()}, network=network, drop_remainder=True)


OTHER = np.ones_like(Y)


@pytest.mark.parametrize(
    ("construct", "dataset", "noted"),
    [
        (lambda x, labels, mask: 0, {"x": X, "mask": OTHER, "labels": Y}, "labels"),
        (lambda x, mask, labels: 0, {"labels": Y, "x": X, "mask": OTHER}, None),
        (lambda x, labels=None, mask=None: 0, {"x": X, "labels": Y, "mask": OTHER}, None),
        (lambda labels, x: 0, (Y, X), "labels"),
        (lambda x, label_ids, label_mask: 0, (X, Y, OTHER), "label_ids"),
        (lambda x, y, sample_weight: 0, (X, Y, OTHER), "y"),
        (lambda *columns: 0, namedtuple("Columns", "x label domain")(X, Y, OTHER), "label"),
        (lambda x, y, u: 0, (X, OTHER, Y), "u"),
        (lambda source, target, gold: 0, (X, OTHER, Y), "gold"),
        (lambda image, mask: 0, (X, Y), "mask"),
        (lambda *columns: 0, (X, OTHER, Y), "#3"),
    ],
)
def test_metrics_get_the_labels_in_any_column_order(construct, dataset, noted):
    def run(arrays, number, keep_outputs, samples):
        keep_outputs(next(array for array in arrays if array.ndim == 2))
        return 0.0, 1.0

    metrics = {"f1": train.F1(), "accuracy": lambda logits, labels: (logits.argmax(1) == labels).mean()}
    program = Program(
        SimpleNamespace(construct=construct), list, dataset, evaluate=Evaluation(dataset, metrics=metrics)
    )
    found = evaluate_job(run, program)
    assert found["eval_accuracy"] == accuracy_score(Y, X.argmax(1)) != accuracy_score(OTHER, X.argmax(1))
    assert found["eval_f1"] == pytest.approx(f1_score(Y, X.argmax(1), average="macro"))
    notes = "".join(warm_up_metrics(run, program, BATCH, None))
    assert re.search(pattern("note_metric_labels", column=noted), notes) if noted else not notes


def test_the_size_of_the_outputs_is_limited(monkeypatch):
    monkeypatch.setattr(evaluation_outputs, "MAX_OUTPUT_BYTES", X.nbytes + Y.nbytes)
    assert start({"m": train.F1()}) == []
    monkeypatch.setattr(evaluation_outputs, "MAX_OUTPUT_BYTES", X.nbytes + Y.nbytes - 1)
    for run in (start, compute):
        with pytest.raises(ProgramError, match=pattern("metric_outputs_too_large")):
            run({"m": train.F1()})


@pytest.mark.parametrize(
    ("count", "options"), [(11, {"near": 6}), (10, {"layout": Layout(stages=2)}), (67, {"is_grid": True})]
)
def test_rank_0_gathers_payloads_beyond_the_size_of_a_header(count, options):
    payloads = [bytes([rank]) * (17 << 20 if rank == 9 else rank % 3) for rank in range(count)]

    def gather(rank, group):
        gathered = [[*map(bytes, gather_payloads(group, payloads[rank.rank]))] for _ in range(2)]
        group.exchange(dict.fromkeys(group.links, Outgoing(b"")), dict.fromkeys(group.links, ()))
        return gathered == [payloads if rank.rank == 0 else []] * 2

    with members(count, **options) as ranks:
        assert together(ranks, gather) == [True] * count
