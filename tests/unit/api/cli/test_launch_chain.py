"""Chains of allocations of `muster launch`, and commands between them. The real controller runs on a fake cluster."""

import json
import re
import subprocess
from contextlib import nullcontext
from dataclasses import replace
from itertools import count
from random import Random
from unittest.mock import Mock, patch

import pytest
from typer.testing import CliRunner

from api.cli.__main__ import app
from api.cli.full import launch_head
from api.cli.full.launch_node import Node, StopRequest
from service import presence
from service.clock import utc_now
from service.control.state.continuation import Continuation, Source
from service.control.state.job import Phase
from service.errors import StorageMismatch
from service.install import launch_home
from service.install.allocation import Allocation
from service.install.launch_progress import LaunchProgress, explain_futility, load_progress, update_progress
from service.install.local_folder import creating_local_folder
from service.settings import Settings
from service.store import tables
from service.store.engine import disposing, open_engine, writing
from service.store.job_state.queries import Queries
from service.store.job_state.requests import RequestStore
from service.store.telemetry.logs import put_lines
from tests.control_plane.run import Run
from tests.control_plane.test_restored_jobs import advance_until, stop
from tests.support.builders import spec
from tests.support.messages import has_code
from tests.support.service_fixture import TINY
from workers.common.jobfolder import bundle
from workers.common.jobfolder.packing import pack
from workers.common.messages.reason import NOTHING, Reason, kind_of
from workers.common.storage.checkpoints.lineage import Checkpoint, key, read_lineage, select_valid_checkpoints
from workers.common.storage.folder import FolderStorage
from workers.common.wire.reports import Record

SIGNAL = False
LIMIT = True


def saved(step):
    return Continuation(Source.CHECKPOINT if step else Source.BEGINNING, step, step + 3, keeps_progress=step > 0)


def rerun(reached, keeps_progress, why=NOTHING):
    return Continuation(Source.BEGINNING, 0, reached, keeps_progress, is_script=True, is_rerun=True, why=why)


def resumed(reached, *, has_saved=True):
    return Continuation(Source.SCRIPT, None, reached, has_saved, is_script=True, is_rerun=True)


def judge(allocations, *, is_opaque=False, last_runs=None):
    """Return each allocation's verdict. By default, the job runs in all of them."""
    progress = LaunchProgress("job")
    verdicts = []
    for last_run, (is_time_limit, continuation) in zip(last_runs or count(1), allocations, strict=False):
        progress = replace(progress, idle_allocations=progress.idle_allocations + 1)
        progress = update_progress(progress, "job", continuation, last_run, is_opaque=is_opaque)
        why = explain_futility(progress.idle_allocations, continuation, is_time_limit=is_time_limit)
        verdicts.append(kind_of(why) or "")
    return verdicts


CHAINS = {
    "one early preemption": ([(SIGNAL, saved(0)), (LIMIT, saved(9)), (SIGNAL, saved(9)), (LIMIT, saved(20))], ""),
    "one lost allocation": ([(LIMIT, saved(9)), (LIMIT, saved(9)), (LIMIT, saved(20))], ""),
    "a long startup": ([(LIMIT, saved(0))], "launch_futile_idle"),
    "a long startup without a known limit": ([(SIGNAL, saved(0))] * 3, "launch_futile_idle"),
    "a later crash loop": ([(LIMIT, saved(9))] * 3, "launch_futile_idle"),
    "a rerun": ([(LIMIT, rerun(251, None)), (SIGNAL, rerun(298, False))], "launch_futile_rerun"),
    "a script that resumes itself": ([(LIMIT, rerun(300, None)), (LIMIT, resumed(500)), (LIMIT, resumed(510))], ""),
    "one that counts from 0 in every run": ([(LIMIT, rerun(300, None)), *[(LIMIT, resumed(300))] * 4], ""),
    "one without steps that resumes itself": ([(LIMIT, rerun(0, None)), *[(LIMIT, resumed(0))] * 4], ""),
    "its preemption soon after loading": (
        [(LIMIT, resumed(300)), (SIGNAL, resumed(300, has_saved=False)), (LIMIT, resumed(600))],
        "",
    ),
    "a rerun that a whole allocation does not finish": ([(LIMIT, rerun(251, False))], "launch_futile_rerun"),
    "a custom loop with files of its own format": (
        [(LIMIT, rerun(251, False, Reason.of("heard_resume_own_loop"))), (LIMIT, resumed(500))],
        "",
    ),
    "its preemption before it saves": (
        [(SIGNAL, rerun(20, False)), (LIMIT, rerun(300, None)), (LIMIT, resumed(500))],
        "",
    ),
    "a script that saves too rarely": (
        [(LIMIT, resumed(300)), (LIMIT, resumed(301, has_saved=False))],
        "launch_futile_idle",
    ),
    "a script without hooks or steps": ([(LIMIT, replace(rerun(0, False), is_rerun=False))], "launch_futile_no_steps"),
    "a script without steps": ([(LIMIT, rerun(0, None))] * 2, "launch_futile_no_steps"),
}


