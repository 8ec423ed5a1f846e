"""What an evaluation's `metrics` receive, the names of their results, and the mistakes that startup finds."""

import math
import random
from types import SimpleNamespace

import mindspore as ms
import numpy as np
import pytest
from mindspore import Tensor, train

from tests.messages import pattern
from tests.unit.workers.test_collectives import members, together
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

    def run(arrays, number, keep_outputs):
        keep_outputs(network(arrays[0]))
        return (float(arrays[1].sum()), len(arrays[1]))[: len(evaluation.names) if evaluation.sums else 2]

    return run, program


def compute(metrics, **options):
    """Evaluate the later batches first, and send them as another rank would."""
    run, program = make_job(metrics, **options)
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
