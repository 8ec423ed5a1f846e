"""The early trial of an own loop's checkpoint, the budget and loss of its log, and a restart on another node."""

import shutil

import psutil
import pytest

from tests.resume.harness import TIMEOUT_SECONDS
from tests.resume.test_object_store import S3Job
from tests.resume.test_own_loops import LOOPS, LoopJob
from tests.support.eventually import eventually
from tests.support.servers.s3_server import run_moto
from workers.common.entry_points import SPARE_SCRIPT
from workers.common.wire.protocol import Cadence

pytestmark = pytest.mark.mindspore

KINDS = "resume", "rerun"


def run_with_spare(servers, folder, shape):
    """Hold the script after its first checkpoint until the spare process has ended, and then let it finish."""
    job = LoopJob(servers, folder, shape, variables=lambda _: {"SPARE_DELAY_SECONDS": "0"}, checkpoint=Cadence(9, 0))
    with job.launch("step-16") as ((rank,), _):
        eventually(lambda: job.gate.exists() and any(folder.glob("rank-0/spare-*")), TIMEOUT_SECONDS)
        before = job.files()
        eventually(lambda: not any(folder.glob("rank-0/spare-*")), TIMEOUT_SECONDS)
        assert job.files() == before
        job.gate.rmdir()
        eventually(rank.has_exited, TIMEOUT_SECONDS)
    assert rank.report.state == "finished", job.log.read_text()
    assert job.steps() == list(range(24))
    return [(record.kind, record.name) for record in rank.records if record.kind in KINDS]


def test_a_spare_process_confirms_the_first_checkpoint(servers, tmp_path):
    events = run_with_spare(servers, tmp_path, "tutorial")
    assert {kind for kind, _ in events} == {"resume"}, events[-1][1]
    assert any("spare process" in text for _, text in events)


def test_a_spare_process_announces_a_rerun_before_any_failure(servers, tmp_path):
    kind, text = run_with_spare(servers, tmp_path, "late_effect")[-1]
    assert (kind, "state.late differs" in text) == ("rerun", True), text


def test_the_spare_processes_of_two_ranks_form_their_own_group(servers, tmp_path):
    variables = {"SPARE_DELAY_SECONDS": "0", "EPOCHS": "1000", "EPOCH_SECONDS": "0.5"}
    job = LoopJob(servers, tmp_path, "two_ranks", variables=lambda _: variables, checkpoint=Cadence(9, 0))
    with job.launch() as (ranks, members):
        eventually(lambda: all(map(list_spares, ranks)), TIMEOUT_SECONDS)
        (port,) = {spare.environ()["MS_SCHED_PORT"] for rank in ranks for spare in list_spares(rank)}
        assert not members[0].address.endswith(f":{port}")
        eventually(lambda: not any(tmp_path.glob("rank-*/spare-*")), TIMEOUT_SECONDS)
        assert not any(map(list_spares, ranks))
        steps = len(job.steps())
        eventually(lambda: len(job.steps()) > steps + 3, TIMEOUT_SECONDS)
    events = [
        (each.kind, "spare process" in each.name) for rank in ranks for each in rank.records if each.kind in KINDS
    ]
    assert events == [("resume", False), ("resume", True)]


def list_spares(rank):
    return [each for each in psutil.Process(rank.forked.pid).children() if SPARE_SCRIPT.module in each.cmdline()]


def test_a_log_above_its_budget_is_announced(servers, tmp_path):
    job = LoopJob(servers, tmp_path, "gan", variables=lambda _: {"MAX_LOG_GIB": "0"}).run("kill", "step-7")
    assert [(event.kind, "exceeds 0 GiB" in event.name) for event in job.events] == [("rerun", True)]


def test_a_damaged_log_is_named(servers, tmp_path):
    job = LoopJob(servers, tmp_path, "late_effect", resume="muster").run("kill", "step-7")
    (log,) = job.storage.place("jobs/j/resume").glob("log-*")
    log.write_bytes(log.read_bytes()[:40])
    assert f"{log.name} of the script's log is missing or damaged" in job.run_to_restart()
    assert job.run().steps()[0] == 0


class S3LoopJob(S3Job):
    steps = LoopJob.steps

    def __init__(self, *args):
        super().__init__(*args)
        shutil.copytree(LOOPS, self.workdir, dirs_exist_ok=True)

    def locate(self, rank):
        return super().locate(rank) | {"code": str(self.workdir)}


def test_a_loop_resumes_on_a_new_node_from_an_object_store(servers, tmp_path):
    plain = LoopJob(servers, tmp_path / "plain", "tutorial").run_plain()
    with run_moto() as server:
        job = S3LoopJob(servers, tmp_path, server, "tutorial", 1).run("kill", "step-11").run("pause", "step-17").run()
        assert job.steps()[0] > 16
        assert job.files() == plain.files()