@pytest.mark.parametrize("name", CHAINS)
def test_only_allocations_without_progress_end_a_chain(name):
    allocations, last = CHAINS[name]
    assert judge(allocations) == [""] * (len(allocations) - 1) + [last]


def test_a_script_that_resumes_itself_needs_a_run_in_the_allocation():
    assert judge([(LIMIT, resumed(300))] * 3, last_runs=[1, 1, 1]) == ["", "", "launch_futile_idle"]


def test_resume_script_is_trusted_only_without_evidence_against_it():
    unseen = [(LIMIT, rerun(0, False))] * 4
    assert not any(judge(unseen, is_opaque=True))
    assert judge(unseen[:1], is_opaque=True, last_runs=[0]) == ["launch_futile_no_steps"]
    assert judge([(LIMIT, resumed(0, has_saved=False))], is_opaque=True) == ["launch_futile_idle"]


@pytest.fixture
def home(tmp_path, monkeypatch):
    """The home directory of the job `mine`, which has not started."""
    home = tmp_path / "run"
    monkeypatch.setenv("MUSTER_HOME", str(home))
    monkeypatch.setattr(presence, "RENEWAL_SECONDS", 0.01)
    monkeypatch.setattr(Node, "supervising", lambda *_: nullcontext())
    with creating_local_folder() as local:
        settings, _ = launch_home.open_home(Settings(home=home, local=local, is_launched=True), Allocation())
        digest, data = pack(TINY)
        FolderStorage(settings.storage).put(bundle.key(digest), data)
        with disposing(open_engine(settings.database_url)) as engine:
            requests = RequestStore(engine)
            requests.submit("mine", spec(ranks={"initial": 1, "max": 1}, steps=1_000_000, bundle=digest), utc_now())
            requests.add_bundle(digest, len(data), utc_now())
        launch_home.save_home(settings)
    (home / "rendezvous").mkdir()
    return home


def muster(*words):
    done = CliRunner().invoke(app, list(words))
    return done.exit_code, done.output


def allocate(home, act):
    """Run an allocation in which `act` drives the controller, until a signal. Return the exit code and the output."""

    def run_service(head, _):
        local = head.settings.local
        (local / "storage").symlink_to(home / "storage")
        run = Run(local, Random(1), now=utc_now(), jobs=[head.job])
        run.check = lambda: run.phases.update(mine=Queries(run.engine, run.engine).load(head.job).phase)
        run.advance()
        launch_head._release_jobs(head)
        try:
            act(run, head)
            run.controller.reconciler.drain_all_nodes()
            advance_until(run, "WAITING")
        finally:
            stop(run)
        head.node.stop.is_signalled = True
        return False

    with patch.object(launch_head, "_wait_for_nodes", run_service):
        return muster("launch", "--home", str(home))


def train(run, _):
    advance_until(run, "RUNNING")
    run.advance(3)


def idle(*_):
    pass


def follow_until_it_gives_up(run, head):
    run.advance(3)
    client = Mock(job=lambda job: Queries(run.engine, run.engine).job(job), rows=lambda *_: [], nodes=list)
    with patch.multiple(launch_head, USER_SECONDS=0, POLL_SECONDS=0.01):
        launch_head._follow_job(head, client, head.job, Mock(news=lambda _: ()))


def list_checkpoints(home, job="mine"):
    entries = select_valid_checkpoints(read_lineage(FolderStorage(home / "storage"), job))
    return [entry for entry in entries if isinstance(entry, Checkpoint)]


