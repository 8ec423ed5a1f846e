"""Scripts that share an NPU are limited to one rank."""

import pytest

from service.store.job_state.requests import RequestStore
from workers.common.spec.model import JobSpec

SCRIPT = {"script": "program.py", "program": None, "shard_batch": None, "steps": None, "shards": None}


@pytest.mark.parametrize(("ranks", "field"), [({"initial": 2}, "ranks.initial"), ({"max": 2}, "ranks.max")])
def test_submitting_or_cloning_with_several_ranks_is_refused(bench, ranks, field):
    on_cpus = bench.submit(**SCRIPT, ranks=ranks).json()["id"]
    npu = {"resources": {"npu": 0.5}}
    for answer in (bench.submit(**SCRIPT, **npu, ranks=ranks), bench.user.post(f"/v1/jobs/{on_cpus}/clone", json=npu)):
        assert [(error["field"], error["value"]) for error in answer.json()["errors"]] == [(field, 2)]


def test_a_stored_job_loads_but_scales_to_one_rank_only(bench):
    spec = bench.submit(**SCRIPT, ranks={"initial": 1}, resources={"npu": 0.5}).json()["spec"]
    job = RequestStore(bench.engine).submit("old", JobSpec.model_validate(spec | {"ranks": {"max": 2}}), bench.now)
    refused = bench.operator.post(f"/v1/jobs/{job}/scale", json={"ranks": 2})
    assert (refused.status_code, "one rank" in refused.json()["detail"]) == (422, True)
    assert bench.operator.post(f"/v1/jobs/{job}/scale", json={"ranks": 1}).status_code == 202


@pytest.mark.parametrize("device", ["npu", "gpu"])
def test_several_ranks_with_whole_devices_are_accepted(bench, device):
    assert bench.submit(**SCRIPT, ranks={"initial": 4}, resources={device: 1}).status_code == 201
