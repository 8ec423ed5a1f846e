"""`run_mindformer.py` continues from MindFormers' own checkpoints, shown with a stand-in for MindFormers."""

import fcntl
import json
import shutil

import pytest

from service.control.state.continuation import ResumeDecision, find_continuation
from tests.resume.harness import ROOT, TIMEOUT_SECONDS, Job
from tests.resume.test_object_store import S3Job
from tests.support.builders import at
from tests.support.eventually import eventually
from tests.support.servers.s3_server import run_moto
from tests.unit.service.control.test_scripts import script
from workers.common.messages.reason import Reason
from workers.common.wire.protocol import Cadence, Plan
from workers.common.wire.reports import RankReport
from workers.data.files.outputs import list_output_files

pytestmark = pytest.mark.mindspore

STAND_IN = ROOT / "tests/programs/scripts/mindformers"
PRETRAINED = {"weight": 7, "moment": 11, "step": 2}
GRAPH = {
    "run_mode": "finetune",
    "output_dir": "output",
    "load_checkpoint": "pretrained.safetensors",
    "use_parallel": True,
    "use_legacy_format": True,
    "runner_config": {"sink_mode": True, "batch_size": 1, "gradient_accumulation_steps": 2},
    "parallel_config": {"data_parallel": 2, "model_parallel": 1, "context_parallel": 1, "pipeline_stage": 1},
    "parallel": {"parallel_mode": 1, "dataset_strategy": [[2, 1]]},
    "train_dataset": {"data_loader": {"type": "HFDataLoader"}},
    "callbacks": [{"type": "CheckpointMonitor"}],
}
ONE_RANK = GRAPH | {
    "use_parallel": False,
    "runner_config": GRAPH["runner_config"] | {"batch_size": 2},
    "parallel_config": GRAPH["parallel_config"] | {"data_parallel": 1},
    "parallel": {"dataset_strategy": [[1, 1]]},
}
PYNATIVE = {
    "checkpoint": {
        "enable_save": True,
        "save_path": "output",
        "save_interleaved_steps": 2,
        "load_path": "pretrained.safetensors",
        "no_load_optim": True,
    },
    "training": {"steps": 9, "global_batch_size": 4, "local_batch_size": 1},
    "parallelism": {},
    "train_dataset": {"dataloader": {"type": "HFDataLoader", "shuffle": True, "size": 12}},
}
SLOW_FIRST_RANK = """
import sys, time
attempt = sys.modules["muster.script"]._listener._attempt
if attempt.rank == 0:
    upload, record = attempt.upload_files, type(attempt).record_text
    attempt.upload_files = lambda: (time.sleep(1), upload())
    type(attempt).record_text = lambda *arguments: (time.sleep(0.5), record(*arguments))
"""


@pytest.fixture
def new_job(servers, tmp_path):
    def create(config, ranks=1, **fields):
        mode = ("--mode", "1") if "training" in config else ()
        job = Job(servers, tmp_path, "", ranks, script=("run_mindformer.py", "--config", "job.yaml", *mode), **fields)
        write_code(job.workdir, config)
        return job

    return create


class S3MindFormersJob(S3Job):
    has_one_node = True

    def __init__(self, servers, folder, server, ranks):
        super().__init__(servers, folder, server, "", ranks)
        self.fields["script"] = "run_mindformer.py", "--config", "job.yaml"
        self.fields["checkpoint"] = Cadence(0, TIMEOUT_SECONDS)  # only a stop uploads the files

    def locate(self, rank):
        return super().locate(0 if self.has_one_node else rank) | {"code": str(self.workdir)}


def write_code(folder, config):
    shutil.copytree(STAND_IN, folder, dirs_exist_ok=True)
    (folder / "job.yaml").write_text(json.dumps(config))
    (folder / "pretrained.safetensors").write_text(json.dumps(PRETRAINED))


def slow_first_rank(job):
    """Delay the events and uploads of rank 0. The first rank that has stopped ends the attempt."""
    path = job.workdir / "run_mindformer.py"
    path.write_text(SLOW_FIRST_RANK + path.read_text())


def train(steps, moment=0, weight=PRETRAINED["weight"]):
    """Return the weight after these steps with a global batch size of 4, by default from the pretrained one."""
    for step in range(steps):
        moment = (3 * moment + sum(range(4 * step, 4 * step + 4))) % 10007
        weight = (5 * weight + moment) % 10007
    return weight


def read_weight(job):
    return int((job.workdir / "result.txt").read_text())


