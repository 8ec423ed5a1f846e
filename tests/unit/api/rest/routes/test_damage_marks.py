"""An export marks the checkpoint that it finds damaged, and only a complete verification clears the mark."""

import pytest

from tests.support.api.ended_jobs import submit
from tests.unit.api.rest.routes.test_checkpoint_traffic import apply_retention, save
from tests.unit.workers.common.storage.test_streaming import flip_last_bit


def list_marks(bench, job):
    return [row["is_damaged"] for row in bench.user.get(f"/v1/jobs/{job}/checkpoints").json()["items"]]


@pytest.mark.parametrize("is_truncated", [False, True])
def test_a_checkpoint_that_an_export_found_damaged_does_not_replace_another(bench, is_truncated):
    job = submit(bench, checkpoint={"keep": 1})
    save(bench, job, 1)
    key = save(bench, job, 2).manifest["pieces"][0]["key"]
    original = bench.storage.read(key)
    if is_truncated:
        bench.storage.replace(key, [original[:-1]])
    else:
        flip_last_bit(bench.storage, key)
    assert bench.user.get(f"/v1/jobs/{job}/export?raw=true").status_code == 409
    assert list_marks(bench, job) == [False, True]
    assert apply_retention(bench, job) == [1, 2]
    bench.storage.replace(key, [original])
    assert bench.user.get(f"/v1/jobs/{job}/export?raw=true").status_code == 200
    assert list_marks(bench, job) == [False, False]


@pytest.mark.parametrize(("is_lost", "step", "warns"), [(True, None, True), (True, 1, False), (False, None, False)])
def test_a_job_that_resumes_from_an_earlier_checkpoint_says_so(bench, is_lost, step, warns):
    job = submit(bench)
    save(bench, job, 1)
    newest = save(bench, job, 2)
    if is_lost:
        bench.storage.delete(newest.manifest["pieces"][0]["key"])
    warnings = bench.submit(start_from={"job": job, "step": step}).json()["warnings_parts"]
    assert ("resume_from_earlier" in [each["kind"] for each in warnings]) == warns
