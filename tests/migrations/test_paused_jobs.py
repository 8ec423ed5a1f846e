"""This tree resumes the paused jobs of earlier releases, and ends them as those releases do.

The selected tests of one release share a service. The release's own service resumes the same jobs, unless recorded.py
has their results.
"""

import hashlib
import json
import sqlite3
import zipfile
from collections.abc import Callable, Collection
from contextlib import closing, nullcontext
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import numpy as np
import pytest

from api.client import Client
from api.rest.saved_state import serving_saved_state
from service.presence import SAVED_DATABASES
from service.settings import ROOT, load_settings
from tests.isolation.installation import create_environment, needs_root, public_folder
from tests.migrations.finetunes import NPU_JOB
from tests.migrations.keep import KEPT, TEAM, start_launch
from tests.migrations.kept import bring, bring_launch_home, extract_storage
from tests.migrations.live_upgrade import list_events
from tests.migrations.recorded import find_recorded, record
from tests.migrations.releases import (
    LATEST,
    OWN_SERVICE,
    PYTHON,
    RELEASE_0_2,
    RELEASE_0_3,
    RELEASE_0_4,
    RELEASE_0_5,
    emulate_npu,
    extract_release,
    run_service,
    select_pinned,
)
from tests.support.e2e.jobs import lived
from tests.support.e2e.pacing import remove_pacing
from tests.support.service_fixture import Json, Muster
from workers.common.storage.checkpoints.index import read_specs
from workers.common.storage.checkpoints.lineage import Checkpoint, read_lineage
from workers.common.storage.checkpoints.loading import load_newest
from workers.common.storage.folder import FolderStorage
from workers.common.wire.protocol import CONFORMANCE_VARIABLE
from workers.isolation.sandbox import list_sandboxes
from workers.numerics.numeric_class import CPU_KERNELS

pytestmark = [pytest.mark.release, pytest.mark.ray, pytest.mark.mindspore]
USUAL = ("graph", "blocks", "eager", "one-bit", "script")
SCRIPTS = ("elastic", "loop")
"""Their exported files are compared too."""
SINCE_0_4 = ("lora", "rollback", "audit", "zero3", "pretrain", "branch")
FINETUNES = ("kernels", "grpo", "deepseek", NPU_JOB)
"""They run the recipe in their stored bundles, on this tree's operators, sampler and built-in rewards."""
OLDER = (RELEASE_0_5, RELEASE_0_4, RELEASE_0_3)
"""The releases before the latest that have a stored sweep and an isolated installation."""
TEAM_JOBS = ("program", "script")
SWEEP = "sweep"
"""Stands for the stored sweep among the names of jobs. Its result is that of the winner."""
UPGRADED = {(RELEASE_0_3, "rollback"), (RELEASE_0_4, "rollback")}
"""The jobs that take no ranks of this tree beside those of their release. All others keep their numeric probes."""
UNREPORTED = (RELEASE_0_4, RELEASE_0_3, RELEASE_0_2)
"""Their jobs have not recorded a release, so no event reports its change."""
CPUS = 4
UNKNOWN_MACHINE = ("{}", "{}", "")
Machines = dict[str, list[str]]
"""What each job has recorded about the machine that it trains on, by job id."""
Resume = Callable[[Muster, Collection[str]], dict[str, Json]]


@dataclass(frozen=True)
class Outcome:
    """The jobs that this tree has resumed, and the summaries of those that the release has resumed, by name."""

    release: str
    jobs: dict[str, Json]
    released: dict[str, Json]
    home: Path
    """That of this tree's service, which has stopped."""


def read_machines(home: Path) -> Machines:
    with closing(sqlite3.connect(home / "muster.db", timeout=60)) as database:
        rows = database.execute("SELECT id, probe, numeric_class, node_class FROM jobs")
        return {job: columns for job, *columns in rows}


def adapt_jobs(folder: Path, machines: Machines) -> None:
    """Give the jobs of a database another machine's records, since a job refuses to resume on a different CPU."""
    remove_pacing(folder)
    rows = [(*machines.get(job, UNKNOWN_MACHINE), job) for job in read_machines(folder)]
    with closing(sqlite3.connect(folder / "muster.db")) as database, database:
        database.executemany("UPDATE jobs SET probe = ?, numeric_class = ?, node_class = ? WHERE id = ?", rows)


