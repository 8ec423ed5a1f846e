"""A restarted script keeps its own checkpoints until it has passed them, and reports whether it loads them."""

import shutil

import pytest

from service.control.state.continuation import ResumeDecision, Source, find_continuation
from tests.resume.harness import ROOT, SHAPES, TIMEOUT_SECONDS, Job
from tests.resume.test_object_store import S3Job
from tests.resume.test_own_loops import LoopJob
from tests.support.builders import at
from tests.support.eventually import eventually
from tests.support.servers.s3_server import run_moto
from tests.unit.service.control.test_scripts import script
from workers.common.messages.reason import Reason, kinds_in
from workers.common.storage.checkpoints.lineage import Checkpoint, branch, read_lineage
from workers.common.wire.protocol import Cadence, Plan
from workers.data.files.outputs import list_output_files
from workers.snapshot.keeping import KEPT_FOLDER

pytestmark = pytest.mark.mindspore

SCRIPT = ROOT / "tests/programs/scripts/saving/train.py"
SUFFIXES = (".ckpt", ".safetensors", ".npz", ".kept")
OTHER_WAYS = ["per_minutes", "best", "cleared", "cleared_by_a_command", "own_loop", "silent_loop", "with_baseline"]


@pytest.fixture
def new_job(servers, tmp_path):
    def create(shape, **fields):
        job = Job(servers, tmp_path, shape, 2 if shape == "two_ranks" else 1, **fields)
        shutil.copy(SCRIPT, job.workdir)
        return job

    return create


def read_checkpoints(folder):
    return {path.read_bytes() for path in folder.rglob("*") if path.suffix in SUFFIXES}


def last_decision(job):
    return kinds_in(Reason("", job.events[-1].name_parts))


def continue_job(source, clone):
    """Give a new job the latest checkpoint of another, as `muster clone --resume` does."""
    start = [each for each in read_lineage(source.storage, source.name) if isinstance(each, Checkpoint)][-1]
    branch(clone.storage, start, clone.name)
    clone.generation = source.generation
    return clone


def run_to_end(job):
    """Return the codes of each note, and the last report."""
    with job.launch() as ([rank], _):
        eventually(rank.has_exited, TIMEOUT_SECONDS)
    return [kinds_in(Reason("", record.name_parts)) for record in rank.records if record.kind == "note"], rank.report


def check_reruns(job, folder):
    """Kill a script late, and then twice early: the furthest checkpoints must outlive both reruns."""
    job.run("kill", "0/step-9")
    assert (furthest := read_checkpoints(folder / "out"))
    for point in ("0/step-6", "0/step-4"):
        job.run("kill", point)
        assert furthest <= read_checkpoints(folder / "out") | read_checkpoints(job.workdir / KEPT_FOLDER)
    assert job.run("kill", "0/step-12").points()[0] == "0/step-1"
    assert not (job.workdir / KEPT_FOLDER).exists()


@pytest.mark.parametrize(
    "shape",
    [
        "rotation",
        *(pytest.param(shape, marks=pytest.mark.sample(1)) for shape in OTHER_WAYS),
        pytest.param("two_ranks", marks=pytest.mark.endurance),
    ],
)
def test_reruns_keep_checkpoints_until_they_have_passed_them(new_job, shape):
    job = new_job(shape)
    check_reruns(job, job.workdir)


@pytest.mark.endurance
@pytest.mark.parametrize("resume", ["auto", "script"])
def test_checkpoints_in_an_absolute_folder_are_kept(new_job, tmp_path, resume):
    check_reruns(new_job("best", variables=lambda _: {"OUT": str(tmp_path / "out")}, resume=resume), tmp_path)


@pytest.mark.endurance
def test_checkpoints_that_a_child_process_writes_are_kept(new_job):
    job = new_job("in_a_process").run("pause", "0/step-9")
    assert (furthest := read_checkpoints(job.workdir))
    assert furthest <= read_checkpoints(job.run("kill", "0/step-6").workdir)
    assert not (job.run().workdir / KEPT_FOLDER).exists()


@pytest.mark.endurance
def test_a_rerun_in_sink_mode_keeps_checkpoints_until_it_has_passed_them(new_job):
    job = new_job("sink").run("kill", "0/step-5")
    assert (furthest := read_checkpoints(job.workdir))
    assert furthest == read_checkpoints(job.run("kill", "0/step-3").workdir / KEPT_FOLDER)
    assert not (job.run("kill", "0/step-6").workdir / KEPT_FOLDER).exists()


@pytest.mark.endurance
@pytest.mark.parametrize(("folder", "last_point", "has_note"), [("shared", "0/step-9", True), ("", "0/step-12", False)])
def test_a_clone_reports_that_its_script_asks_for_other_epochs(new_job, tmp_path, folder, last_point, has_note):
    def variables(_):
        return {"OUT": str(tmp_path / folder) if folder else "out"}

    source = new_job("remaining_epochs", variables=variables).run("pause", "0/step-4")
    clone = continue_job(source, new_job("remaining_epochs", variables=variables, name="clone"))
    notes, _ = run_to_end(clone)
    assert [point for point in clone.points() if "step" in point][-1] == last_point
    assert notes == ([{"resume_other_epochs"}] if has_note else [])