def run_named_command(text, name):
    [command] = re.findall(rf"`muster ({name}[^`]*)`", text)[-1:]
    code, output = muster(*command.split())
    assert code == 0, output
    return output


@pytest.mark.slow
def test_a_chain_names_its_step_and_ends_after_three_idle_allocations(home):
    code, text = allocate(home, train)
    step = str(list_checkpoints(home)[-1].step)
    assert (code, has_code(text, "continues_from_checkpoint", step=step)) == (75, True), text
    assert json.loads(CliRunner().invoke(app, ["jobs", "--json"]).stdout)[0]["reason_parts"]["kind"] == "launch_queued"
    assert [allocate(home, idle)[0] for _ in range(3)] == [75, 75, 3]
    assert read_jobs()["mine"]["reason_parts"]["kind"] == "launch_no_progress"
    assert [allocate(home, act)[0] for act in (idle, train)] == [75, 75]
    assert "requested" not in muster("events", "mine")[1]
    generations = [entry.generation for entry in list_checkpoints(home)]
    assert generations[-1] - generations[0] < launch_home.FENCED_GENERATIONS, "an orderly end needs no fence"


@pytest.mark.slow
def test_a_wait_for_capacity_ends_the_chain_only_if_the_job_has_not_trained(home):
    def wait_for_capacity(run, head):
        status = {"id": "mine", "phase": "WAITING", "desired_paused": False, "reason": "needs 2 nodes"}
        launch_head._note_obstacle(head, status | {"reason_parts": {"kind": "needs"}}, waited=301)

    assert allocate(home, lambda *both: [train(*both), wait_for_capacity(*both)])[0] == 75
    last_run = load_progress(home).last_run
    code, text = allocate(home, wait_for_capacity)
    assert (code, has_code(text, "launch_no_capacity")) == (3, True), text
    assert load_progress(home).last_run == last_run > 0


@pytest.mark.slow
def test_the_lines_that_a_script_writes_while_it_stops_reach_the_output(home):
    def write_lines(run, head):
        train(run, head)
        generation = Queries(run.engine, run.engine).load("mine").generation
        lines = [Record("line", generation, 0, text, 0.0) for text in ("shown before", "written at the end")]
        with writing(run.controller.bulk) as connection:
            put_lines(connection, "mine", 1, 10_000, lines)
        head.feed = Mock(last_line=launch_home.load_lines(head.settings, "mine", 0)[0]["id"])

    text = allocate(home, write_lines)[1]
    assert ("shown before" in text, "written at the end" in text) == (False, True)


@pytest.mark.slow
def test_a_lost_checkpoint_ends_the_chain_and_its_remedy_works_on_a_login_node(home):
    assert [allocate(home, train)[0] for _ in range(2)] == [75, 75]
    *_, earlier, newest = list_checkpoints(home)
    (home / "storage" / key("mine", newest.number)).unlink()
    code, text = allocate(home, follow_until_it_gives_up)
    assert (code, has_code(text, "launch_files_missing")) == (3, True), text
    run_named_command(text, "storage reconcile")
    assert has_code(allocate(home, idle)[1], "continues_from_checkpoint", step=str(earlier.step))
    assert allocate(home, train)[0] == 75


@pytest.mark.slow
def test_a_paused_job_gets_no_allocation_until_a_login_node_resumes_it(home):
    def pause(run, head):
        train(run, head)
        RequestStore(run.engine).pause("mine", True, run.now)
        follow_until_it_gives_up(run, head)

    assert allocate(home, pause)[0] == 3
    code, text = allocate(home, Mock(side_effect=AssertionError))
    assert (code, has_code(text, "launch_job_paused")) == (3, True), text
    run_named_command(text, "resume")
    assert allocate(home, train)[0] == 75


@pytest.mark.slow
def test_a_login_node_cancels_clones_and_deletes_a_job_after_its_allocation_was_killed(home):
    def train_until_killed(run, head):
        train(run, head)
        launch_home.save_home(head.settings)
        raise ValueError("killed")

    allocate(home, train)
    assert "killed" in allocate(home, train_until_killed)[1]
    assert muster("cancel", "mine")[0] == 0
    [job] = json.loads(CliRunner().invoke(app, ["jobs", "--json"]).stdout)
    assert job["phase"] == "CANCELLED"
    assert "`muster clone mine --resume`" in allocate(home, idle)[1]
    assert muster("clone", "mine")[0] == 0  # the fake cluster's checkpoints have no state to resume from
    assert muster("delete", "mine", "--yes")[0] == 0
    assert not (home / "storage/jobs/mine").exists()
    code, text = allocate(home, train)
    clone = re.search(r"job (\w+) .* needs another allocation", text)[1]
    assert (code, clone != "mine", bool(list_checkpoints(home, clone))) == (75, True, True)
    assert "muster up" not in muster("status", clone)[1]


