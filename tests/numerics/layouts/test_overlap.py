"""Real ranks on separate addresses overlap the all-reduce with the backward pass, with unchanged results."""

import msgspec
import pytest

import workers.local
from tests.numerics.layouts.test_handover import fields
from tests.numerics.training.test_redundancy import Doubled
from tests.numerics.training.test_regroup import SPEC, crew, like
from tests.support.fork_servers import SERVERS
from tests.support.ranks.runs import SPREAD, WRAPPED
from workers.local import LocalRun, run_local

pytestmark = [pytest.mark.mindspore]
endurance = pytest.mark.endurance


@pytest.fixture(autouse=True)
def one_address_per_rank(monkeypatch):
    work_of = workers.local.work_of

    def listen_apart(*args):
        work = work_of(*args)
        return msgspec.structs.replace(work, listen=f"127.0.0.{work.host + 1}")

    monkeypatch.setattr(workers.local, "work_of", listen_apart)


@pytest.mark.parametrize(
    ("changes", "layout", "kind"),
    [
        ({"execution": "blocks"}, {}, LocalRun),
        pytest.param(
            {"execution": "eager", "compress": {"gradients": "bf16"}}, {"tensor": 2}, LocalRun, marks=endurance
        ),
        pytest.param({"execution": "blocks"}, {"stages": 2}, LocalRun, marks=endurance),
        pytest.param({"execution": "eager"}, {"stages": 2}, Doubled, marks=endurance),
        pytest.param({"execution": "eager"}, {"optimizer": 2}, LocalRun, marks=endurance),
    ],
    ids=["data", "tensor", "pipeline", "hot standby", "ZeRO-1"],
)
def test_overlapped_buckets_and_a_lost_rank_keep_the_weights(tmp_path, changes, layout, kind):
    params = {"path": str(SPREAD / "program.py"), "bucket": 64}
    spec = fields(steps=16, shards=5, params=params, **changes)
    baseline = run_local(SPEC | spec | {"pace_ms": 0}, WRAPPED, 1, tmp_path / "baseline", servers=SERVERS).result
    ranks = 4 if layout else 3
    with crew(tmp_path, ranks, 0, WRAPPED, kind=kind, layout=layout, **spec) as job:
        job.until(4)
        job.kill(ranks - 1)
        job.parked(range(ranks - 1))
        job.go([0, 1])
        assert like(job.result(), baseline)
        assert (tmp_path / "rank-0" / "overlapped").exists()
