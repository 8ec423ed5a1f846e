"""The copying mode on real ranks: the bytes that it moves, and its weights compared with the in-place mode's."""

import pytest

from service.settings import ROOT
from tests.numerics.layouts.test_resharding import REPLICATED, STAGES, TENSOR, ZERO, change_layout, wait_steps
from tests.support.fork_servers import SERVERS
from tests.support.ranks.runs import SPREAD, train
from workers.common.local_spec import read_spec
from workers.local import LocalRun

pytestmark = pytest.mark.mindspore
DENSE, TIED, ARCHITECTURES = (ROOT / "tests" / "programs" / name for name in ("dense", "resharded", "architectures"))
COPIED = {"environment": {"MUSTER_TRANSFER_MODE": "copied"}}
WIDTH = 512
LAYERS = 2
GRADIENT_BYTES = 4 * LAYERS * (WIDTH + 1) * WIDTH
FP16 = {"precision": {"compute": "fp16"}}
BF16_GRADIENTS = {"compress": {"gradients": "bf16"}}
ALL_LAYOUTS = {"tensor": 2, "stages": 2}


def longer(*values):
    return pytest.param(*values, marks=pytest.mark.endurance)


def measure_traffic(scratch, ranks, **spec):
    """Return the bytes of each step in gradient sizes. The first step also uploads the state, and is left out."""
    params = {"layers": LAYERS, "width": WIDTH}
    run = train(DENSE, ranks, scratch, params=params, steps=4, shard_batch=1, **spec, **COPIED)
    moved = [item.value / GRADIENT_BYTES for item in run.records if item.name == "host_device_bytes" and item.step > 1]
    assert len(moved) >= 3
    return moved


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("execution", "ranks", "micro_batches"),
    [("graph", 1, 1), ("graph", 1, 16), ("blocks", 1, 1), ("blocks", 1, 16), longer("eager", 2, 16)],
)
def test_a_step_moves_the_gradient_once_in_each_direction(execution, ranks, micro_batches, tmp_path):
    moved = measure_traffic(tmp_path, ranks, execution=execution, shards=ranks * micro_batches)
    assert 2 <= min(moved) <= max(moved) <= 2.1


@pytest.mark.endurance
def test_a_sharded_optimizer_uploads_its_own_gradients_and_exchanges_each_weight_once(tmp_path):
    moved = measure_traffic(tmp_path, 2, shards=8, layout={"optimizer": 2})
    assert 2.5 <= min(moved) <= max(moved) <= 2.6


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("code", "ranks", "layout", "spec"),
    [
        (TIED, 2, {"optimizer": 2}, {"execution": "eager", "params": {"fused": True}, "shards": 7}),
        longer(TIED, 4, ALL_LAYOUTS, {"params": {"fused": True, "hidden": 1001}, "shards": 5} | BF16_GRADIENTS),
        longer(TIED, 2, {"tensor": 2}, {"execution": "eager", "steps": 12} | FP16),
        longer(
            TIED,
            2,
            {},
            {"execution": "eager", "params": {"hidden": 1001, "hook": True}, "compress": {"gradients": "1bit"}},
        ),
        longer(ARCHITECTURES, 2, {"stages": 2}, {"params": {"number": 3}, "recompute": "all"}),
        longer(
            ARCHITECTURES,
            3,
            {"stages": 3},
            {"execution": "eager", "params": {"number": 2, "evaluates": True}, "compress": {"activations": "fp16"}},
        ),
        longer(SPREAD, 4, ALL_LAYOUTS, {"shards": 5} | BF16_GRADIENTS),
        longer(SPREAD, 2, {"optimizer": 2}, {"shards": 7, "steps": 12} | FP16),
    ],
)
def test_weights_match_one_rank_in_the_in_place_mode(code, ranks, layout, spec, tmp_path):
    spec = {"steps": 4, "epochs": None} | spec
    expected = train(code, 1, tmp_path / "in place", **spec).result
    run = train(code, ranks, tmp_path / "copied", layout=layout, **spec, **COPIED)
    assert run.result == expected
    assert all(report.seconds["step_transferred"] > 0 for report in run.reports)


@pytest.mark.endurance
@pytest.mark.timeout(600)
def test_live_resharding_keeps_the_weights(tmp_path):
    spec = {"steps": 80, "params": {"fused": True}}
    expected = train(TIED, 1, tmp_path / "in place", **spec).result
    spec |= COPIED | {"layout": {"stages": 2}, "pace_ms": 100}
    run = LocalRun(read_spec(TIED) | spec, TIED, 2, tmp_path / "copied", SERVERS)
    try:
        run.wait_all(("ready",))
        run.send_plan(1)
        wait_steps(run, 1)
        for layout in (TENSOR, ZERO, STAGES, REPLICATED, ZERO):
            change_layout(run, layout)
        run.wait_all(("finished",), run.ranks[0].report.generation)
    finally:
        run.end()
    assert [rank.report.result for rank in run.ranks] == [expected] * 2