@pytest.mark.slow
def test_a_login_node_changes_nothing_during_an_allocation(home):
    fields = {"host": "first", "pid_namespace": "other", "command": presence.LAUNCH}
    (home / presence.FILE).write_text(json.dumps(fields))
    version = launch_home.read_version(home)
    with patch.object(presence, "find_live_host", presence.read_other_host):
        for command in ("cancel mine", "storage reconcile --forget-missing"):
            assert has_code(muster(*command.split())[1], "launch_read_only", name="first"), command
    assert launch_home.read_version(home) == version


@pytest.mark.slow
def test_a_suspended_allocation_neither_rewinds_nor_fences_its_successor(home):
    def train_and_wake_late(run, head):
        train(run, head)
        launch_home.save_home(head.settings)
        assert allocate(home, lambda later, _: [train(later, _) for _ in range(4)])[0] == 75
        kept = list_checkpoints(home)
        for is_paused in (True, False) * 2:  # it saves, and starts further generations
            RequestStore(run.engine).pause("mine", is_paused, run.now)
            run.advance(10)
        results.extend([kept, list_checkpoints(home)])
        launch_head._require_own_home(head)

    results = []
    allocate(home, idle)
    code, text = allocate(home, train_and_wake_late)
    assert (code, has_code(text, "launch_home_lost")) == (3, True), text
    assert results[0][-1] == results[1][-1]
    with launch_home.loading_home(home) as settings, disposing(open_engine(settings.database_url)) as engine:
        assert any(has_code(row["why"], "launch_fenced") for row in Queries(engine, engine).generations("mine"))


@pytest.mark.slow
def test_a_head_that_has_lost_its_home_kills_its_service(home):
    with launch_home.loading_home(home) as settings, subprocess.Popen(["cat"], stdin=subprocess.PIPE) as supervisor:
        node = Node(settings, Allocation(), home, StopRequest(None), supervisor)
        assert muster("edit", "mine", "--note", "x")[0] == 0
        with pytest.raises(StorageMismatch):
            launch_head._require_own_home(launch_head.Head(node, settings, "mine", LaunchProgress()))
        assert supervisor.poll() == -9


def read_jobs():
    return {job["id"]: job for job in json.loads(CliRunner().invoke(app, ["jobs", "--json"]).stdout)}


def clone_job():
    assert muster("clone", "mine")[0] == 0
    [clone] = read_jobs().keys() - {"mine"}
    return clone


@pytest.mark.slow
def test_a_paused_job_does_not_keep_a_later_one_from_its_allocation(home):
    assert muster("pause", "mine")[0] == 0
    clone = clone_job()
    code, text = allocate(home, train)
    assert (code, f"job {clone} " in text, bool(list_checkpoints(home, clone))) == (75, True, True), text


@pytest.mark.slow
@pytest.mark.parametrize("request_name", ["cancel", "pause"])
def test_a_job_that_ends_or_pauses_with_the_allocation_leaves_the_next_one_to_another(home, request_name):
    def end_first_job(run, head):
        train(run, head)
        requests = RequestStore(run.engine)
        requests.cancel("mine", run.now) if request_name == "cancel" else requests.pause("mine", True, run.now)
        run.advance(10)
        run.check = lambda: run.phases.update(mine=Queries(run.engine, run.engine).load(clone).phase)

    clone = clone_job()
    code, text = allocate(home, end_first_job)
    assert (code, f"job {clone} " in text) == (75, True), text


@pytest.mark.slow
def test_a_job_that_waits_for_another_one_does_not_end_the_allocation(home):
    def follow_each(run, head):
        train(run, head)
        head.job = clone
        client = Mock(job=lambda _: {"spec": {"ranks": {"initial": 1}}})
        with patch.multiple(launch_head, _follow_job=give_up, JobFeed=Mock()):
            launch_head._start_jobs(head, client, None)

    def give_up(head, _, job, __):
        followed.append(job)
        head.node.stop.is_signalled = job == "mine"

    followed = []
    clone = clone_job()
    assert (allocate(home, follow_each)[0], followed) == (75, [clone, "mine"])


