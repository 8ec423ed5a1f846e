"""An evaluation's `metrics` equal `Model.eval` on the exported weights, in every layout and across failures."""

from unittest.mock import MagicMock

import mindspore as ms
import mindspore.dataset as ds
import numpy as np
import pytest
from mindspore import nn

from tests.numerics.devices.test_copying_mode import COPIED
from tests.numerics.training.plain_export import Sum, load_strictly
from tests.numerics.training.test_early_stopping import assert_same, finish, start
from tests.numerics.training.test_training_metrics import MONITORED, collect_metrics
from tests.programs.monitored import scored
from tests.support.messages import has_code, pattern
from tests.support.ranks.runs import train
from workers.common.local_spec import LocalFailed
from workers.common.storage.checkpoints.verifying import find
from workers.common.storage.folder import FolderStorage
from workers.common.wire.activity import Activity, ActivityPage, read_page
from workers.compute.engine.passes import PassRunner
from workers.rank_hooks import RankHooks
from workers.weights.reading import read_weights

pytestmark = [pytest.mark.mindspore]
PATIENCE = 2
SPEC = {
    "program": "scored:build",
    "keep_best": {"metric": "auc", "mode": "max"},
    "early_stopping": {"patience": PATIENCE},
}


@pytest.fixture(scope="module")
def baseline(tmp_path_factory):
    scratch = tmp_path_factory.mktemp("baseline")
    return train(MONITORED, 1, scratch, **SPEC), scratch


def evaluate_export(scratch, checkpoint=None):
    """Return the metrics of a checkpoint's export in plain MindSpore, and the AUC from its definition."""
    storage = FolderStorage(scratch / "storage")
    read_weights(storage, find(storage, "local", checkpoint)).save(scratch)
    network = load_strictly(scored.make_body(Sum), scratch / "weights.safetensors")
    objects = {name: each for name, each in scored.make_metrics("tensor").items() if isinstance(each, ms.train.Metric)}
    batches = ds.NumpySlicesDataset(scored.HELD_OUT, shuffle=False).batch(3)
    plain = ms.Model(network, nn.CrossEntropyLoss(), metrics=objects).eval(batches)
    for name in ("f1", "precision"):
        plain |= {f"{name}/{index}": value for index, value in enumerate(plain[name])}
        plain[name] = objects[name].eval(average=True)
    inputs, labels = map(ms.Tensor, scored.HELD_OUT)
    logits = network(inputs)
    scores = logits.asnumpy()[:, 2]
    is_positive = scored.HELD_OUT[1] == 2
    plain["auc"] = np.mean(scores[is_positive, None] > scores[~is_positive])
    plain |= {"loss": nn.CrossEntropyLoss()(logits, labels).item(), "correct": plain["accuracy"]}
    plain |= {"seen/samples": 17, "seen/activity": Activity.EVALUATE}
    return {f"eval_{name}": value for name, value in plain.items()}


def assert_like_plain(evaluation, plain, absent):
    reported = {name: value for name, value in evaluation.items() if not name.endswith(("/digest", "/draw"))}
    expected = {name: value for name, value in plain.items() if name.removeprefix("eval_") not in absent}
    assert reported == pytest.approx(expected, rel=1e-5)


def test_the_metrics_equal_plain_mindspore_and_select_the_best_checkpoint(baseline):
    ended, scratch = baseline
    result = ended.result
    assert_like_plain(result.evaluation, evaluate_export(scratch), ["correct"])
    areas = collect_metrics(ended.records)["eval_auc"]
    best = max(areas, key=areas.get)
    assert best > 2
    assert (result.stopped_early, result.best.step, result.steps) == (True, best, best + 2 * PATIENCE)
    assert result.best.value == pytest.approx(evaluate_export(scratch, "best")["eval_auc"])
    [note] = [each for each in ended.reports[0].notes if has_code(each, "note_metric_unchecked")]
    assert has_code(note, "metric_failed", name="'auc'")