def test_a_clone_of_a_finished_script_trains_the_added_epochs(new_job):
    source = new_job("fit", variables=lambda _: {"EPOCHS": "2"}).run()
    clone = continue_job(source, new_job("fit", name="clone")).run()
    assert [point for point in clone.points() if "step" in point] == [f"0/step-{step}" for step in range(7, 13)]


@pytest.mark.endurance
@pytest.mark.parametrize("shape", ["fit", "stopped_early"])
def test_a_clone_of_a_finished_script_trains_nothing_else(new_job, shape):
    source = new_job(shape).run()
    clone = continue_job(source, new_job(shape, name="clone"))
    notes, report = run_to_end(clone)
    assert notes == [{"resume_call_over"}]
    assert not [point for point in clone.points() if "step" in point]
    assert report.result.weights_sha256 == source.report.result.weights_sha256


def test_a_rollback_keeps_the_checkpoints_after_musters(new_job):
    job = new_job("resumable", checkpoint=Cadence(4, 0)).run("kill", "0/step-8")
    furthest = (job.workdir / "out/net-3_1.ckpt").read_bytes()
    assert job.run("kill", "0/step-6").points()[0] == "0/step-5"
    assert read_checkpoints(job.workdir / KEPT_FOLDER) == {furthest}
    assert not (job.run().workdir / KEPT_FOLDER).exists()


@pytest.mark.endurance
def test_kept_checkpoints_survive_the_loss_of_all_nodes_on_s3(servers, tmp_path, monkeypatch):
    code = shutil.copytree(SHAPES, tmp_path / "code")
    shutil.copy(SCRIPT, code)
    monkeypatch.setattr("tests.resume.test_object_store.SHAPES", code)
    with run_moto() as server:
        job = S3Job(servers, tmp_path, server, "two_ranks", 2)

        def export():
            files = list_output_files(job.storage, job.name, "")
            return {name: b"".join(chunks) for name, _, chunks in files if name.endswith(SUFFIXES)}

        job.run("pause", "0/step-9")
        assert len(furthest := export()) == 2
        job.run("pause", "0/step-5").run("pause", "0/step-3")
        assert {
            f"{KEPT_FOLDER}/generation-1/{name}.kept": data for name, data in furthest.items()
        }.items() < export().items()
        job.run()
        assert sorted(export()) == ["out/rank_0/net-4_3.ckpt", "out/rank_1/net-4_3.ckpt"]


def test_a_stopped_script_reports_that_it_has_no_checkpoint_or_ignores_them(new_job):
    assert "own_checkpoints_none" in last_decision(new_job("unsaved", name="a").run("pause", "0/step-3"))
    job = new_job("rotation").run("pause", "0/step-3")
    assert last_decision(job) & {"own_checkpoints_rule", "own_checkpoints_ignored"} == {"own_checkpoints_rule"}
    assert "own_checkpoints_ignored" in last_decision(job.run("pause", "0/step-3"))


@pytest.mark.parametrize(("shape", "source"), [("with_baseline", Source.BEGINNING), ("resuming_model", Source.SCRIPT)])
def test_a_script_resumes_itself_only_if_it_trains_the_weights_that_it_has_read(new_job, shape, source):
    job = new_job(shape).run("pause", "0/step-3").run("pause", "0/step-3")
    decision = ResumeDecision(True, Reason("text", job.events[-1].name_parts), at(0))
    found = find_continuation(script(), 3, None, [decision])
    assert (found.source, found.keeps_progress) == (source, source is Source.SCRIPT)


def stop_loop(job, point):
    """Stop a loop without hooks while it waits at a point, and return the codes of its last decision."""
    with job.launch(point) as ([rank], members):
        eventually(job.gate.exists, TIMEOUT_SECONDS)
        rank.send(Plan(job.name, job.generation + 1, 1, members, "", None, is_closing=True))
        eventually(rank.has_exited, TIMEOUT_SECONDS)
    job.events = [record for record in rank.records if record.kind == "rerun"]
    return last_decision(job)


def test_a_loop_that_resumes_itself_accumulates_no_copies(new_job):
    job = new_job("resuming_loop", resume="script").run("kill", "0/step-5")
    assert "own_checkpoint_unchanged" in stop_loop(job, "0/step-5")
    assert "own_checkpoint_loaded" in stop_loop(job, "0/step-9")
    assert not (job.workdir / KEPT_FOLDER).exists()


def test_an_own_loop_says_that_it_ignores_the_checkpoint_of_another_job(servers, tmp_path):
    source = LoopJob(servers, tmp_path, "graph_mode").run()
    notes, report = run_to_end(continue_job(source, LoopJob(servers, tmp_path, "graph_mode", name="clone")))
    assert sum("resume_source_ignored" in each for each in notes) == 1
    assert report.result.steps == source.report.result.steps
