"""Real ranks train through a storage outage, and keep the same pinned checkpoints as without it."""

import os
import secrets
import signal
from contextlib import contextmanager

import msgspec
import pytest

from service.settings import ROOT
from tests.numerics.layouts.test_resharding import list_members
from tests.numerics.training.test_early_stopping import finish, send_plan
from tests.support.checkpoint_files import why_broken
from tests.support.eventually import eventually
from tests.support.fork_servers import SERVERS
from tests.support.messages import has_code
from tests.support.ranks.runs import train
from workers import local
from workers.common.local_spec import read_spec
from workers.common.storage.artifacts.completions import list_completions
from workers.common.storage.checkpoints.lineage import (
    COMPLETIONS,
    Checkpoint,
    read_lineage,
    seal,
    select_valid_checkpoints,
)
from workers.common.storage.checkpoints.verifying import find
from workers.common.storage.folder import FolderStorage
from workers.common.wire.frames import send_frame
from workers.common.wire.protocol import Layout, Member, Plan, Restore, encode
from workers.local import LocalRun
from workers.numerics.sampling import Sampling

pytestmark = [pytest.mark.mindspore]
GATED = ROOT / "tests" / "programs" / "gated"
BAD_STEP = 23
PARAMS = {"bad": [int(Sampling(240, 4, 2, 0).ids(BAD_STEP - 1, 0)[0])]}
PINNED = {
    "on_anomaly": "rollback",
    "anomaly": {"rollback_steps": 2, "loss_factor": 0, "gradient_factor": 0},
    "checkpoint": {"keep_every": 5, "every_steps": 0, "every_seconds": 0, "keep": 100},
    "keep_best": {"metric": "loss"},
    "evaluate_every": 3,
}


class Run(LocalRun):
    """A local run with the controls of the gated program."""

    def open_gate(self, step):
        (self.scratch / "next-gate").write_text(str(step))
        (self.scratch / "next-gate").replace(self.scratch / "gate")

    def train_to(self, step, *hosts):
        self.open_gate(step)
        files = [self.scratch / f"at-{host}" for host in hosts]
        eventually(lambda: all(file.exists() and file.read_text() == str(step) for file in files), 20)

    def begin_outage(self):
        (self.scratch / "outage").touch()

    def end_outage(self):
        for file in (self.scratch / "outage", *self.scratch.glob("waits-*")):
            file.unlink()

    def wait_blocked(self):
        """Return the step after which the ranks wait for the store."""
        [file] = eventually(lambda: [*self.scratch.glob("waits-*")], 20)
        return int(file.name.partition("-")[2])

    def kill(self, host):
        os.kill(self.ranks[host].process.pid, signal.SIGKILL)
        eventually(lambda: self.ranks[host].exit)


@contextmanager
def start(scratch, ranks, spec=PINNED, **params):
    (scratch / "gate").write_text("0")
    spec = read_spec(GATED) | spec | {"params": PARAMS | params | {"folder": str(scratch)}}
    run = Run(spec, GATED, ranks, scratch, SERVERS)
    try:
        run.wait_all(("ready",))
        yield run
    finally:
        run.end()


def read_saved(scratch):
    """Return each checkpoint's step, pins and tensor checksums, in the order of publication."""
    storage = FolderStorage(scratch / "storage")
    saved = [
        entry for entry in select_valid_checkpoints(read_lineage(storage, "local")) if isinstance(entry, Checkpoint)
    ]
    assert {why_broken(storage, entry) for entry in saved} <= {None}
    return [(entry.step, entry.pins, read_checksums(entry)) for entry in saved]


def read_checksums(entry):
    return {name: each["xxh3"] for piece in entry.manifest["pieces"] for name, each in piece["tensors"].items()}


def wait_saved(run, step):
    eventually(lambda: find(FolderStorage(run.scratch / "storage"), "local", step), 20)


@pytest.fixture(scope="module")
def baseline(tmp_path_factory):
    scratch = tmp_path_factory.mktemp("baseline")
    result = train(GATED, 1, scratch, params=PARAMS, **PINNED).result
    assert (result.step_counts.skipped, result.step_counts.rolled_back) == (1, 2)
    saved = read_saved(scratch)
    assert {*range(0, 30, 2), *range(0, 30, 5), 3, 9} <= {step for step, *_ in saved}
    return result, saved


def assert_same(result, scratch, baseline):
    expected, saved = baseline
    assert msgspec.structs.replace(result, checkpoint=expected.checkpoint) == expected
    assert read_saved(scratch) == saved


def test_a_survivor_and_a_joiner_train_on_and_the_last_holder_leaves_after_its_uploads(tmp_path, baseline):
    with start(tmp_path, 3) as run:
        run.send_plan(1, [0, 1])
        run.train_to(1, 0, 1)
        wait_saved(run, 0)
        run.begin_outage()
        run.train_to(11, 0, 1)
        assert has_code(run.ranks[1].report.trouble, "checkpoints_delayed")
        run.kill(0)
        run.send_plan(2, [1])
        run.train_to(14, 1)
        run.send_plan(3, [2, 1])
        run.train_to(19, 1, 2)
        assert [step for step, *_ in read_saved(tmp_path)] == [0]
        run.send_plan(4, [2], leaving=[1])
        run.open_gate(30)
        assert run.wait_blocked() >= 20
        run.end_outage()
        assert_same(finish(run, 4, 2), tmp_path, baseline)
        assert run.ranks[2].report.trouble == ""


