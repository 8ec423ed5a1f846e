"""`muster launch` without Ray: platforms, the rendezvous, changed commands, ended jobs and takeovers."""

import json
import os
import signal
import socket
import sqlite3
import subprocess
import time
from contextlib import closing
from functools import partial
from pathlib import Path
from threading import Timer
from unittest.mock import Mock, patch

import pytest
from typer.testing import CliRunner

from api.cli.__main__ import app
from api.cli.full import launch, launch_head, launch_record
from api.cli.full.launch_node import Node, StopRequest
from api.cli.full.launch_record import Record
from service import presence
from service.clock import utc_now
from service.control.state.job import Phase
from service.errors import StorageMismatch, Unsupported
from service.install import allocation, launch_home, lifetime, rendezvous
from service.install.allocation import Allocation, choose_stop_time, count_allocated_cpus, detect_allocation
from service.install.local_folder import creating_local_folder
from service.settings import MAX_RAY_PATH_BYTES, Settings
from service.store import mounts
from service.store.engine import disposing, open_engine
from service.store.job_state.requests import RequestStore
from service.store.recovery.references import JobFiles
from tests.support.builders import spec
from tests.support.eventually import eventually
from tests.support.messages import has_code, pattern
from workers.common.jobfolder.packing import walk_folder
from workers.text.sandbox import TemplateSandbox

SLURM = "SLURM_STEP_NUM_NODES=3 SLURM_STEP_NUM_TASKS=3 SLURM_JOB_NUM_NODES=4 SLURM_NODEID=2"
SLURM += " SLURM_JOB_ID=7 SLURM_STEP_ID=1"
COMMAND = ["submit", "job", "--set", "steps=5"]


def detect(text):
    values = dict(word.split("=") for word in text.split())
    return detect_allocation(values, {name: values.pop(name) for name in list(values) if name.startswith("--")})


@pytest.mark.parametrize(
    ("text", "wanted"),
    [
        ("", Allocation()),
        (f"{SLURM} WORLD_SIZE=24 RANK=16", Allocation(3, 2, "own", ("7", "1"))),
        (f"{SLURM} --master-addr=ib0", Allocation(3, 2, "ib0", ("7", "1"))),
        ("SLURM_JOB_NUM_NODES=4 --nnodes=1", Allocation()),
        (
            "MA_NUM_HOSTS=2 VC_TASK_INDEX=0 VC_WORKER_HOSTS=w0.job,w1.job",
            Allocation(2, 0, "w0.job", ("w0.job,w1.job",)),
        ),
        ("MA_NUM_HOSTS=1 VC_TASK_INDEX=5", Allocation()),
        ("PET_NNODES=2 PET_NODE_RANK=1 PET_MASTER_ADDR=m WORLD_SIZE=16 RANK=1", Allocation(2, 1, "m", ("m", ""))),
        ("WORLD_SIZE=5 RANK=4 LOCAL_WORLD_SIZE=1 MASTER_ADDR=m MASTER_PORT=9", Allocation(5, 4, "m", ("m", "9"))),
        ("--nnodes=2 --node-rank=1", Allocation(2, 1, "own")),
    ],
)
def test_a_node_finds_its_place(text, wanted, monkeypatch):
    monkeypatch.setattr("socket.gethostname", lambda: "own")
    assert detect(text) == wanted


@pytest.mark.parametrize(
    ("text", "code", "name"),
    [
        (f"{SLURM} SLURM_STEP_NUM_TASKS=24", "launch_once_per_node", "SLURM_STEP_NUM_TASKS"),
        ("SLURM_JOB_NUM_NODES=2 SLURM_NODEID=0", "launch_once_per_node", "SLURM_JOB_NUM_NODES"),
        ("WORLD_SIZE=16 RANK=3 LOCAL_WORLD_SIZE=8", "launch_once_per_node", "LOCAL_WORLD_SIZE"),
        ("PET_NNODES=1:4 PET_NODE_RANK=0", "launch_number_invalid", "PET_NNODES"),
        ("--nnodes=2", "launch_rank_invalid", "--node-rank"),
        ("--node-rank=1", "launch_rank_invalid", "--node-rank"),
    ],
)
def test_an_unusable_allocation_is_refused_by_name(text, code, name):
    with pytest.raises(Unsupported, match=pattern(code, name=name)):
        detect(text)