def continuation(job):
    decisions = [ResumeDecision(each.kind == "rerun", Reason(each.name, each.name_parts), at(0)) for each in job.events]
    return find_continuation(script(), job.report.step, None, decisions[::-1])


def fail(job):
    with job.launch() as ([rank, *_], _):
        return eventually(lambda: rank.report.failure, TIMEOUT_SECONDS)


def test_a_fine_tuning_job_pauses_without_loss_and_rescales_with_its_global_batch(new_job):
    job = new_job(GRAPH | {"checkpoint": {"load_path": "pretrained.safetensors", "no_load_optim": True}}, 2)
    slow_first_rank(job)
    job.run("pause", "step-4")
    paused = continuation(job)
    assert paused.step == job.report.step == 4
    assert paused.is_resumable
    job.ranks = 1
    job.run()
    assert read_weight(job) == train(10)
    assert (job.report.entered, job.report.steps_total, job.report.result.steps) == (paused.step, 10, 10)
    assert job.report.result.weights_sha256
    assert "parallel_config.data_parallel=1, runner_config.batch_size=2" in job.events[0].name
    assert not list(job.workdir.glob("output/checkpoint/.*"))


def test_a_job_grows_on_a_new_node_from_an_object_store_and_names_what_it_cannot_restore(servers, tmp_path):
    with run_moto() as server:
        job = S3MindFormersJob(servers, tmp_path, server, 1)
        write_code(job.workdir, GRAPH | {"use_legacy_format": False, "hidden_dropout": 0.1})
        job.run("pause", "step-4").run("kill", "step-8")
        assert Reason.of("mindformers_inexact", setting="dropout") in job.notes
        job.nodes = tmp_path / "elsewhere"
        job.ranks = 2
        assert job.run().report.entered == 4
        assert Reason.of("mindformers_checkpoint_missing", step=7, path="output/checkpoint") in job.notes
        outputs = {name: b"".join(chunks) for name, _, chunks in list_output_files(job.storage, job.name, "")}
    assert int(outputs["result.txt"]) == train(10)
    assert not [name for name in outputs if ".muster" in name]


def test_a_pause_waits_until_every_node_has_uploaded_its_part(servers, tmp_path):
    with run_moto() as server:
        job = S3MindFormersJob(servers, tmp_path, server, 2)
        job.has_one_node = False
        write_code(job.workdir, GRAPH)
        slow_first_rank(job)
        assert job.run("pause", "step-4").run().report.entered == 4
        outputs = {name: b"".join(chunks) for name, _, chunks in list_output_files(job.storage, job.name, "")}
    assert int(outputs["result.txt"]) == train(10)


def test_a_legacy_checkpoint_outlives_its_deletion_and_needs_its_ranks(new_job):
    job = new_job(GRAPH, 2).run("kill", "save-6")
    assert not list(job.workdir.glob("output/checkpoint/rank_1/*.safetensors"))
    job.ranks = 1
    failure = fail(job)
    assert failure.kind == "storage"
    assert "use_legacy_format: True" in failure.summary
    assert "muster scale JOB 2" in failure.summary
    job.ranks = 2
    assert job.run().report.entered == 3
    assert job.notes == []
    assert read_weight(job) == train(10)


def test_a_pause_loses_no_step_with_asynchronous_legacy_saves(new_job):
    job = new_job(ONE_RANK | {"callbacks": [{"type": "CheckpointMonitor", "async_save": True}]}).run("pause", "step-4")
    assert continuation(job).step == 4


def test_neither_another_run_s_checkpoint_nor_a_half_written_one_is_loaded(new_job):
    """The job continues another with new data, whose position must not be reset again."""
    job = new_job(ONE_RANK | {"use_legacy_format": False, "resume_training": True, "ignore_data_skip": True})
    other = job.workdir / "output/checkpoint/iteration_00000009"
    other.mkdir(parents=True)
    (other / "net-model-0000000-0000001.safetensors").write_text(json.dumps(PRETRAINED | {"step": 9}))
    other.with_name("latest_checkpointed_iteration.txt").write_text("9")
    job.run("kill", "save-5")
    job.run("kill", "save-8")
    assert job.run().report.entered == 5
    assert read_weight(job) == train(8, PRETRAINED["moment"])