def resume_jobs(muster: Muster, names: Collection[str]) -> dict[str, Json]:
    """Resume the named jobs, and wait for their end. `new-NAME` is a clone of NAME that trains from scratch."""
    client = muster.client
    stored = {job["name"]: job["id"] for job in client.jobs()}
    jobs = {}
    for name in sorted(set(names) - {SWEEP}):
        if name in stored:
            jobs[name] = client.wish(stored[name], "resume")["id"]
        else:
            jobs[name] = client.clone(stored[name.removeprefix("new-")], {"name": name})["id"]
    sweeps = {SWEEP: resume_sweep(muster)} if SWEEP in names else {}
    return sweeps | {name: wait_for_job(muster, job) for name, job in jobs.items()}


def resume_sweep(muster: Muster) -> Json:
    """Resume the stored sweep, and return its winner, with the trials and the machines of all."""
    client = muster.client
    [sweep] = client.sweeps()
    client.control_sweep(sweep["id"], "resume")
    ended = client.wait_sweep(sweep["id"], 900)
    machines = read_machines(muster.home)
    machines = {job["id"]: machines[job["id"]] for job in client.jobs(label=[f"sweep={sweep['id']}"])}
    return wait_for_job(muster, ended["winner"]) | {"trials": ended["trials"], "machines": machines}


def wait_for_job(muster: Muster, job: str) -> Json:
    """Return a job once it has ended, with its events, its metrics, its machine and the generations that trained."""
    ended = muster.client.wait(job, 900)

    def read_metric(name: str) -> list:
        return [[point["step"], point["value"]] for point in muster.client.rows(job, "metrics", name=name)]

    history = {"generations": lived(muster, job), "kinds": muster.kinds(job), "losses": read_metric("loss")}
    history["upgrades"] = [row["text_parts"]["kind"] for row in list_events(muster.client, job, "UPGRADED")]
    if rewards := [name for name in ended["metrics"] if name.startswith("rewards/")]:
        history["rewards"] = {name: read_metric(name) for name in (*rewards, "frac_reward_zero_std")}
    if ended["name"] in SCRIPTS and ended["phase"] == "SUCCEEDED":
        history["files"] = export_files(muster, job)
    return {**ended, **history, "machines": {job: read_machines(muster.home)[job]}}


def export_files(muster: Muster, job: str) -> dict[str, bytes]:
    """Return the files that a script has written, by name."""
    muster.client.export(job, export := muster.home / f"{job}.zip")
    return {path.name: path.read_bytes() for path in zipfile.Path(export, "files/").iterdir() if path.is_file()}


def summarize(job: Json) -> Json:
    """Return what later releases must reproduce of a job, and what they must accept about its machine."""
    check_succeeded(job)
    result = select_pinned(job["result"]) | {"best": job["result"].get("best")}
    if "files" in job:
        result["files"] = {name: hashlib.sha256(data).hexdigest() for name, data in job["files"].items()}
    return {"result": result} | {name: job[name] for name in ("losses", "rewards", "trials", "machines") if name in job}


