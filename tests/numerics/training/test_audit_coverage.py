"""Audits cover a generation's first step, a leaving rank's last step, and a step whose sample generation it leaves."""

import pytest

from tests.numerics.training.test_diagnosis import FAULTY
from tests.numerics.training.test_early_stopping import finish
from tests.numerics.training.test_pending_saves import start
from tests.support.eventually import eventually
from tests.support.messages import pattern
from tests.support.ranks.runs import train
from workers.common.storage.checkpoints.verifying import find
from workers.common.storage.folder import FolderStorage
from workers.local import LocalFailed

pytestmark = [pytest.mark.mindspore]


def test_a_rank_that_is_faulty_from_the_start_is_suspected(tmp_path):
    with pytest.raises(LocalFailed, match=pattern("corruption_suspected", hosts="1", trusted="0")):
        train(FAULTY, 3, tmp_path, audit=0.01, params={"fault": {"kind": "gradient", "hosts": [1], "step": 1}})


def read_audited_step(scratch, step):
    """Return the latest step that had passed an audit when the checkpoint of `step` was saved."""
    return find(FolderStorage(scratch / "storage"), "local", step).manifest["head"]["history"]["audited"]


def test_the_last_step_of_a_leaving_rank_is_audited(tmp_path):
    with start(tmp_path, 2, {"audit": 0.01, "checkpoint": {"keep_every": 1}}, bad=[]) as run:
        run.send_plan(1)
        run.train_to(2, 0, 1)
        run.send_plan(2, [0], leaving=[1])
        run.open_gate(run.spec.steps)
        run.wait_all(("stopped",), 2, [1])
        finish(run, 2, 0)
    last = run.ranks[1].report.applied
    assert [read_audited_step(tmp_path, step) for step in (last - 1, last)] == [1, last]


def test_a_rank_that_leaves_during_sample_generation_has_been_audited(tmp_path):
    spec = {"audit": 0.01, "evaluate_every": 4, "steps": 6}
    (tmp_path / "generating").touch()
    with start(tmp_path, 2, spec, generates=True, bad=[]) as run:
        run.send_plan(1)
        run.open_gate(6)
        eventually((tmp_path / "generates-4").exists, 20)
        run.send_plan(2, [0], leaving=[1])
        run.wait_all(("stopped",), 2, [1])
        (tmp_path / "generating").unlink()
        finish(run, 2, 0)
    assert run.ranks[1].report.applied == 4
    assert read_audited_step(tmp_path, 4) == 4
