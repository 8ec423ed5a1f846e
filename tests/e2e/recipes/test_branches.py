"""A branch on a real service, with token files in S3."""

import numpy as np
import pytest

from tests.e2e.recipes.branching import (
    SECRETS,
    Disturbed,
    locate,
    submit_parent,
    train_reference,
    write_hard_source,
    write_model,
    write_part,
    write_sources,
)
from tests.support.messages import has_code
from tests.support.servers.s3_server import FaultProxy, run_moto

pytestmark = [pytest.mark.ray, pytest.mark.mindspore]
PHASE_STEP = 12
HARD_PHASE = {"web": 1, "hard": 3}
HARD_PER_STEP = 24
BAD_STEP = 18


@pytest.fixture
def proxy(muster, tmp_path):
    with run_moto() as server, FaultProxy(server) as made:
        write_sources(tmp_path, server)
        yield made
    for secret in muster.client.secrets():
        if secret["name"] in SECRETS:
            muster.client.delete_secret(secret["name"])


def test_a_disturbed_branch_has_the_hash_of_its_schedule_run_from_step_0(muster, proxy, tmp_path):
    """The run has a harder phase, a non-finite step, a new file, layout changes, a kill and an S3 outage."""
    client = muster.client
    model = write_model(tmp_path / "model")
    write_hard_source(tmp_path, proxy.upstream, (BAD_STEP - PHASE_STEP - 1) * HARD_PER_STEP)
    options = {"steps": 30, "warmup": 0.1, "weights": "web=2,code=1", "validation_samples": 0}
    options["phases"] = {f"{PHASE_STEP}steps": HARD_PHASE}
    options["overrides"] = ["pace_ms=400", "execution=eager"]  # compilation would double the CPU time
    parent = Disturbed(client, submit_parent(client, proxy, model, "hard", **options), proxy)
    parent.wait_for_step()
    write_part(np.arange(2, 62), "web/added", proxy.upstream)  # it sorts first, so it would move every sample
    parent.change_layout(weights=2)
    parent.change_layout(weights=1)
    parent.scale(1)
    parent.finish()
    losses = [point["value"] for point in client.rows(parent.job, "metrics", name="loss")]
    assert min(losses[PHASE_STEP : BAD_STEP - 1]) > 2 * max(losses[:PHASE_STEP]), "the phase is above the spike limit"

    changes = {"cooldown": 26, "sources": locate("math"), "weights": "web=2,math=1"}
    changes["overrides"] = ["ranks.initial=1", "ranks.max=1", "pace_ms=150"]
    branch = Disturbed(client, client.branch(parent.job, **changes)["id"], proxy)
    [event] = [row["text"] for row in client.rows(parent.job, "events") if row["kind"] == "ANOMALY"]
    assert has_code(event, "anomaly_skipped", step=str(BAD_STEP))
    assert has_code(event, "mixture_sample", name="hard")
    client.delete(parent.job)
    branch.wait_for_step(24)
    branch.kill_rank()
    branch.cut_off_s3()

    params = {"model": str(model), "warmup": 3, "cooldown": 26, "schedule_steps": 49, "validation_samples": 0}
    params |= {"weights": {"web": 2, "code": 1}, "phases": {PHASE_STEP: HARD_PHASE, 24: {"web": 2, "math": 1}}}
    assert branch.finish() == train_reference(tmp_path, 50, params, "eager")
    assert client.rows(branch.job, "generations")[0]["from_step"] == 24
    notes = [row["text"] for row in client.rows(branch.job, "events") if row["kind"] == "NOTE"]
    assert sum(bool(has_code(note, "tokens_added_ignored")) for note in notes) == 1
    counts = client.job(branch.job)["result"]["step_counts"]
    assert counts == {"applied": 49, "skipped": 1, "overflowed": 0, "rolled_back": 0}
