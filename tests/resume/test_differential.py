"""Differential tests: an interrupted script ends with the weights, update count and files of plain MindSpore."""

import functools
import json
import random

import numpy as np
import pytest

from tests.migrations.kept import extract_tar
from tests.resume.harness import ROOT, Job, fork_servers
from workers.common.storage.checkpoints.lineage import branch, read_lineage
from workers.common.storage.checkpoints.loading import load_newest
from workers.common.storage.checkpoints.verifying import find
from workers.common.wire.protocol import Cadence
from workers.numerics.state import sha256_of
from workers.script.witness import MAX_STEPS

pytestmark = pytest.mark.mindspore

GANS = ["pynative_gan", "pynative_gan_loop"]
COMPILED = ["changing_constants", "pynative_constants", "warmed_noise"]
IN_PLACE = ["warm_loop", "pynative_warm_loop", "pynative_warm_call", "pynative_aliases"]
RESUMED = [
    "stock",
    "schedule",
    "callback_state",
    "noise",
    "workers",
    "native_augmentation",
    "epoch_loop",
    "student",
    "cached_graph",
    "compiled_constant",
    "changing_constants",
    "pynative_constants",
    "gradient_function",
    "buffered_csv",
    "pynative",
    "pynative_scheduler",
    *GANS,
    *IN_PLACE,
    "pynative_seq2seq",
    "with_mindcv",
    "two_ranks",
    "sigterm_exit",
    "sigterm_stop",
]
RERUN = {
    "dropout": "the seeded operator Dropout",
    "random_function": "the seeded operator StandardNormal",
    "pynative_random_function": "the seeded operator StandardNormal",
    "renamed_directories": "renames a directory",
    "generator": "rates",
    "warmed_noise": "the seeded operator StandardNormal",
    "pynative_warmed_noise": "the seeded operator StandardNormal",
    "assigned_constant": "share the memory",
    "new_assigned_constant": "share the memory",
    "pynative_swapped_weights": "new memory",
    "new_gradient_function": "after_grad",
    "pynative_traced": "<lambda>",
    "dataset_callback": "the prefetching data pipeline",
    "sink": "dataset sink mode",
    "one_rank_opaque": "numbers",
}
"""Shapes that are known at the first checkpoint to need a rerun, with a part of the reason."""
RERUN_AT_RESTART = {
    "own_resume": "the script read e",
    "own_initial_epoch": "the script read e",
    "timestamped_output": "no longer contains run-",
    "skipped_folds": "differ from those before the restart",
}
ALL = [*RESUMED, *RERUN, *RERUN_AT_RESTART]
RANKS = {"two_ranks": 2, "one_rank_opaque": 2}
EXPENSIVE = {*RANKS, "with_mindcv", "workers", "native_augmentation", "pynative_scheduler", "own_initial_epoch"}
REDUNDANT = {"callback_state", "student", "cached_graph", "random_function", *GANS, *COMPILED, *IN_PLACE}
"""Shapes that other tests in this file also interrupt."""


@pytest.fixture(scope="module")
def new_job(tmp_path_factory):
    with fork_servers(tmp_path_factory.mktemp("forks")) as servers:
        yield lambda shape, **fields: Job(servers, tmp_path_factory.mktemp(shape), shape, RANKS.get(shape, 1), **fields)


@pytest.fixture(scope="module")
def plain(new_job):
    return functools.cache(lambda shape: new_job(shape).run_plain())


def steps_in(points):
    return sum("step" in point for point in points)


def load_final(job):
    return load_newest(job.storage, "j", read_lineage(job.storage, "j")[-1].number + 1)


def result_of(job):
    return json.loads(job.files()["result-0.json"])


def faults_for(shape):
    return ["sigterm"] if shape.startswith("sigterm") else ["kill", "pause"]