@pytest.mark.slow
@pytest.mark.parametrize(("is_alive", "codes"), [(False, [75, 75, 3]), (True, [3])])
def test_a_missing_node_does_not_end_the_chain_at_once(home, is_alive, codes):
    def wait_for_capacity(_, head):
        status = {"id": "mine", "phase": "WAITING", "desired_paused": False, "reason": "needs 2 nodes", "generation": 0}
        status["reason_parts"] = {"kind": "needs"}
        nodes = [{"is_alive": True}, {"is_alive": is_alive}]
        client = Mock(job=lambda _: status, rows=lambda *_: [], nodes=lambda: nodes)
        with (
            patch.object(head.node, "allocation", Allocation(nodes=2)),
            patch.object(launch_head, "CAPACITY_SECONDS", 0),
        ):
            launch_head._follow_job(head, client, "mine", Mock(news=lambda _: ()))

    assert [allocate(home, wait_for_capacity)[0] for _ in codes] == codes


@pytest.mark.slow
@pytest.mark.parametrize(("requests", "code"), [([True, True], 3), ([True, False], 75)])
def test_a_pause_while_the_head_waits_for_nodes_is_kept(home, requests, code):
    def request_and_stop(head, _):
        with disposing(open_engine(head.settings.database_url)) as engine:
            for is_paused in requests:
                RequestStore(engine).pause("mine", is_paused, utc_now())
        head.node.stop.is_signalled = True

    with patch.object(launch_head, "_wait_for_nodes", request_and_stop):
        found, text = muster("launch", "--home", str(home))
    assert (found, read_jobs()["mine"]["desired_paused"]) == (code, requests[-1]), text
    assert muster("events", "mine")[1].count("pause requested") == 1


@pytest.mark.slow
def test_a_job_that_is_cancelled_while_the_service_stops_asks_for_no_allocation(home):
    def cancel(head):
        with disposing(open_engine(head.settings.database_url)) as engine:
            RequestStore(engine).cancel("mine", utc_now())

    with patch.object(launch_head, "_print_last_lines", cancel):
        code, text = allocate(home, train)
    assert (code, "`muster clone mine --resume`" in text) == (1, True), text


@pytest.mark.slow
def test_the_next_command_reports_the_job_that_the_allocation_followed_last(home):
    def end_both_jobs(run, head):
        train(run, head)
        for job in ("mine", clone):
            assert head.job == job
            RequestStore(run.engine).cancel(job, run.now)
            run.advance(10)
            launch_head._switch_job(head, follows_training=True)
        run.check = lambda: run.phases.update(mine=Phase.WAITING)

    clone = clone_job()
    for code, text in (allocate(home, end_both_jobs), allocate(home, idle)):
        assert (code, f"job {clone} " in text) == (1, True), text


@pytest.mark.slow
@pytest.mark.parametrize(("is_first_job", "code"), [(True, 3), (False, 75)])
def test_a_rerun_is_given_up_only_after_a_whole_allocation(home, is_first_job, code):
    continuation = replace(rerun(251, False), remedy=Reason.of("remedy_force_resume"))
    with launch_home.loading_home(home) as settings:
        node = Node(settings, Allocation(), home, StopRequest(0))
        head = launch_head.Head(node, settings, "mine", LaunchProgress(), is_first_job=is_first_job)
        found, text = launch_head._choose_outcome(head, continuation)
    assert (found, has_code(text, "launch_needs_new_home")) == (code, True), text


@pytest.mark.slow
def test_the_last_message_counts_a_checkpoint_that_the_controller_has_not_recorded(home):
    def forget_checkpoints(head):
        with disposing(open_engine(head.settings.database_url)) as engine, writing(engine) as connection:
            connection.execute(tables.checkpoints.delete())

    with patch.object(launch_head, "_print_last_lines", forget_checkpoints):
        text = allocate(home, train)[1]
    assert has_code(text, "continues_from_checkpoint", step=str(list_checkpoints(home)[-1].step)), text