@dataclass(frozen=True)
class StoredInstallation:
    """The paused jobs in `stored`, which services in `folder` resume."""

    stored: Path
    folder: Path
    resume: Resume = resume_jobs
    tree: Path = ROOT
    python: Path = PYTHON

    @property
    def release(self) -> str:
        return self.stored.parent.name

    def resume_in_both(self, names: Collection[str], compared: Collection[str]) -> Outcome:
        """Resume jobs in this tree. The ranks of the `compared` ones must match the release's numeric probes."""
        released = self._resume_in_release(compared)
        machines = {job: columns for each in released.values() for job, columns in each["machines"].items()}
        jobs = self._serve(self.tree, "current", {*names, *compared}, machines)
        return Outcome(self.release, jobs, released, self.folder / "current")

    def _resume_in_release(self, names: Collection[str]) -> dict[str, Json]:
        release = self.release
        summaries = {name: find_recorded(release, f"{self.stored.name}/{name}") for name in names}
        if missing := [name for name, summary in summaries.items() if summary is None]:
            for name, job in self._serve(extract_release(release, self.folder), "released", missing, {}).items():
                summaries[name] = summarize(job)
                record(release, f"{self.stored.name}/{name}", summaries[name])
        return summaries

    def _serve(self, tree: Path, home: str, names: Collection[str], machines: Machines) -> dict[str, Json]:
        bring(self.stored, self.folder / home)
        adapt_jobs(self.folder / home, machines)
        is_isolated = self.stored.name == "isolated"
        options = ("--local", str(self.folder)) if is_isolated else ()  # the teams' folders outlive the service
        devices = emulate_npu(self.folder / f"{home}-node") if NPU_JOB in names else nullcontext()
        with devices, run_service(tree, self.folder / home, CPUS, *options, python=self.python) as muster:
            return self.resume(muster, names)


class LaunchHome(StoredInstallation):
    """The home directory of a stopped `muster launch`, in which the same command runs again."""

    def _serve(self, tree: Path, home: str, names: Collection[str], machines: Machines) -> dict[str, Json]:
        place = self.folder / home
        bring_launch_home(self.stored, place)
        adapt_jobs(place / SAVED_DATABASES, machines)
        with start_launch(self.python, tree, place) as process:
            try:
                assert process.wait(900) == 0
            finally:
                process.terminate()
        with serving_saved_state(place) as (url, token, _), Client(url, token) as client:
            saved = Muster(place / SAVED_DATABASES, client)
            return {job["name"]: wait_for_job(saved, job["id"]) for job in client.jobs()}


def list_selected(request: pytest.FixtureRequest, fixture: str, release: str, parameter: str) -> set[str]:
    """Return the job names in one parameter of the session's tests that use a fixture for a release."""
    items = (item for item in request.session.items if item.path == request.path and fixture in item.fixturenames)
    cases = (item.callspec.params for item in items if item.callspec.params["release"] == release)
    return {name for case in cases for name in case.get(parameter, ())}


@pytest.fixture(scope="module")
def paused(request, tmp_path_factory) -> Callable[[str], Outcome]:
    """A function that returns the outcome of a release's paused jobs. Only those of the selected tests are resumed."""

    @cache
    def resume(release: str) -> Outcome:
        names, compared = (list_selected(request, "paused", release, each) for each in ("resumed", "compared"))
        installation = StoredInstallation(KEPT / release / "paused", tmp_path_factory.mktemp("paused"))
        return installation.resume_in_both(names, compared)

    return resume


def resume_team_jobs(muster: Muster, names: Collection[str]) -> dict[str, Json]:
    """Resume the jobs of the isolated installation, and check that they have their team's sandbox and files."""
    jobs = resume_jobs(muster, names)
    check_succeeded(jobs["script"])
    assert [box.team for box in list_sandboxes(load_settings(muster.home).node_isolation)] == [TEAM]
    assert export_files(muster, jobs["script"]["id"])["starts.txt"] == 2 * b"started\n"
    return jobs


@pytest.fixture(scope="module")
def isolated(request) -> Callable[[str], Outcome]:
    """A function that returns the outcome of a release's isolated installation."""

    @cache
    def resume(release: str) -> Outcome:
        with pytest.MonkeyPatch.context() as patch, public_folder() as folder:
            patch.delenv(CONFORMANCE_VARIABLE)
            python, tree = create_environment(folder)
            installation = StoredInstallation(KEPT / release / "isolated", folder, resume_team_jobs, tree, python)
            return installation.resume_in_both(TEAM_JOBS, list_selected(request, "isolated", release, "compared"))

    return resume


def check_succeeded(job: Json) -> None:
    assert job["phase"] == "SUCCEEDED", f"{job['name']}: {job['reason']}"


