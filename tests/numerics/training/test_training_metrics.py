"""Training metrics match a NumPy implementation, and are bitwise identical in every layout."""

import json
import math
from collections import defaultdict

import numpy as np
import pytest

from service.settings import ROOT
from tests.programs.monitored.regression import TOKENS, TRAIN, VALIDATION, WEIGHTS
from tests.support.messages import pattern
from tests.support.ranks.forked import run_module
from tests.support.ranks.runs import train
from workers.common.local_spec import LocalFailed
from workers.numerics.sampling import Sampling

pytestmark = [pytest.mark.mindspore]
MONITORED = ROOT / "tests" / "programs" / "monitored"
SAMPLING = Sampling(33, 4, 3, 0, False)
STEPS = 50


def compute_reference(clip=None, is_cell=False):
    """Train the program in float64, and return each metric by step."""
    weights = [item.astype(np.float64) for item in WEIGHTS]
    first, left, right, last = weights
    found = defaultdict(dict)
    warmup = 0 if is_cell else 3
    for index in range(STEPS):
        ids = np.concatenate([SAMPLING.ids(index, micro_batch) for micro_batch in range(SAMPLING.occupied(index))])
        x = 1.25 * TRAIN[0][ids]
        y = TRAIN[1][ids]
        middle = left + right
        error = (x @ (last @ middle @ first).T - y) * (y != 0)
        outer = 2 * error.T @ x / np.count_nonzero(y)
        gradients = [(last @ middle).T @ outer, *[last.T @ outer @ first.T] * 2, outer @ (middle @ first).T]
        norm = math.hypot(*map(np.linalg.norm, gradients))
        decay = math.cos(math.pi / 2 * (index - warmup) / (STEPS - warmup)) ** 2
        rate = 0.03 * (index / warmup if index < warmup else decay)
        for weight, gradient, each in zip(weights, gradients, [0.02, 0.02, 0.02, rate], strict=True):
            weight[...] -= each * min(1, (clip or norm) / norm) * gradient
        step = index + 1
        found["loss"][step] = np.mean(error[y != 0] ** 2)
        found["tokens"][step] = np.count_nonzero(y)
        if not is_cell or step in (1, 50):
            found["learning_rate"][step] = rate
        found["gradient_norm"][step] = norm
        if step % 2 == 0:
            x, y = VALIDATION
            found["eval_loss"][step] = np.mean((x @ (last @ (left + right) @ first).T - y)[y != 0] ** 2)
    return found


def collect_metrics(records):
    found = defaultdict(dict)
    for record in records:
        if record.kind == "metric":
            assert found[record.name].setdefault(record.step, record.value) == record.value, record
    return found


def assert_close(found, expected):
    assert found.keys() == expected.keys()
    for name, values in expected.items():
        assert found[name] == pytest.approx(values, rel=1e-3, abs=1e-8), name


def endurance(*values):
    return pytest.param(*values, marks=pytest.mark.endurance)


@pytest.mark.parametrize(
    ("execution", "layout", "params"),
    [
        ("graph", {"stages": 2}, {}),
        endurance("blocks", {"optimizer": 2}, {"fused": True}),
        endurance("graph", {"stages": 2}, {"clip": 2.0, "cell": True}),
        endurance("graph", {"tensor": 2, "optimizer": 2}, {"fused": True}),
        endurance("blocks", {"tensor": 2, "stages": 2}, {"clip": 2.0, "cell": True}),
        endurance("eager", {"stages": 2, "optimizer": 2}, {}),
    ],
)
def test_metrics_match_numpy_in_any_layout(tmp_path, execution, layout, params):
    spec = {"execution": execution, "params": params}
    alone = collect_metrics(train(MONITORED, 1, tmp_path / "one", **spec).records)
    assert_close(alone, compute_reference(params.get("clip"), params.get("cell")))
    parallel = train(MONITORED, math.prod(layout.values()), tmp_path / "many", layout=layout, **spec)
    assert collect_metrics(parallel.records) == alone


@pytest.mark.endurance
def test_a_vocabulary_parallel_validation_loss_is_weighted_by_token(tmp_path):
    spec = {"program": "program:build_vocabulary", "execution": "blocks", "steps": 1}
    (ids, labels) = TOKENS
    table = WEIGHTS[1].astype(np.float64)
    logits = table[ids[labels >= 0]] @ WEIGHTS[2].T @ table.T
    targets = labels[labels >= 0]
    expected = np.mean(np.log(np.exp(logits).sum(1)) - logits[range(len(targets)), targets])
    alone = train(MONITORED, 1, tmp_path / "one", **spec).result.evaluation
    assert alone == {"eval_loss": pytest.approx(expected)}
    assert train(MONITORED, 4, tmp_path / "many", layout={"tensor": 2, "stages": 2}, **spec).result.evaluation == alone


def test_an_interrupted_micro_batch_adds_nothing_to_the_metrics_of_its_repetition(tmp_path):
    output = run_module("tests.numerics.training.interrupted_step", folder=tmp_path)
    assert json.loads(output.splitlines()[-1]) == {"calls": [1, 1]}


@pytest.mark.endurance
def test_throughput_covers_the_global_batch(tmp_path):
    ended = train(MONITORED, 2, tmp_path, execution="graph", steps=5, pace_ms=200, params={"tokens": 1000})
    rates = [record.value for record in ended.records if record.name == "tokens_per_second"]
    assert 2000 / 0.4 < np.median(rates) < 4000 / 0.2
    assert ended.reports[0].metrics["tokens_per_second"] in rates


@pytest.mark.endurance
def test_skipped_updates_do_not_advance_the_learning_rate(tmp_path):
    found = collect_metrics(train(MONITORED, 1, tmp_path, precision={"compute": "fp16"}).records)
    rates = found["learning_rate"]
    expected = [*compute_reference()["learning_rate"].values()]
    assert 0 < len(rates) < STEPS
    assert [*rates.values()] == pytest.approx(expected[: len(rates)])
    assert found["gradient_norm"].keys() == rates.keys()
    assert max(found["gradient_norm"].values()) < 100


def test_an_invalid_token_count_is_refused(tmp_path):
    with pytest.raises(LocalFailed, match=pattern("token_count", value="1.5")):
        train(MONITORED, 1, tmp_path, params={"tokens": 1.5})
