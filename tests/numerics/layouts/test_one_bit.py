"""Real ranks with 1-bit gradients reach the same weights in every layout, and after failures."""

from functools import cache

import pytest

from service.settings import ROOT
from tests.numerics.training.test_redundancy import Doubled
from tests.numerics.training.test_regroup import SPEC, crew, like
from tests.support.fork_servers import SERVERS
from workers.common.wire.protocol import Layout
from workers.local import LocalRun, run_local

pytestmark = [pytest.mark.mindspore]
endurance = pytest.mark.endurance
QUANTIZED = ROOT / "tests" / "programs" / "quantized"


def make_spec(execution, gradients="1bit"):
    """Each epoch has two full steps, and one with a single micro-batch."""
    sampling = {"epochs": None, "steps": 24, "shards": 5, "shard_batch": 10}
    params = {"tied": execution != "graph"}
    return sampling | {"execution": execution, "params": params, "compress": {"gradients": gradients}}


@pytest.fixture(scope="module")
def train_alone(tmp_path_factory):
    @cache
    def train(execution, gradients="1bit"):
        spec = SPEC | make_spec(execution, gradients) | {"pace_ms": 0}
        return run_local(spec, QUANTIZED, 1, tmp_path_factory.mktemp("alone"), servers=SERVERS)

    return train


def list_values(run, name):
    return [record.value for record in run.records if record.name == name]


@pytest.mark.parametrize(
    ("execution", "layout", "kind"),
    [
        ("eager", {}, LocalRun),
        pytest.param("graph", {"stages": 2}, LocalRun, marks=endurance),
        pytest.param("graph", {"tensor": 2}, LocalRun, marks=endurance),
        pytest.param("blocks", {"stages": 2}, LocalRun, marks=endurance),
        pytest.param("eager", {"tensor": 2}, Doubled, marks=endurance),
        pytest.param("eager", {"optimizer": 2}, LocalRun, marks=endurance),
    ],
    ids=["data", "graph pipeline", "graph tensor", "tied pipeline", "hot standby", "ZeRO-1"],
)
def test_layout_and_lost_rank_keep_the_weights(tmp_path, train_alone, execution, layout, kind):
    baseline = train_alone(execution).result
    ranks = 4 if layout else 3
    with crew(tmp_path, ranks, 0, QUANTIZED, kind=kind, **make_spec(execution), layout=layout) as job:
        job.until(4)
        job.kill(ranks - 1)
        job.parked(range(ranks - 1))
        job.go([0, 1])
        assert like(job.result(), baseline)


@endurance
def test_scaling_up_with_a_degraded_replica_keeps_the_weights(tmp_path, train_alone):
    baseline = train_alone("eager").result
    with crew(tmp_path, 2, 0, QUANTIZED, [Layout()], **make_spec("eager"), layout={"stages": 2}) as job:
        job.until(3)
        job.go([0, 1, job.add()], givers=[0, 1])
        assert job.committed() < baseline.steps
        assert like(job.result(), baseline)


@endurance
def test_copied_gradients_keep_the_weights(tmp_path, train_alone, monkeypatch):
    baseline = train_alone("graph").result
    monkeypatch.setenv("MUSTER_TRANSFER_MODE", "copied")
    assert like(run_local(SPEC | make_spec("graph"), QUANTIZED, 2, tmp_path, servers=SERVERS).result, baseline)


@endurance
def test_quantized_training_follows_exact_training(train_alone):
    quantized, exact = (list_values(train_alone("eager", gradients), "loss") for gradients in ("1bit", "bf16"))
    assert quantized[0] == exact[0]
    assert quantized[1] != exact[1]
    assert sum(quantized[-3:]) < 0.6 * sum(quantized[:3])


@endurance
def test_overflow_lowers_the_loss_scale(tmp_path):
    spec = SPEC | make_spec("eager") | {"precision": {"compute": "fp16"}, "pace_ms": 0}
    run = run_local(spec, QUANTIZED, 2, tmp_path, servers=SERVERS)
    scales = list_values(run, "loss_scale")
    losses = list_values(run, "loss")
    assert scales[-1] < scales[0]
    assert sum(losses[-3:]) < sum(losses[:3])
