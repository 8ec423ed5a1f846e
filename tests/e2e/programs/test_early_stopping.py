"""Early stopping in the service: recovery, retention, status, and resuming from the best checkpoint."""

import msgspec
import pytest
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from api.cli.render import job_text
from api.connection import MusterError
from service.settings import load_settings
from tests.numerics.training.test_early_stopping import BEST, STOP, STOPPING
from tests.numerics.training.test_training_metrics import MONITORED, collect_metrics
from tests.support.e2e.jobs import ONE, wait_step
from tests.support.eventually import eventually
from tests.support.ranks.runs import train

pytestmark = [pytest.mark.ray, pytest.mark.mindspore]


def test_the_best_checkpoint_outlives_retention_and_starts_a_longer_job(muster):
    client = muster.client
    job = muster.submit(MONITORED, ranks=ONE, checkpoint={"every_steps": 1, "keep": 1}, **STOPPING)
    ended = client.wait(job, 120)
    assert (ended["phase"], ended["step"], ended["reason_parts"]["kind"]) == ("SUCCEEDED", STOP, "stopped_early")
    assert f"best checkpoint: step {BEST} " in job_text(ended)
    eventually(
        lambda: [row["step"] for row in client.rows(job, "checkpoints") if not row["is_deleted"]] == [BEST, STOP], 30
    )
    changes = {"start_from": {"job": job, "step": "best"}, "steps": 60, "early_stopping": None}
    longer = client.wait(client.clone(job, changes)["id"], 120)
    assert (longer["step"], client.rows(longer["id"], "generations")[0]["from_step"]) == (60, BEST)
    assert "best" not in longer["result"]
    with pytest.raises(MusterError, match="keep_best"):
        client.clone(job, {"start_from": {"job": longer["id"], "step": "best"}})


@pytest.mark.endurance
def test_kills_a_pause_and_a_controller_restart_do_not_change_the_result(muster, tmp_path):
    client = muster.client
    baseline = train(MONITORED, 1, tmp_path, **STOPPING)
    faults = [["kill", "write", BEST, [1, 2]], ["hold", "step", BEST + 2, [3, 4]]]
    job = muster.submit(
        MONITORED,
        ranks={"initial": 2, "min": 2},
        layout={"stages": 2},
        params={"faults": faults},
        checkpoint={"keep": 1},
        track=["tensorboard"],
        **STOPPING,
    )
    assert wait_step(muster, job, BEST + 2)["metrics"]["best_step"] == BEST
    for process in muster.processes("controller"):
        process.kill()
    client.wish(job, "pause")
    eventually(lambda: client.job(job)["phase"] == "WAITING", 120)
    client.wish(job, "resume")
    ended = client.wait(job, 120)
    expected = msgspec.json.decode(msgspec.json.encode(baseline.result))
    assert ended["result"] == expected | {"job": job, "checkpoint": ended["result"]["checkpoint"]}
    assert "DIVERGENCE" not in muster.kinds(job)
    for name, values in collect_metrics(baseline.records).items():
        assert {row["step"]: row["value"] for row in client.rows(job, "metrics", name=name)} == values
    assert len(client.rows(job, "metrics", name="tokens_per_second")) == STOP
    (folder,) = load_settings(muster.home).tensorboard.glob(f"*-{job}")
    names = {"tokens_per_second", *collect_metrics(baseline.records)}
    eventually(lambda: {*EventAccumulator(str(folder)).Reload().Tags()["scalars"]} == names, 30)
