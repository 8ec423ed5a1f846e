"""The default `on_anomaly` of `muster pretrain`."""

import pytest

from api.finetune.pretrain_request import PretrainRequest, build_pretraining_spec
from api.finetune.request import read_fields
from tests.support.datasets.tiny_chat_model import CONFIG


@pytest.mark.parametrize(
    ("steps", "overrides", "expected"),
    [
        (80, [], ("skip", 10, 100)),
        (20_000, [], ("skip", 200, 100)),
        (500_000, [], ("skip", 1000, 100)),
        (20_000, ["anomaly.window=50"], ("skip", 200, 50)),
        (20_000, ["anomaly.budget=3"], ("skip", 3, 100)),
        (20_000, ["on_anomaly=rollback"], ("rollback", 200, 100)),
        (20_000, ["on_anomaly=fail"], ("fail", 10, 100)),
        (20_000, ["determinism=relaxed"], ("fail", 10, 100)),
    ],
)
def test_bad_steps_are_skipped_within_a_budget_that_grows_with_the_run(steps, overrides, expected):
    request = PretrainRequest(config=CONFIG, sources={"web": "/data/web"}, steps=steps, overrides=overrides)
    fields = read_fields(build_pretraining_spec(request))
    assert (fields.on_anomaly, fields.anomaly.budget, fields.anomaly.window) == expected


def test_a_clone_that_fails_on_anomalies_drops_the_inherited_limits(bench):
    job = bench.submit(on_anomaly="skip", anomaly={"budget": 200}).json()["id"]
    clone = bench.user.post(f"/v1/jobs/{job}/clone", json={"on_anomaly": "fail"})
    assert clone.json()["spec"]["anomaly"]["budget"] == 10
    refused = bench.user.post(f"/v1/jobs/{job}/clone", json={"on_anomaly": "fail", "anomaly": {"budget": 5}})
    assert refused.status_code == 422
