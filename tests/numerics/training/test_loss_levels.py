"""Real ranks tell harder data from destroyed weights by a control batch, alike in every layout and through failures."""

import pytest

from service.settings import ROOT
from tests.numerics.training.test_regroup import crew
from tests.support.messages import has_code
from tests.support.ranks.runs import train
from workers.common.local_spec import read_spec
from workers.common.wire.reports import StepCounts
from workers.local import LocalFailed

pytestmark = pytest.mark.mindspore
COMBINED = ROOT / "tests" / "programs" / "combined"
SKIP = {"on_anomaly": "skip", "steps": 30, "execution": "eager"}
HARDER = {"spike_steps": [*range(15, 31)], "learning_rate": 0.001}
DESTROYED = {"learning_rate": [0.02] * 13 + [100.0] + [0.02] * 16}


def test_harder_data_becomes_the_new_level_although_a_rank_is_replaced_during_the_skips(tmp_path):
    alone = train(COMBINED, 1, tmp_path / "alone", **SKIP, params=HARDER)
    events = {record.step: record.name for record in alone.records if record.kind == "anomaly"}
    assert alone.result.step_counts == StepCounts(applied=20, skipped=10)
    assert [*events] == [*range(15, 26)]
    assert has_code(events[25], "anomaly_new_level")

    (gate := tmp_path / "gate").write_text("12")
    spec = read_spec(COMBINED) | SKIP | {"epochs": None, "pace_ms": 0, "params": HARDER | {"gate": str(gate)}}
    with crew(tmp_path / "disturbed", 2, 1, COMBINED, **spec) as ranks:
        ranks.until(15)
        ranks.kill(1)
        ranks.parked([0])
        ranks.go([0, ranks.add()], givers=[0])
        (tmp_path / "open").write_text("99")
        (tmp_path / "open").replace(gate)  # the ranks must never read an empty file
        assert ranks.result().weights_sha256 == alone.result.weights_sha256
        assert 15 <= ranks.run.ranks[2].report.entered < 25


@pytest.mark.parametrize(
    ("execution", "layout"),
    [("eager", {"weights": 2}), ("graph", {"stages": 2}), ("eager", {"tensor": 2})],
    ids=["weights", "stages", "tensor"],
)
def test_destroyed_weights_stop_the_job_alike_in_any_layout(tmp_path, execution, layout):
    spec = SKIP | {"execution": execution, "params": DESTROYED | {"parts": layout.get("tensor", 1)}}
    failures = []
    for ranks, changes in ((1, {}), (2, {"layout": layout})):
        with pytest.raises(LocalFailed) as failed:
            train(COMBINED, ranks, tmp_path / str(ranks), **spec, **changes)
        assert has_code(str(failed.value), "anomaly_diverged", step="25", kept="24")
        assert has_code(str(failed.value), "control_loss_rose", step="14")
        failures.append(str(failed.value).splitlines()[0].partition("training has diverged")[2])
    assert failures[0] == failures[1] != ""