def check_resumed(job: Json) -> None:
    check_succeeded(job)
    paused, resumed, *_ = job["generations"]
    assert 0 < paused["ended_step"] == resumed["from_step"] < job["step"]
    assert job["steps_total"] == (0 if job["name"] == "loop" else job["step"])  # a custom loop reports no length
    assert not {"RERUN", "DIVERGENCE"} & set(job["kinds"])


def check_same_end(outcome: Outcome, name: str) -> None:
    check_resumed(outcome.jobs[name])
    current = summarize(outcome.jobs[name])
    assert current.get("rewards") == outcome.released[name].get("rewards")
    assert current["result"] == outcome.released[name]["result"]
    assert current["losses"] == outcome.released[name]["losses"]
    upgrades = outcome.jobs[name]["upgrades"]
    assert upgrades.count("release_changed") == (0 if outcome.release in UNREPORTED else 1)
    assert any(code != "release_changed" for code in upgrades) == ((outcome.release, name) in UPGRADED)


def list_cases(release: str, names: Collection[str], *marks) -> list:
    """Return a case for each job of a release."""
    return [pytest.param(release, [name], id=f"{release}-{name}", marks=marks) for name in names]


def list_installations(names: Collection[str]) -> list:
    """Return a case with all named jobs for each release that has them. CI resumes one such set of the latest."""
    marks = {LATEST: pytest.mark.sample(1, group="stored installations")} | dict.fromkeys(OLDER, OWN_SERVICE)
    return [pytest.param(release, names, id=release, marks=mark) for release, mark in marks.items()]


def list_recent_cases(name: str) -> list:
    return [case for release in (LATEST, *OLDER) for case in list_cases(release, [name], OWN_SERVICE)]


@pytest.mark.parametrize(
    ("release", "compared"),
    [
        *list_cases(LATEST, ["zero3", "pretrain", *SCRIPTS, *FINETUNES]),
        *list_cases(LATEST, [*USUAL, "lora", "kernels-lora", "branch", "rollback", "audit"], pytest.mark.sample(1)),
        *list_cases(RELEASE_0_5, [*USUAL, *SINCE_0_4, "grpo", "deepseek", NPU_JOB], OWN_SERVICE),
        *list_cases(RELEASE_0_4, [*USUAL, *SINCE_0_4], OWN_SERVICE),
        *list_cases(RELEASE_0_3, [*USUAL, "lora", "rollback", "audit"], OWN_SERVICE),
        *list_cases(RELEASE_0_2, [*USUAL, "lora"], OWN_SERVICE),
    ],
)
def test_paused_job_ends_as_in_the_release(release, compared, paused):
    check_same_end(paused(release), *compared)


@pytest.mark.parametrize(("release", "resumed"), list_cases(LATEST, ["elastic"]))
def test_callbacks_continue_with_their_state_and_files(release, resumed, paused):
    """Each step and epoch is counted once, and each epoch's file has its own weights."""
    job = paused(release).jobs["elastic"]
    files = job["files"]
    assert 12 < job["generations"][0]["ended_step"] < 30
    assert [int(line.split()[0]) for line in files["train.log"].splitlines()] == list(range(1, 37))
    summary = json.loads(files["summary.json"])
    assert (summary["steps"], summary["epochs"]) == (36, [1, 2, 3, 4, 5, 6])
    assert len({files[f"epoch-{epoch}.ckpt"] for epoch in summary["epochs"]}) == 6


@pytest.mark.parametrize(("release", "resumed"), list_cases(LATEST, ["loop"]))
def test_a_custom_loop_continues_at_its_step(release, resumed, paused):
    job = paused(release).jobs["loop"]
    assert job["files"]["starts.txt"].decode().split() == ["0", str(job["generations"][0]["ended_step"])]


@pytest.mark.parametrize(("release", "resumed"), list_cases(LATEST, ["kernels"]))
def test_the_paused_finetune_runs_on_the_kernels(release, resumed, paused):
    [(_, numeric_class, _)] = paused(release).jobs["kernels"]["machines"].values()
    assert CPU_KERNELS in json.loads(numeric_class)