def test_only_the_process_of_the_first_npu_runs_a_modelarts_node(tmp_path):
    per_device = {"MA_NUM_HOSTS": "1", "RANK_SIZE": "8", "RANK_ID": "3", "ASCEND_DEVICE_ID": "3"}
    command = ["launch", "--home", str(tmp_path / "run"), "--", *COMMAND]
    assert CliRunner().invoke(app, command, env=per_device).exit_code == 0
    assert not (tmp_path / "run").exists()
    for change in ({"ASCEND_DEVICE_ID": "0", "RANK_ID": "8"}, {"MA_NUM_HOSTS": ""}, {"RANK_ID": ""}):
        assert not allocation.is_surplus_process(per_device | change), change


@pytest.fixture
def network(tmp_path, monkeypatch):
    """Return a function that sets this host's addresses by interface. Its name, `own`, resolves to loopback."""

    def configure(default="", **addresses):
        entries = {name: [Mock(family=socket.AF_INET, address=address)] for name, address in addresses.items()}
        monkeypatch.setattr("psutil.net_if_addrs", lambda: entries)
        monkeypatch.setattr("psutil.net_if_stats", lambda: {name: Mock(isup=name != "down") for name in addresses})
        routes = [f"{name} 0000090A 0 1 0 0 0 00FFFFFF" for name in addresses]
        routes += [f"{default} 00000000 0100090A 3 0 0 0 00000000"] * bool(default)
        (tmp_path / "route").write_text("\n".join(["Iface Destination", *routes]))

    resolve = socket.getaddrinfo
    names = {"own": "127.0.1.1", "localhost": "127.0.0.1"}
    monkeypatch.setattr(
        socket, "getaddrinfo", lambda name, *rest, **more: resolve(names.get(name, name), *rest, **more)
    )
    monkeypatch.setattr(allocation, "ROUTES", tmp_path / "route")
    return configure


def test_a_head_whose_name_resolves_to_loopback_announces_a_real_address(network):
    network(lo="127.0.0.1", eth0="10.9.0.1", down="10.8.0.1")
    names = "own", "localhost", "127.0.0.1"
    assert [*map(allocation.find_head_address, names)] == ["10.9.0.1", "localhost", "127.0.0.1"]
    network(docker0="172.17.0.1", eth0="10.9.0.1", default="eth0")
    assert allocation.find_head_address("own") == "10.9.0.1"
    network(docker0="172.17.0.1", eth0="10.9.0.1")
    with pytest.raises(Unsupported, match=pattern("launch_loopback_name", addresses="172.17.0.1, 10.9.0.1")):
        allocation.find_head_address("own")


def test_a_worker_stays_on_a_full_disk_while_the_ray_head_answers(tmp_path):
    watcher = rendezvous.HeadWatcher(tmp_path)
    with socket.create_server(("127.0.0.1", 0)) as ray, rendezvous.announcing(tmp_path) as news:
        news.ray_address = f"127.0.0.1:{ray.getsockname()[1]}"
        eventually(lambda: watcher.refresh().ray_address)
        for is_listening in (True, False):
            later = time.monotonic() + 1000 * (2 - is_listening)
            with patch.object(Path, "glob", return_value=[]), patch("time.monotonic", return_value=later):
                watcher.refresh()
                assert (watcher.silence < launch.HEAD_SILENCE_SECONDS) == is_listening
            ray.close()


def test_a_node_offers_only_the_cores_that_it_was_granted(monkeypatch):
    from service.cluster import node

    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {1, 5, 6})
    assert [count_allocated_cpus({"SLURM_CPUS_ON_NODE": count}) for count in ("2", "8", "")] == [2, 3, None]
    for limit, wanted in ((64, 3), (2, 2)):
        monkeypatch.setattr(node, "get_num_cpus", lambda limit=limit: limit)
        assert node.count_usable_cpus() == wanted


def test_the_job_stops_ahead_of_the_earliest_time_limit():
    slurm = {"SLURM_JOB_END_TIME": "4600"}
    limits = [({}, None), (slurm, None), (slurm, 7200), (slurm, 100)]
    assert [choose_stop_time(*each, 1000) for each in limits] == [None, 4420, 4420, 1075]
    assert [StopRequest(time.time() + seconds).is_due for seconds in (-1, 60)] == [True, False]


@pytest.mark.parametrize("number", [signal.SIGUSR1, signal.SIGUSR2])
def test_the_warning_signals_of_other_frameworks_stop_the_job(number):
    with patch("signal.signal") as install:
        stop = StopRequest(None)
    dict(call.args for call in install.call_args_list)[number](number, None)
    assert stop.is_due


