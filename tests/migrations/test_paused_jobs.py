"""This tree resumes the paused jobs of earlier releases, and ends them as those releases do.

Hashes depend on the CPU, so none is stored: the release's own code resumes the same jobs on this machine.
"""

import sqlite3
import zipfile
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest

from service.settings import ROOT, load_settings
from tests.e2e.jobs import lived
from tests.e2e.pacing import remove_pacing
from tests.isolation.installation import create_environment, needs_root, public_folder
from tests.migrations.keep import KEPT, TEAM
from tests.migrations.kept import bring
from tests.migrations.releases import LATEST, OWN_SERVICE, PYTHON, extract_release, run_service, select_pinned
from tests.service_fixture import Json, Muster
from workers.common.wire.protocol import CONFORMANCE_VARIABLE
from workers.isolation.sandbox import list_sandboxes

pytestmark = [pytest.mark.release, pytest.mark.ray, pytest.mark.mindspore]
USUAL = ("graph", "blocks", "eager", "one-bit", "lora", "script")
INSTALLATION = pytest.mark.sample(1, group="stored installations")
CPUS = 4
Machines = dict[str, tuple[str, str, str]]
"""What each job has recorded about the machine that it trains on, by job id."""
UNKNOWN_MACHINE = ("{}", "{}", "")


@dataclass(frozen=True)
class Outcome:
    """The resumed jobs by name, and the sweeps."""

    jobs: dict[str, Json]
    sweeps: list[Json]


def read_machines(home: Path) -> Machines:
    with closing(sqlite3.connect(home / "muster.db")) as database:
        rows = database.execute("SELECT id, probe, numeric_class, node_class FROM jobs")
        return {job: tuple(columns) for job, *columns in rows}


def install(stored: Path, home: Path, machines: Machines) -> None:
    """Install the stored jobs with another machine's records, since a job refuses to resume on a different CPU."""
    bring(stored, home)
    remove_pacing(home)
    rows = [(*machines.get(job, UNKNOWN_MACHINE), job) for job in read_machines(home)]
    with closing(sqlite3.connect(home / "muster.db")) as database, database:
        database.executemany("UPDATE jobs SET probe = ?, numeric_class = ?, node_class = ? WHERE id = ?", rows)


def resume_jobs(muster: Muster, names: Sequence[str], *, with_sweeps: bool = False) -> Outcome:
    """Resume the named jobs, and wait for their end. `new-NAME` is a clone of NAME that trains from scratch."""
    client = muster.client
    stored = {job["name"]: job["id"] for job in client.jobs()}
    jobs = {}
    for name in names:
        if name in stored:
            jobs[name] = client.wish(stored[name], "resume")["id"]
        else:
            jobs[name] = client.clone(stored[name.removeprefix("new-")], {"name": name})["id"]
    sweeps = [client.control_sweep(sweep["id"], "resume") for sweep in client.sweeps()] if with_sweeps else []
    sweeps = [client.wait_sweep(sweep["id"], 900) for sweep in sweeps]
    for sweep in sweeps:
        jobs["winner"] = sweep["winner"]
    return Outcome({name: wait_for_job(muster, job) for name, job in jobs.items()}, sweeps)


def wait_for_job(muster: Muster, job: str) -> Json:
    """Return a job once it has succeeded, with its events, its losses and the generations that trained."""
    ended = muster.client.wait(job, 900)
    assert ended["phase"] == "SUCCEEDED", f"{ended['name']} in {muster.home}: {ended['reason']}"
    losses = [(point["step"], point["value"]) for point in muster.client.rows(job, "metrics", name="loss")]
    return {**ended, "generations": lived(muster, job), "kinds": muster.kinds(job), "losses": losses}


def resume_in_both(stored: Path, folder: Path, released, current, tree: Path = ROOT, python: Path = PYTHON) -> tuple:
    """Return what `released` returns for the release's service, and what `current` then returns for this tree's.

    This tree's ranks must match the probes that the release has just recorded. If `released` is None, the release
    does not run.
    """
    options = ("--local", str(folder)) if stored.name == "isolated" else ()  # the teams' folders outlive the service

    def serve(name: str, code: Path, resume, machines: Machines) -> Outcome:
        install(stored, folder / name, machines)
        with run_service(code, folder / name, CPUS, *options, python=python) as muster:
            return resume(muster)

    if released is None:
        return None, serve("current", tree, current, {})
    expected = serve("released", extract_release(stored.parent.name, folder), released, {})
    return expected, serve("current", tree, current, read_machines(folder / "released"))


def check_resumed(job: Json) -> None:
    paused, resumed, *_ = job["generations"]
    assert 0 < paused["ended_step"] == resumed["from_step"] < job["step"] == job["steps_total"]
    assert not {"RERUN", "DIVERGENCE"} & set(job["kinds"])


def check_same_end(job: Json, released: Json) -> None:
    check_resumed(job)
    assert select_pinned(job["result"]) == select_pinned(released["result"])
    assert job["losses"] == released["losses"]