def check_interruption(job, reference, fault, point):
    job.run(fault, point)
    announced = job.events
    steps = steps_in(job.points())
    if job.report.state != "finished":
        steps += steps_in(job.run().points())
    if not announced and fault == "kill" and job.files() != reference.files():
        # Before the first checkpoint, the reference is a restart loop, which appends to the first logs.
        assert result_of(job)["weights"] == result_of(reference)["weights"]
        reference = Job(job.servers, job.folder / "restarted", job.shape).kill_plain(point).run_plain()
    assert job.files() == reference.files(), (fault, point, job.events)
    if job.shape in RESUMED:
        assert "rerun" not in [event.kind for event in announced + job.events], (fault, point, announced, job.events)
        assert not [event for event in job.events if "differ" in event.name], (fault, point, job.events)
        limit = MAX_STEPS if fault == "pause" else 2  # a pause makes the steps to its checkpoint's witness
        assert steps - steps_in(reference.points()) <= limit, ("repeated steps", fault, point)
        assert job.report.result.steps == steps_in(reference.points())
    elif job.shape in RERUN:
        events = announced + job.events
        # A pause saves step 1, which is resumable, because that script modifies its tensor only in step 2.
        first = events[1 if (job.shape, fault, point) == ("assigned_constant", "pause", "0/step-1") else 0]
        assert (first.kind, first.step <= 2, RERUN[job.shape] in first.name) == ("rerun", True, True), first
        assert job.report.result.steps == result_of(reference)["updates"]


def mark_shape(shape):
    """CI samples each way to recover: a resume, a resume after SIGTERM, and an early or late decision to rerun."""
    if shape in EXPENSIVE | REDUNDANT:
        return pytest.mark.endurance
    if shape.startswith("sigterm"):
        return pytest.mark.sample(1, group="terminated scripts")
    if shape in RERUN_AT_RESTART:
        return pytest.mark.sample(1, group="scripts rerun at the restart")
    return pytest.mark.sample(1, group="rerun scripts" if shape in RERUN else "resumed scripts")


