"""A script on an untested MindSpore release gets the recovery whose private interfaces pass the self-test."""

import pytest

from tests.resume import harness
from tests.resume.harness import ROOT, TIMEOUT_SECONDS, Job, fork_servers
from tests.resume.test_own_loops import LoopJob
from tests.support.eventually import eventually
from tests.support.messages import has_code
from tests.support.ranks.untested_release import simulate_release

pytestmark = pytest.mark.mindspore
IMPORTED_NAME = "mindspore.train.callback._InternalCallbackParam"
"""Muster imports it, and MindSpore's own code has its own references."""
TRACING_NAME = "mindspore.common.jit_trace._jit_trace_begin"


@pytest.fixture
def servers(tmp_path):
    with fork_servers(tmp_path / "forks") as found:
        yield found


@pytest.fixture
def install(tmp_path_factory, monkeypatch):
    def install_without(*names):
        folder = simulate_release(tmp_path_factory.mktemp("release"), *names)
        monkeypatch.setitem(harness.ENVIRONMENT, "PYTHONPATH", f"{ROOT}:{folder}")

    return install_without


def run_to_failure(job):
    with job.launch() as (ranks, _):
        return eventually(lambda: ranks[0].report.failure, TIMEOUT_SECONDS)


def test_without_an_interface_a_script_runs_but_no_checkpoint_is_discarded(servers, install, tmp_path):
    plain = Job(servers, tmp_path / "plain", "simple").run_plain()
    saved = Job(servers, tmp_path / "saved", "simple").run("pause", "0/step-5")
    install(IMPORTED_NAME)

    job = Job(servers, tmp_path / "new", "simple").run()
    assert job.files() == plain.files()
    assert has_code(job.report.notes[0], "note_untested_mindspore", version="2.11.0")
    [event] = job.events
    assert has_code(event.name, "heard_resume_interface", interface=IMPORTED_NAME)

    failure = run_to_failure(saved)
    assert failure.kind == "user"
    assert has_code(failure.summary, "script_cannot_restore")


@pytest.mark.endurance
@pytest.mark.parametrize(
    ("kind", "shape", "point", "removed", "events"),
    [
        (Job, "simple", "0/step-5", (), {"resume"}),
        (Job, "simple", "0/step-5", (TRACING_NAME,), {"resume"}),
        (Job, "simple", "0/step-5", (IMPORTED_NAME,), {"rerun"}),
        (LoopJob, "tutorial", "step-11", (), {"resume"}),
        (LoopJob, "tutorial", "step-11", (TRACING_NAME,), {"rerun"}),
    ],
)
def test_a_killed_script_resumes_if_its_interfaces_pass(
    servers, install, tmp_path, kind, shape, point, removed, events
):
    install(*removed)
    job = kind(servers, tmp_path / "job", shape).run("kill", point).run()
    assert {event.kind for event in job.events} == events
    assert (job.report.entered > 0) == (events == {"resume"})
    if events == {"resume"}:
        assert job.files() == kind(servers, tmp_path / "plain", shape).run_plain().files()


@pytest.mark.endurance
def test_a_script_that_cannot_start_names_the_release(servers, install, tmp_path):
    install("mindspore.communication.management.init_hccl")
    failure = run_to_failure(Job(servers, tmp_path, "simple"))
    assert has_code(failure.summary, "failed_on_untested_mindspore", version="2.11.0", why=".*init_hccl.*")