def list_compared(request: pytest.FixtureRequest) -> set[str]:
    """Return the names that the selected tests compare with the release, which resumes nothing else."""
    cases = [item.callspec for item in request.session.items if item.path == request.path and hasattr(item, "callspec")]
    return {case.params["compared"] for case in cases if "compared" in case.params}


@pytest.fixture(scope="module")
def latest(request, tmp_path_factory) -> tuple[Outcome | None, Outcome]:
    """The outcomes in the release and in this tree, which always resumes the rollback, the audit and the sweep."""
    compared = list_compared(request) - {"isolated"}
    names = sorted(compared - {"sweep"})
    released = partial(resume_jobs, names=names, with_sweeps="sweep" in compared) if compared else None
    current = partial(resume_jobs, names=sorted({*names, "rollback", "audit"}), with_sweeps=True)
    return resume_in_both(KEPT / LATEST / "paused", tmp_path_factory.mktemp("paused"), released, current)


@OWN_SERVICE
@pytest.mark.parametrize("compared", [*USUAL, "rollback"])
def test_paused_job_ends_as_in_the_release(compared, latest):
    released, current = latest
    check_same_end(current.jobs[compared], released.jobs[compared])


@OWN_SERVICE
@pytest.mark.parametrize("compared", ["new-script"])
def test_new_job_ends_as_in_the_release(compared, latest):
    """Scripts need a service, so test_pinned_results.py cannot train them."""
    released, current = (select_pinned(outcome.jobs[compared]["result"]) for outcome in latest)
    assert current == released


@INSTALLATION
def test_a_rollback_an_audit_and_a_sweep_resume(latest):
    _, current = latest
    check_rollback(current.jobs["rollback"])
    check_audit(current.jobs["audit"])
    check_resumed(current.jobs["winner"])
    [sweep] = current.sweeps
    assert [trial["state"] for trial in sweep["trials"]] == ["finished", "stopped", "stopped"]


def check_rollback(job: Json) -> None:
    """The second anomaly returns to a checkpoint of the release."""
    check_resumed(job)
    assert job["kinds"].count("ANOMALY") == 2
    assert job["kinds"].index("ANOMALY") < job["kinds"].index("PAUSE")
    assert 40 <= job["generations"][0]["ended_step"] < 47


def check_audit(job: Json) -> None:
    check_resumed(job)
    assert job["result"]["best"] is not None
    assert job["faults"] == 0


@OWN_SERVICE
@pytest.mark.parametrize("compared", ["audit"])
def test_audited_job_keeps_its_best_evaluation(compared, latest):
    released, current = (outcome.jobs[compared] for outcome in latest)
    check_same_end(current, released)
    assert current["result"]["best"] == released["result"]["best"]


@OWN_SERVICE
@pytest.mark.parametrize("compared", ["sweep"])
def test_paused_sweep_ranks_its_trials_as_in_the_release(compared, latest):
    check_same_end(latest[1].jobs["winner"], latest[0].jobs["winner"])
    [released], [current] = (outcome.sweeps for outcome in latest)
    released_fields = released["trials"][0].keys()
    assert [{name: trial[name] for name in released_fields} for trial in current["trials"]] == released["trials"]


def resume_team_jobs(muster: Muster) -> Outcome:
    """Resume the jobs of the isolated installation, and check that they have their team's sandbox and files."""
    outcome = resume_jobs(muster, ("program", "script"))
    assert [box.team for box in list_sandboxes(load_settings(muster.home).node_isolation)] == [TEAM]
    export = muster.home / "script.zip"
    muster.client.export(outcome.jobs["script"]["id"], export)
    assert zipfile.Path(export, "files/starts.txt").read_text() == 2 * "started\n"
    return outcome


@pytest.fixture(scope="module")
def isolated(request) -> tuple[Outcome | None, Outcome]:
    """The outcomes of the isolated installation in the release and in this tree."""
    released = resume_team_jobs if "isolated" in list_compared(request) else None
    with pytest.MonkeyPatch.context() as patch, public_folder() as folder:
        patch.delenv(CONFORMANCE_VARIABLE)
        python, tree = create_environment(folder)
        return resume_in_both(KEPT / LATEST / "isolated", folder, released, resume_team_jobs, tree, python)


@needs_root
@INSTALLATION
def test_isolated_installation_stays_isolated(isolated):
    """The program was paused before its conformance verdict, so the stored evidence is checked now."""
    jobs = isolated[1].jobs
    for job in jobs.values():
        check_resumed(job)
    assert [verdict["outcome"] for verdict in jobs["program"]["result"]["conformance"]] == ["passed"]


@needs_root
@OWN_SERVICE
@pytest.mark.parametrize("compared", ["isolated"])
def test_isolated_jobs_end_as_in_the_release(compared, isolated):
    released, current = isolated
    for name, job in current.jobs.items():
        check_same_end(job, released.jobs[name])


@OWN_SERVICE
@pytest.mark.parametrize("name", USUAL)
def test_paused_job_of_0_2_0_ends_as_in_that_release(name, tmp_path):
    resume = partial(resume_jobs, names=[name])
    released, current = resume_in_both(KEPT / "bac0e278" / "paused", tmp_path, resume, resume)
    check_same_end(current.jobs[name], released.jobs[name])
