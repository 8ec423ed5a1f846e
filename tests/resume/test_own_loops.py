"""An interrupted own loop is fast-forwarded to its checkpoint, and ends with the files of plain MindSpore."""

import functools
import re
import shutil

import pytest

from tests.resume.harness import ROOT, TIMEOUT_SECONDS, Job
from tests.support.eventually import eventually
from workers.common.storage.checkpoints.verifying import find
from workers.common.wire.protocol import Plan

pytestmark = pytest.mark.mindspore

LOOPS = ROOT / "tests/programs/scripts/loops"
RANKS = {"two_ranks": 2, "uneven_folds": 2}


class LoopJob(Job):
    def __init__(self, servers, folder, shape, **fields):
        super().__init__(servers, folder, shape, RANKS.get(shape, 1), **fields)
        shutil.copytree(LOOPS, self.workdir, dirs_exist_ok=True)

    def steps(self):
        """Return the steps, from 0, that the latest attempt has shown."""
        return [int(step) for step in re.findall(r"POINT step-(\d+)", self.log.read_text())]

    def texts(self):
        return " ".join(record.name for record in self.events)


@pytest.fixture(scope="module")
def plain(servers, tmp_path_factory):
    return functools.cache(lambda shape: LoopJob(servers, tmp_path_factory.mktemp(shape), shape).run_plain().files())


@pytest.mark.parametrize(
    "shape",
    [
        "tutorial",
        *(pytest.param(each, marks=pytest.mark.sample(2)) for each in ("gan", "graph_mode", "folds", "two_ranks")),
    ],
)
def test_a_loop_resumes_after_a_kill_and_a_pause(servers, plain, tmp_path, shape):
    job = LoopJob(servers, tmp_path, shape).run("kill", "step-11")
    assert "fast-forwards" in job.texts()
    assert "cannot prove" not in job.texts()
    job.run("pause", "step-17")
    assert job.steps()[0] == 9, "it shows neither the steps before its checkpoint, nor step 8, which has begun there"
    assert "bitwise" in job.texts()
    job.run()
    assert job.steps()[0] > 16
    assert job.files() == plain(shape)
    assert (job.report.result.steps, len(job.report.result.weights_sha256)) == (24, 64)


def test_a_second_try_hides_the_earlier_outputs(servers, plain, tmp_path):
    job = LoopJob(servers, tmp_path, "side_effects").run("kill", "step-13")
    job.run_to_restart()
    job.run("kill", "step-19").run()
    assert job.steps()[0] > 13
    assert job.files() == plain("side_effects")


@pytest.mark.parametrize(("shape", "cause", "tries"), [("late_effect", "late", 2), ("hidden_state", "step 14", 1)])
def test_a_wrong_fast_forward_is_rerun(servers, plain, tmp_path, shape, cause, tries):
    job = LoopJob(servers, tmp_path, shape).run("kill", "step-15")
    assert cause in [job.run_to_restart() for _ in range(tries)][-1]
    assert job.run().steps()[0] == 0
    assert job.files() == plain(shape)


def test_state_outside_plain_variables_is_restored(servers, plain, tmp_path):
    job = LoopJob(servers, tmp_path, "trainer").run("kill", "step-11").run()
    assert job.steps()[0] == 9
    assert job.files() == plain("trainer")


def test_a_mixed_precision_loop_resumes(servers, tmp_path):
    job = LoopJob(servers, tmp_path, "mixed_precision").run("kill", "step-11").run()
    assert job.steps()[0] == 9
    assert "bitwise" in job.texts()


def test_the_hooks_leave_capture_modes_and_patches_working(servers, tmp_path):
    job = LoopJob(servers, tmp_path, "captured").run()
    assert ["a restart repeats it from its start" in note for note in job.notes] == [True]
    assert "capture mode `trace`" in job.texts()
    assert "[ERROR] PI" not in job.log.read_text(), "the bytecode compiler has failed, and the function ran eagerly"


def test_a_meaningless_zero_is_not_taken_for_a_constant(servers, tmp_path):
    job = LoopJob(servers, tmp_path, "running_sum").run("kill", "step-11")
    assert "in no variable" in [job.run_to_restart() for _ in range(2)][-1]


def test_a_script_that_resumes_itself_is_left_alone(servers, plain, tmp_path):
    job = LoopJob(servers, tmp_path, "own_resume").run("kill", "step-13")
    assert "last.ckpt" in job.run_to_restart()
    assert job.run().steps()[0] == 12
    assert job.files() == plain("own_resume")


def test_seeded_operators_continue_their_sequences(servers, plain, tmp_path):
    job = LoopJob(servers, tmp_path, "random_operators").run("kill", "step-11")
    assert "cannot prove" not in job.texts()
    assert job.run().steps()[0] > 0
    assert job.files() == plain("random_operators")


@pytest.mark.parametrize(("resume", "first_step"), [("auto", 0), ("muster", 9)])
def test_seeded_noise_in_a_graph_resumes_only_on_request(servers, plain, tmp_path, resume, first_step):
    job = LoopJob(servers, tmp_path, "compiled_noise", resume=resume).run("kill", "step-11")
    assert "seeded operator StandardLaplace" in job.texts()
    assert [record.kind for record in job.events] == ["rerun" if resume == "auto" else "resume"]
    assert job.run().steps()[0] == first_step
    assert (job.files() == plain("compiled_noise")) == (resume == "auto")


def test_a_warm_up_leaves_model_train_its_progress(servers, tmp_path):
    job = LoopJob(servers, tmp_path, "warm_up").run("kill", "0/step-4")
    assert "0/step-1" not in job.run("kill", "0/step-6").points()
    job.variables = lambda rank: {"REPEATS_WARM_UP": "1"}
    job.run("kill", "step-7")
    assert "fast_forward" not in find(job.storage, job.name, None).manifest["head"]


def test_the_scripts_handlers_do_not_disturb_a_stop(servers, tmp_path):
    job = LoopJob(servers, tmp_path, "guarded").run("pause", "step-9")
    assert job.report.state == "stopped"
    with job.launch("sigterm-1") as (ranks, members):  # during the fast-forward
        eventually(lambda: ranks[0].report.notice, TIMEOUT_SECONDS)
        ranks[0].send(Plan(job.name, job.generation + 1, 1, members, "", None, is_closing=True))
        eventually(ranks[0].has_exited, TIMEOUT_SECONDS)
    assert ranks[0].report.state == "stopped"


def test_the_final_checkpoint_has_the_last_trained_network(servers, tmp_path):
    job = LoopJob(servers, tmp_path, "uneven_folds").run()
    final = find(job.storage, job.name, None)
    assert (final.number, final.step) == (job.report.result.checkpoint, 9)
    assert len(final.manifest["head"]["networks"][0]) == 8