def test_a_shared_output_folder_that_was_empty_serves_one_job_and_survives_a_half_written_save(new_job, tmp_path):
    folder = tmp_path / "shared/checkpoint"
    folder.mkdir(parents=True)
    own_resume = {"output_dir": str(folder.parent), "load_checkpoint": str(folder), "resume_training": True}
    job = new_job(ONE_RANK | own_resume | {"use_legacy_format": False})
    with folder.with_name(".checkpoint.muster-lock").open("w") as lock:
        fcntl.lockf(lock, fcntl.LOCK_EX)
        print("other", end="", file=lock, flush=True)
        assert fail(job).summary == Reason.of("mindformers_folder_in_use", path=folder, job="other")
    job.run("kill", "save-3")
    job.run()
    assert read_weight(job) == train(10, weight=0)
    assert list(folder.parent.iterdir()) == [folder]


def test_a_run_keeps_trying_the_folder_lock_that_its_predecessor_holds(new_job, tmp_path):
    job = new_job(ONE_RANK | {"output_dir": str(tmp_path)})
    path = tmp_path / ".checkpoint.muster-lock"
    path.write_text(job.name)
    with path.open("r+") as lock:
        fcntl.lockf(lock, fcntl.LOCK_EX)
        with job.launch("step-2") as ([rank], members):
            eventually(job.gate.exists, TIMEOUT_SECONDS)
            print("other", end="", file=lock, flush=True)  # another job has taken the lock first
            rank.send(Plan(job.name, job.generation + 1, 1, members, "", None, is_closing=True))
            job.gate.rmdir()
            eventually(lambda: rank.report.state != "training", TIMEOUT_SECONDS)
    assert rank.report.state == "failed"
    assert "job other is saving" in rank.report.failure.summary


def test_a_resume_with_another_global_batch_is_refused(new_job):
    job = new_job(ONE_RANK).run("kill", "step-5")
    changed = ONE_RANK | {"runner_config": GRAPH["runner_config"]}
    (job.workdir / "job.yaml").write_text(json.dumps(changed))
    assert fail(job).summary == Reason.of("mindformers_mismatch", name="global_batch_size", found=2, expected=4)


def test_the_pynative_trainer_resumes_in_a_later_epoch(new_job):
    undisturbed = new_job(PYNATIVE, name="undisturbed").run()
    job = new_job(PYNATIVE).run("kill", "save-6")
    job.run("pause", "step-7")
    assert job.run().report.entered == 7
    assert (undisturbed.notes, job.notes) == ([], [Reason.of("mindformers_inexact", setting="dropout")])
    assert read_weight(job) == read_weight(undisturbed)
    assert (job.report.steps_total, job.report.result.steps) == (9, 9)


@pytest.mark.parametrize(
    ("ranks", "changes", "cause"),
    [
        (2, {}, "with shuffled data"),
        (2, {"training": PYNATIVE["training"] | {"local_batch_size": 4}}, "The batch is too small"),
        (1, {"train_dataset": {"dataloader": {"type": "HFDataLoader", "size": 16}}}, "steps_per_epoch 4 instead of 3"),
    ],
)
def test_the_pynative_trainer_does_not_continue_with_other_samples(new_job, ranks, changes, cause):
    job = new_job(PYNATIVE).run("kill", "step-4")
    job.ranks = ranks
    (job.workdir / "job.yaml").write_text(json.dumps(PYNATIVE | changes))
    failure = fail(job)
    assert cause in failure.summary
    assert (failure.kind == "storage") == (ranks == 2)  # retried, so that the user can undo the rescale


def test_the_pynative_trainer_may_not_drop_samples(new_job):
    job = new_job(PYNATIVE | {"training": PYNATIVE["training"] | {"local_batch_size": 3}})
    assert fail(job).summary == Reason.of("mindformers_batch_not_divisible", batch=4, replicas=1, local=3)


@pytest.mark.parametrize("later_resume", ["script", "auto"])
def test_a_job_that_has_trained_without_the_hooks_is_left_alone(new_job, later_resume):
    """Release 0.6.0 has no hooks, like `resume: script`."""
    job = new_job(ONE_RANK, resume="script", checkpoint=Cadence(0, 0)).run("kill", "step-5")
    job.report = RankReport(step=4)  # the last report may have been lost with the rank
    job.fields["resume"] = later_resume
    job.run("kill", "step-5")
    assert [each.kind for each in job.events if "MindFormers trains" in each.name] == []
    assert not list(job.workdir.glob("output/checkpoint/.*"))


def test_a_checkpoint_without_optimizer_state_is_not_resumed(new_job):
    job = new_job(ONE_RANK | {"checkpoint": {"no_save_optim": True}}).run()
    assert job.notes == [Reason.of("mindformers_not_resumed", setting="no_save_optim: True")]