@pytest.mark.sample(1, group="stored installations")
@pytest.mark.parametrize("release", [LATEST])
def test_a_stopped_launch_ends_as_in_the_release(release, tmp_path):
    """test_launch_home.py migrates its databases in every run."""
    home = LaunchHome(KEPT / release / "launch", tmp_path)
    check_same_end(home.resume_in_both([], ["program"]), "program")


def allocate_trained(checkpoint: Checkpoint) -> dict[str, np.ndarray]:
    specs = read_specs(checkpoint)
    return {
        name: np.empty(spec.shape, spec.dtype) for name, spec in specs.items() if f"optimizer/exp_avg.{name}" in specs
    }


def load_trained_weights(home: Path, job: str) -> dict[str, np.ndarray]:
    storage = FolderStorage(home / "storage")
    return load_newest(storage, job, below=read_lineage(storage, job)[-1].number + 1, select=allocate_trained).tensors


@pytest.mark.parametrize(("release", "resumed"), [pytest.param(LATEST, FINETUNES, id=LATEST)])
def test_finetunes_change_their_weights_after_the_pause(release, resumed, paused, tmp_path):
    """Otherwise equal hashes would show nothing about this tree's computation."""
    outcome = paused(release)
    extract_storage(KEPT / release / "paused", tmp_path)
    for name in resumed:
        before, after = (load_trained_weights(home, outcome.jobs[name]["id"]) for home in (tmp_path, outcome.home))
        unchanged = [key for key in before if np.array_equal(before[key], after[key])]
        assert len(unchanged) < len(before) / 10, name  # an expert may receive no token


@pytest.mark.parametrize(("release", "resumed"), list_cases(LATEST, ["grpo"]))
def test_grpo_has_advantages_after_the_pause(release, resumed, paused):
    """Momentum and the KL term would change the weights even without them."""
    job = paused(release).jobs["grpo"]
    paused_step = job["generations"][0]["ended_step"]
    later = {name: [value for step, value in points if step > paused_step] for name, points in job["rewards"].items()}
    assert max(later["frac_reward_zero_std"]) < 1
    assert 0 < max(later["rewards/exact"]) < 1
    assert max(later["rewards/vowels"]) > 0


@pytest.mark.parametrize(("release", "compared"), list_recent_cases("new-script"))
def test_new_job_ends_as_in_the_release(release, compared, paused):
    """Scripts need a service, so test_pinned_results.py cannot train them."""
    outcome = paused(release)
    assert summarize(outcome.jobs["new-script"])["result"] == outcome.released["new-script"]["result"]


@pytest.mark.parametrize(("release", "resumed"), list_installations(["rollback", "audit", SWEEP]))
def test_a_rollback_an_audit_and_a_sweep_resume(release, resumed, paused):
    jobs = paused(release).jobs
    check_rollback(jobs["rollback"])
    check_audit(jobs["audit"])
    check_resumed(jobs[SWEEP])
    assert [trial["state"] for trial in jobs[SWEEP]["trials"]] == ["finished", "stopped", "stopped"]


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


@pytest.mark.parametrize(("release", "compared"), list_recent_cases(SWEEP))
def test_paused_sweep_ranks_its_trials_as_in_the_release(release, compared, paused):
    outcome = paused(release)
    check_same_end(outcome, SWEEP)
    released = outcome.released[SWEEP]["trials"]
    assert [{name: trial[name] for name in released[0]} for trial in outcome.jobs[SWEEP]["trials"]] == released


@needs_root
@pytest.mark.parametrize(("release", "resumed"), list_installations(TEAM_JOBS))
def test_isolated_installation_stays_isolated(release, resumed, isolated):
    """The program was paused before its conformance verdict, so the stored evidence is checked now."""
    jobs = isolated(release).jobs
    for name in resumed:
        check_resumed(jobs[name])
    assert [verdict["outcome"] for verdict in jobs["program"]["result"]["conformance"]] == ["passed"]


@needs_root
@OWN_SERVICE
@pytest.mark.parametrize(
    ("release", "compared"), [pytest.param(release, TEAM_JOBS, id=release) for release in (LATEST, *OLDER)]
)
def test_isolated_jobs_end_as_in_the_release(release, compared, isolated):
    for name in compared:
        check_same_end(isolated(release), name)