def test_the_metrics_do_not_change_when_the_rank_that_computes_them_is_killed(baseline, tmp_path):
    expected = baseline[0].result
    with start(tmp_path, 3, ["kill", "metrics", expected.best.step, [0]], **SPEC) as run:
        run.send_plan(1)
        run.wait_all(("parked",), 1, [1, 2])
        run.send_plan(2, [2, 1])
        assert_same(finish(run, 2, 2, 1), expected, tmp_path)


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("layout", "fields"),
    [
        ({"stages": 2}, {}),
        ({"tensor": 2}, {}),
        ({"weights": 2}, {}),
        ({"optimizer": 2}, COPIED),
    ],
)
def test_the_metrics_do_not_depend_on_the_layout(baseline, tmp_path, layout, fields):
    result = train(MONITORED, 2, tmp_path, layout=layout, **SPEC, **fields).result
    assert (result.evaluation, result.best) == (baseline[0].result.evaluation, baseline[0].result.best)


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("form", "stages", "fields", "absent"),
    [
        ("tensor", 2, {"execution": "graph"}, ["correct"]),
        ("dict", 1, {"execution": "graph"}, ["loss", "batch_loss"]),
        ("dict", 2, {"execution": "blocks"} | COPIED, ["loss", "batch_loss"]),
        ("fused", 1, {"execution": "graph"}, ["correct"]),
        ("fused", 1, {"execution": "eager"}, ["correct"]),
        ("detector", 1, {"execution": "graph"} | COPIED, ["loss", "batch_loss", "correct"]),
        ("detector", 2, {"execution": "eager"} | COPIED, ["loss", "batch_loss", "correct"]),
    ],
)
def test_several_outputs_and_a_filled_last_batch(tmp_path, form, stages, fields, absent):
    spec = {"program": "scored:build", "steps": 2, "params": {"form": form, "drop_remainder": True}} | fields
    result = train(MONITORED, stages, tmp_path, layout={"stages": stages}, **spec).result
    assert_like_plain(result.evaluation, evaluate_export(tmp_path), absent)


@pytest.mark.sample(1)
@pytest.mark.parametrize("execution", ["eager", "graph"])
def test_a_monitored_name_that_a_result_lacks_is_refused_before_training(tmp_path, execution):
    with pytest.raises(LocalFailed, match=f"step 0.*{pattern('monitor_unknown_metric', names='.*eval_seen/digest.*')}"):
        train(MONITORED, 1, tmp_path, execution=execution, **SPEC | {"keep_best": {"metric": "seen", "mode": "max"}})


@pytest.mark.sample(1)
@pytest.mark.parametrize("execution", ["eager", "graph"])
def test_a_network_that_evaluates_without_a_loss_is_told_how_to_omit_it(tmp_path, execution):
    params = {"form": "detector", "names": ["loss"]}
    with pytest.raises(LocalFailed, match=f"{pattern('refused_loss_shape')}.*{pattern('advice_no_loss')}"):
        train(MONITORED, 1, tmp_path, program="scored:build", execution=execution, params=params)


def test_each_evaluation_batch_publishes_progress(tmp_path):
    executor = MagicMock()
    executor.model.mesh.virtual_stages = [0]
    executor.model.mesh.stage_count = 1
    executor.evaluate.return_value = np.zeros(2)
    runner = PassRunner(executor, MagicMock(can_prefetch=False), MagicMock(), RankHooks(1), 0.0, MagicMock())
    runner.pipe = MagicMock(is_open=False)
    page = ActivityPage(tmp_path / "phase")
    runner.enter(MagicMock(), MagicMock(), page)
    page.enter(Activity.EVALUATE, 7)
    for number in range(2):
        *_, progress = read_page(tmp_path / "phase")
        runner.evaluate([np.zeros(3)], number)
        assert read_page(tmp_path / "phase") == (Activity.EVALUATE, 7, progress + 1)