def test_a_worker_ignores_earlier_heads_and_exits_with_the_code_of_its_own(tmp_path, monkeypatch):
    monkeypatch.setattr(rendezvous, "POLL_SECONDS", 0.01)
    (tmp_path / "worker-dead").touch()
    earlier = rendezvous.HeadWatcher(tmp_path)
    with rendezvous.announcing(tmp_path) as news:
        news.ray_address = "old:1"
        news.exit_code = 75
        assert len(eventually(lambda: earlier.refresh().workers)) == 1
    node = Node(Settings(home=tmp_path), Allocation(2, 1), tmp_path, StopRequest(None))
    impatient = patch.object(launch, "HEAD_START_SECONDS", 0.05)
    with impatient, pytest.raises(launch.NotReachable, match=pattern("launch_head_missing")):
        launch._run_worker(node)
    with rendezvous.announcing(tmp_path) as news:
        Timer(0.05, setattr, (news, "exit_code", 1)).start()
        assert launch._run_worker(node) == 1


def test_a_stopped_worker_waits_for_the_exit_code_of_a_head_that_is_saving(tmp_path, monkeypatch):
    monkeypatch.setattr(rendezvous, "POLL_SECONDS", 0.01)
    monkeypatch.setattr(launch, "OUTCOME_SECONDS", 0)
    watcher = rendezvous.HeadWatcher(tmp_path)
    monkeypatch.setattr(rendezvous, "HeadWatcher", lambda _: watcher)
    node = Node(Settings(home=tmp_path), Allocation(2, 1), tmp_path, StopRequest(0))
    with rendezvous.announcing(tmp_path) as news:
        eventually(lambda: watcher.refresh().workers)
        assert launch._run_worker(node) == 75
        with patch.dict(os.environ, SLURM_STEP_NUM_NODES="2"):
            assert launch._run_worker(node) == 0, "srun would report 75 instead of the head's code"
        news.is_stopping = True
        eventually(lambda: watcher.refresh().is_stopping)
        Timer(0.1, setattr, (news, "exit_code", 3)).start()
        assert launch._run_worker(node) == 3


@pytest.mark.parametrize("is_network", [False, True])
def test_local_files_are_private_and_on_a_local_disk(tmp_path, monkeypatch, is_network):
    temporary = tmp_path / ("long" * 10)
    temporary.mkdir()
    (tmp_path / "mounts").write_text(f"disk / ext4 rw\nserver {temporary} {'lustre' if is_network else 'xfs'} rw\n")
    monkeypatch.setattr(mounts, "MOUNTS", tmp_path / "mounts")
    monkeypatch.setattr("tempfile.tempdir", str(temporary))
    with creating_local_folder() as local:
        sockets = Settings(home=tmp_path, local=local, is_launched=True).ray_folder
        assert (local.parent == temporary, len(str(sockets)) <= MAX_RAY_PATH_BYTES) == (not is_network, True)
        assert {folder.stat().st_mode & 0o777 for folder in (local, sockets.parent)} == {0o700}
    assert not local.exists()
    assert not sockets.parent.exists()


@pytest.fixture
def home(tmp_path, monkeypatch):
    """The home directory of a job that has succeeded, on what Muster takes for NFS. No service may start."""
    home = tmp_path / "run"
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("MUSTER_HOME", str(home))
    monkeypatch.setattr(presence, "RENEWAL_SECONDS", 0.01)
    monkeypatch.setattr(mounts, "MOUNTS", tmp_path / "mounts")
    monkeypatch.setattr(lifetime, "start_attached", lambda *_: fail_to_start())
    files = {"job/job.yaml": "data: [../rows.csv]", "job/nets/a.py": "", "job/slurm-1.out": "", "rows.csv": "1"}
    for name, text in (files | {"mounts": f"disk / ext4 rw\nserver {home} nfs4 rw\n"}).items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)
    with creating_local_folder() as local:
        settings, _ = launch_home.open_home(Settings(home=home, local=local, is_launched=True), Allocation())
        with disposing(open_engine(settings.database_url)) as engine:
            RequestStore(engine).submit("first", spec(), utc_now())
        launch_home.save_home(settings)
    launch_record.add_record(home, Record("first", COMMAND, launch_record.digest_inputs(COMMAND, home)))
    set_phase(home, "SUCCEEDED")
    return home


def fail_to_start():
    raise ValueError("the service starts")


def set_phase(home, phase):
    with closing(sqlite3.connect(home / "databases/muster.db")) as database, database:
        database.execute("UPDATE jobs SET phase = ?, result = '{}'", [phase])


def run_launch(*words, home="run"):
    done = CliRunner().invoke(app, ["launch", "--home", home, "--", *words])
    return done.exit_code, done.output