def test_the_job_restarts_if_the_only_holder_dies_and_a_rollback_waits_for_its_restore_point(tmp_path, baseline):
    with start(tmp_path, 3) as run:
        run.send_plan(1, [0])
        run.train_to(5, 0)
        wait_saved(run, 5)
        run.begin_outage()
        run.train_to(9, 0)
        run.send_plan(2, [0, 1])
        run.train_to(13, 0, 1)
        run.kill(0)
        run.send_plan(3, [1])
        run.open_gate(30)
        run.end_outage()
        failure = eventually(lambda: run.ranks[1].report.failure, 20)
        assert (failure.kind, has_code(failure.summary, "pending_checkpoint_lost", step="9")) == ("storage", True)
        run.open_gate(0)
        send_plan_to(run, 4, 2, Restore(seal(FolderStorage(tmp_path / "storage"), "local", 4, 13).number))
        run.train_to(17, 2)
        wait_saved(run, 16)
        run.begin_outage()
        run.train_to(BAD_STEP - 1, 2)
        run.open_gate(30)
        assert run.wait_blocked() == BAD_STEP - 1
        run.end_outage()
        assert_same(finish(run, 4, 2), tmp_path, baseline)


def send_plan_to(run, generation, host, restore):
    member = Member(0, host, run.ranks[host].report.address, 0, run.spec.micro_batch_count)
    plan = Plan("local", generation, 1, (member,), secrets.token_hex(32), restore)
    send_frame(run.ranks[host].process.channel, encode(plan))


def test_a_full_queue_and_a_layout_change_wait_for_the_store(tmp_path, baseline):
    with start(tmp_path, 2, copies=4) as run:
        run.send_plan(1)
        run.train_to(1, 0, 1)
        wait_saved(run, 0)
        run.begin_outage()
        run.open_gate(9)
        eventually(lambda: has_code(run.ranks[0].report.trouble, "save_queue_full", step="6", count="4"), 20)
        run.end_outage()
        run.train_to(9, 0, 1)
        wait_saved(run, 9)
        run.train_to(11, 0, 1)
        wait_saved(run, 10)
        run.begin_outage()
        run.train_to(14, 0, 1)
        send_plan(run, 2, None, Layout(stages=2), givers=list_members(run, Layout()), given_in=Layout())
        run.open_gate(30)
        assert run.wait_blocked() >= 15
        run.end_outage()
        assert_same(finish(run, 2, 0, 1), tmp_path, baseline)


def test_the_only_holder_hands_its_state_over_after_its_uploads(tmp_path, baseline):
    with start(tmp_path, 2) as run:
        run.send_plan(1, [0])
        run.train_to(1, 0)
        run.begin_outage()
        run.train_to(7, 0)
        run.send_plan(2, [1], leaving=[0], givers=[0])
        run.open_gate(30)
        assert run.wait_blocked() >= 8
        run.end_outage()
        assert_same(finish(run, 2, 1), tmp_path, baseline)


def test_answers_follow_after_the_outage_and_a_lost_rank(tmp_path):
    storage = FolderStorage(tmp_path / "storage")
    with start(tmp_path, 2, {"evaluate_every": 2, "steps": 10}, generates=True, bad=[]) as run:
        run.send_plan(1)
        run.train_to(3, 0, 1)
        assert len(list_completions(storage, "local", 0, 10)) == 1
        run.begin_outage()
        run.train_to(7, 0, 1)
        run.kill(0)
        run.send_plan(2, [1])
        run.open_gate(10)
        assert run.wait_blocked() == 10
        run.end_outage()
        finish(run, 2, 1)
    answers = [(each["step"], each["answers"]) for each in list_completions(storage, "local", 0, 10)]
    assert answers == [(step, [{"checkpoint": step}]) for step in (2, 4, 6, 8, 10)]
    assert find(storage, "local", 8).pins == [(step, COMPLETIONS) for step in (4, 6, 8)]
    assert find(storage, "local", 10).pins == [(10, COMPLETIONS)]


def test_a_trial_reports_its_rung_only_after_its_checkpoints_are_published(tmp_path, baseline, monkeypatch):
    work_of = local.work_of
    monkeypatch.setattr(local, "work_of", lambda *args: msgspec.structs.replace(work_of(*args), rung_divisor=4))
    with start(tmp_path, 1) as run:
        run.send_plan(1)
        run.train_to(1, 0)
        run.begin_outage()
        run.open_gate(30)
        assert run.wait_blocked() == 8
        assert "rung" not in {record.kind for record in run.ranks[0].records}
        run.end_outage()
        eventually(lambda: "rung" in {record.kind for record in run.ranks[0].records}, 20)
        assert read_saved(tmp_path) == [each for each in baseline[1] if each[0] <= 8]
        send_plan(run, 2, is_closing=True)
        assert run.wait_all(("stopped",), 2) == "stopped"