@pytest.mark.parametrize("shape", [pytest.param(shape, marks=mark_shape(shape)) for shape in ALL])
def test_sampled_interruption(new_job, plain, shape):
    rng = random.Random(shape)
    points = plain(shape).points()
    job = new_job(shape)
    point = rng.choice(points[len(points) // 2 : -2])
    check_interruption(job, plain(shape), rng.choice(faults_for(shape)), point)
    if shape in RERUN_AT_RESTART:
        assert RERUN_AT_RESTART[shape] in job.events[0].name


@pytest.mark.parametrize(
    ("shape", "fault", "point"), [("cached_graph", "pause", "0/step-3"), ("pynative_scheduler", "kill", "end")]
)
def test_interruption_after_the_last_step_of_a_call(new_job, plain, shape, fault, point):
    check_interruption(new_job(shape), plain(shape), fault, point)


@pytest.mark.parametrize("shape", GANS)
def test_a_gan_whose_parameters_are_renamed_resumes_after_a_kill(new_job, plain, shape):
    check_interruption(new_job(shape), plain(shape), "kill", "0/step-6")


@pytest.mark.sample(2)
@pytest.mark.parametrize("shape", IN_PLACE)
def test_jit_functions_and_aliases_follow_restored_parameters_through_two_kills(new_job, plain, shape):
    job = new_job(shape).run("kill", "0/step-4")
    assert job.run("kill", "0/step-6").points()[0] == "0/step-3"
    assert job.run().points()[0] == "0/step-5"
    assert job.files() == plain(shape).files()


@pytest.mark.sample(1)
@pytest.mark.parametrize("shape", ["pynative_replaced_rate", "pynative_best_weights"])
def test_a_call_resumes_with_the_memory_that_its_jit_functions_keep(new_job, plain, shape):
    job = new_job(shape).run("kill", "0/step-3").run("kill", "0/step-5").run()
    assert (job.points()[0], job.files()) == ("0/step-5", plain(shape).files())
    assert "rerun" not in [event.kind for event in job.events]


def test_set_data_after_a_jit_run_is_ignored_by_a_resumed_loop_too_and_then_causes_a_rerun(new_job, plain):
    shape = "pynative_replaced_rate_loop"
    resumed = new_job(shape).run("kill", "0/step-3").run()
    assert (resumed.points()[0], resumed.files()) == ("0/step-3", plain(shape).files())
    rerun = new_job(shape).run("kill", "0/step-5")
    assert (rerun.events[-1].kind, "learning_rate" in rerun.events[-1].name) == ("rerun", True)
    assert (rerun.run().points()[0], rerun.files()) == ("0/step-1", plain(shape).files())


@pytest.mark.sample(1)
@pytest.mark.parametrize("shape", ["pynative_views", "pynative_reloaded", "pynative_kept_aliases"])
def test_views_and_weights_that_are_loaded_between_calls_resume(new_job, plain, shape):
    job = new_job(shape).run("kill", "0/step-5").run()
    assert steps_in(job.points()) <= 3
    assert job.files() == plain(shape).files()


def list_proofs(job):
    return [event.name for event in job.events if "prove" in event.name]


@pytest.mark.sample(1)
@pytest.mark.parametrize("shape", ["pynative_warm_loop", "pynative_warm_call"])
def test_a_restore_that_the_optimizer_ignores_is_refuted_and_the_script_is_rerun(new_job, plain, shape):
    job = new_job(shape, variables=lambda rank: {"RESTORES_NEW_MEMORY": "1"}).run("kill", "0/step-4")
    job.run_to_restart()
    assert "resuming once more" in job.report.failure.summary
    assert "some state was not restored" in job.run_to_restart()
    assert (job.run().points()[0], job.files()) == ("0/step-1", plain(shape).files())
    assert {event.kind for event in job.events} == {"rerun"}


@pytest.mark.sample(1)
@pytest.mark.parametrize("shape", ["pynative", "pynative_warm_loop"])
def test_a_paused_script_proves_its_resume(new_job, plain, shape):
    job = new_job(shape).run("pause", "0/step-2")
    assert (job.report.step, steps_in(job.points()) > 2) == (2, True)
    assert (job.run().points()[0], job.files()) == ("0/step-3", plain(shape).files())
    assert ["is proved" in text for text in list_proofs(job)] == [True]


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("shape", "doubt"),
    [
        ("unseeded_dropout", "Dropout has no seed"),
        ("pynative_random_batches", "other batches"),
        ("pynative_wandering_loop", "other inputs"),
    ],
)
def test_a_script_with_other_random_numbers_keeps_its_progress(new_job, shape, doubt):
    job = new_job(shape).run("kill", "0/step-4").run()
    assert (job.points()[0], [doubt in text for text in list_proofs(job)]) == ("0/step-3", [True])


def test_files_are_flushed_without_breaking_a_thread_of_the_script(new_job):
    job = new_job("pynative_busy_thread").run("kill", "0/step-4")
    assert "BROKEN THREAD" not in job.log.read_text()
    assert job.run().points()[0] == "0/step-3"
    assert "BROKEN THREAD" not in job.log.read_text()
    assert job.files()["wrapped.csv"].split() == job.files()["hidden.txt"].split() == [*"123456", "end"]


def test_graphs_keep_the_constants_of_their_first_compilation_through_two_kills(new_job, plain):
    job = new_job("changing_constants").run("kill", "0/step-5")
    assert job.run("kill", "1/step-1").points()[0] == "0/step-5"
    assert job.run().points()[0] == "1/step-1"
    assert job.files() == plain("changing_constants").files()


def test_jit_functions_keep_the_constants_of_their_first_compilation(new_job, plain):
    check_interruption(new_job("pynative_constants"), plain("pynative_constants"), "kill", "0/step-5")


def test_noise_compiled_before_training_causes_a_rerun_with_the_same_file_names(new_job, plain):
    check_interruption(new_job("warmed_noise"), plain("warmed_noise"), "kill", "1/step-3")


def test_a_script_that_resumes_itself_does_not_overwrite_its_checkpoints(new_job):
    job = new_job("pynative_own_checkpoints").run("kill", "0/step-5")
    before = job.files()
    assert before.items() < job.run().files().items()
    assert {"out/net-1_3.ckpt", "out/net_1-1_3.ckpt"} < job.files().keys()


@pytest.mark.sample(1)
@pytest.mark.parametrize(("shape", "first_step"), [("cached_graph", 3), ("pynative_constants", 1)])
def test_a_snapshot_without_compilations_is_rerun_only_if_a_constant_has_changed(new_job, plain, shape, first_step):
    job = new_job(shape, variables=lambda rank: {"OMITS_COMPILATIONS": "1"}).run("kill", "0/step-3")
    assert job.run().points()[0] == f"0/step-{first_step}"
    assert job.files() == plain(shape).files()


@pytest.mark.sample(1)
@pytest.mark.parametrize("shape", ["pynative_warm_call", "pynative_views"])
def test_a_snapshot_without_marks_restores_views_and_the_parameters_of_jit_functions_in_place(new_job, plain, shape):
    job = new_job(shape, variables=lambda rank: {"OMITS_MARKS": "1"}).run("kill", "0/step-5").run()
    assert (job.points()[0], job.files()) == ("0/step-5", plain(shape).files())


def test_renamed_parameters_of_an_earlier_release_cause_a_rerun(new_job, plain):
    job = new_job("pynative_gan", variables=lambda rank: {"OMITS_RENAMED": "1"}).run("kill", "0/step-6")
    assert job.run().files() == plain("pynative_gan").files()
    assert (job.events[0].kind, "critic.0.bias" in job.events[0].name) == ("rerun", True)


@pytest.mark.endurance
@pytest.mark.parametrize("shape", ALL)
def test_every_interruption(new_job, plain, shape):
    assert new_job(shape).run().files() == plain(shape).files()
    for point in plain(shape).points():
        for fault in faults_for(shape):
            check_interruption(new_job(shape), plain(shape), fault, point)


@pytest.mark.parametrize(
    ("shape", "points"),
    [("callback_state", ["0/step-4", "0/epoch-2"]), ("student", ["0/after", "1/step-5", "end"])],
)
def test_repeated_kills_end_with_the_final_weights_of_the_last_network(new_job, plain, shape, points):
    job = new_job(shape)
    for point in points:
        job.run("kill", point)
    assert job.run().files() == plain(shape).files()
    saved = load_final(job)
    weights = {name: saved.tensors[key] for name, key in saved.head["networks"][saved.head["main_network"]].items()}
    expected = (plain(shape).workdir / "final.ckpt").read_bytes()
    assert len(weights) == {"student": 2, "callback_state": 4}[shape]
    assert all(name.encode() in expected and value.tobytes() in expected for name, value in weights.items())
    assert job.report.result.weights_sha256 == sha256_of(weights)


@pytest.mark.parametrize(
    ("shape", "resume", "steps", "event"),
    [
        ("random_function", "muster", 2, "the result may differ"),
        ("simple", "script", 6, "`resume: script`"),
        ("unseeded", "auto", 2, "Muster resumes this script from its latest checkpoint"),
    ],
)
def test_resume_policy(new_job, shape, resume, steps, event):
    job = new_job(shape, resume=resume).run("kill", "0/step-6")
    assert event in job.events[0].name
    assert (steps_in(job.run().points()), result_of(job)["updates"], job.report.entered) == (steps, 6, 6 - steps)


@pytest.mark.parametrize(
    ("shape", "step", "remedies"),
    [
        ("pynative_random_function", 1, {"--elastic", "resume=muster"}),
        ("pynative_printing_loop", 2, {"muster.script"}),
        ("pynative_reporting_loop", 0, {"muster.script"}),
        pytest.param("pynative_silent_loop", 0, {"muster.script"}, marks=pytest.mark.sample(1)),
        pytest.param("sink", 0, {"--elastic"}, marks=pytest.mark.sample(1)),
    ],
)
def test_a_rerun_is_announced_at_the_start_with_the_options_that_apply(new_job, shape, step, remedies):
    variables = {"OWN_LOOP_SECONDS": "0.1"} if "silent" in shape else {}
    [event] = new_job(shape, checkpoint=Cadence(0, 0), variables=lambda rank: variables).run().events
    named = {each for each in ("--elastic", "resume=muster", "muster.script") if each in event.name}
    assert (event.kind, event.step, named) == ("rerun", step, remedies)


def test_a_training_call_retracts_the_warning_about_a_custom_loop(new_job):
    events = new_job("pynative_late_training", checkpoint=Cadence(0, 0)).run().events
    assert [(event.kind, event.step) for event in events] == [("rerun", 2), ("resume", 1)]


def test_checkpoint_of_6bc8056_resumes(new_job):
    """The checkpoint's two steps were computed on one CPU model, and others round differently."""
    job = new_job("simple")
    extract_tar(ROOT / "tests/migrations/6bc8056/script-checkpoint.tar.gz", job.folder / "storage")
    job.generation = 1
    assert job.run("kill", "0/step-6").points()[0] == "0/step-3"
    assert job.run().points()[0] == "0/step-5"
    resumed = load_final(job).tensors
    expected = load_final(new_job("simple").run()).tensors
    assert resumed.keys() == expected.keys()
    for name, value in expected.items():
        np.testing.assert_allclose(resumed[name], value, rtol=0, atol=1e-6, err_msg=name)


def test_another_job_starts_from_the_checkpoint(new_job, plain):
    origin = new_job("simple").run("pause", "0/step-3")
    checkpoint = find(origin.storage, "j", None)
    assert checkpoint is not None
    branch(origin.storage, checkpoint, "clone")
    clone = Job(origin.servers, origin.folder, "simple", name="clone").run()
    assert (steps_in(clone.points()), clone.files()) == (6 - checkpoint.step, plain("simple").files())