@pytest.mark.slow
def test_only_the_same_command_continues_the_job(home):
    Path("job/slurm-1.out").write_text("a log grows")
    assert run_launch(*COMMAND)[0] == 0
    code, text = run_launch(*COMMAND[:-1], "steps=6")
    assert (code, has_code(text, "launch_command_changed", now="--set steps=6", before="--set steps=5")) == (3, True)
    Path("rows.csv").write_text("2")
    Path("job/nets/a.py").unlink()
    assert has_code(run_launch(*COMMAND)[1], "launch_files_changed", files="job/nets/a.py, rows.csv")

    set_phase(home, "FAILED")
    assert run_launch()[0] == 1
    assert "the service starts" in run_launch(*COMMAND[:-1], "steps=6")[1], "no checkpoint would be lost"
    set_phase(home, "RUNNING")
    assert has_code(run_launch("clone", "first", "--resume")[1], "launch_command_changed")
    assert "the service starts" in run_launch()[1]

    (home / "databases").rename(home / "lost")
    assert has_code(run_launch(*COMMAND)[1], "launch_databases_missing")


def test_only_a_successor_replaces_a_failed_job_that_has_a_checkpoint():
    job = JobFiles("first", "name", Phase.FAILED, "", (), {1: 5}, False)
    choose = partial(launch_head._choose_job, [Record("first", COMMAND, {})], {"first": job})
    assert (choose(COMMAND), choose(["clone", "first", "--resume"])) == (job, None)
    with pytest.raises(ValueError, match=pattern("launch_command_changed")):
        choose(COMMAND[:-2])


@pytest.mark.slow
def test_a_first_command_is_checked_before_the_service_starts(home):
    Settings(home=home.with_name("service")).save()
    for folder, command, code in (
        ("new", "sweep x", "launch_command_unknown"),
        ("new", "", "launch_command_missing"),
        ("new", "submit job --follow", "launch_option_refused"),
        ("job", "submit job", "launch_home_shared"),
        ("service", "submit job", "launch_home_foreign"),
    ):
        assert has_code(run_launch(*command.split(), home=folder)[1], code), code
    assert "the service starts" in run_launch("submit", "job", home="job/new")[1]
    assert not [path for path in walk_folder(Path("job")).files if "new" in path.parts]
    Path("job").chmod(0o700)
    assert has_code(run_launch("submit", "job", home="job")[1], "launch_home_uploaded")


@pytest.mark.slow
def test_a_head_that_wakes_after_a_later_allocation_saves_nothing(home):
    with creating_local_folder() as local:
        settings, _ = launch_home.open_home(Settings(home=home, local=local, is_launched=True), Allocation())
        assert run_launch()[0] == 0
        with pytest.raises(StorageMismatch):
            launch_home.save_home(settings)


@pytest.mark.slow
def test_a_head_that_was_suspended_during_its_copy_cannot_finish_it(home):
    copy = launch_home.save_databases
    saved = launch_home.read_version(home)

    def copy_after_takeover(*folders):
        assert run_launch()[0] == 0
        copy(*folders)

    with creating_local_folder() as local:
        settings, _ = launch_home.open_home(Settings(home=home, local=local, is_launched=True), Allocation())
        with patch.object(launch_home, "save_databases", copy_after_takeover), pytest.raises(FileNotFoundError):
            launch_home.save_home(settings)
    assert launch_home.read_version(home) == saved


def test_a_head_that_was_replaced_on_its_own_host_saves_nothing(tmp_path):
    file = tmp_path / presence.FILE
    fields = {"host": "same", "pid_namespace": presence.identify_pid_namespace(), "command": "launch", "pid": 1}
    file.write_text(json.dumps(fields))
    with pytest.raises(StorageMismatch, match=pattern("launch_home_lost")):
        launch_home.save_home(Settings(home=tmp_path))


def test_commands_read_the_saved_state_once_a_head_on_their_host_is_killed(tmp_path):
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as head:
        fields = {"host": "same", "pid_namespace": presence.identify_pid_namespace(), "command": "launch"}
        (tmp_path / presence.FILE).write_text(json.dumps(fields | {"pid": head.pid}))
        assert presence.is_launched_here(tmp_path)
    assert not presence.is_launched_here(tmp_path)


def test_the_template_process_outlives_a_sigterm_to_every_process():
    with closing(TemplateSandbox("{{ x }}", {})) as sandbox:
        assert sandbox.render({"x": "a"}) == ["a"]
        sandbox._process.terminate()
        assert sandbox.render({"x": "b"}) == ["b"]
