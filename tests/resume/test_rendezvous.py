"""Scripts on the accelerator path, with MindSpore's real scheduler and simulated devices, compared with msrun."""

import contextlib
import json
import signal
import socket

import psutil
import pytest

from tests.resume.harness import TIMEOUT_SECONDS, Job, fork_servers, list_crashes
from tests.resume.test_own_loops import LoopJob
from tests.support.eventually import eventually
from workers.common.messages.reason import kind_of
from workers.common.storage.checkpoints.verifying import find
from workers.common.wire.protocol import Member, Plan
from workers.script.rank_environment import build_rank_variables

pytestmark = pytest.mark.mindspore

DUMP = """
import json, os
if os.environ["MS_ROLE"] == "MS_WORKER":
    with open(f"env-{os.environ['RANK_ID']}.json", "w") as file:
        json.dump(dict(os.environ), file)
"""
PORT = {"MS_SCHED_PORT"}
"""Rank 0 reserves a free port for each attempt."""
ON_ACCELERATORS = {"DEVICE_ID"}
"""A rank sees only its own accelerator, as device 0."""
IMPORTS = """
import json, os, subprocess
import mindspore as ms, mindspore.dataset as ds, numpy as np
from mindspore.communication import get_local_rank, get_rank, init
"""


@pytest.fixture(scope="module")
def new_job(tmp_path_factory):
    with fork_servers(tmp_path_factory.mktemp("forks")) as servers:

        def create(source="", ranks=2, variables=lambda rank: {}, **fields):
            fields |= {"script": ("own.py",)} if source else {}
            job = Job(servers, tmp_path_factory.mktemp("job"), "two_ranks", ranks, variables=variables, **fields)
            (job.workdir / "own.py").write_text(source)
            return job

        yield create


@pytest.fixture(scope="module")
def under_msrun(new_job):
    return new_job().run_plain()


def simulated_npu(rank):
    return {"MUSTER_SIMULATE_DEVICES": "1", "ASCEND_RT_VISIBLE_DEVICES": str(4 + rank)}


def with_scheduler(rank):
    return {"MUSTER_RENDEZVOUS": "scheduler"}


ON_NPUS = {"npu": 1.0, "variables": simulated_npu}


def read_dump(job, rank):
    return json.loads((job.workdir / f"env-{rank}.json").read_text())


def find_differences(expected, actual):
    return {name for name, value in expected.items() if actual.get(name) != value}


def wait_for_failure(ranks):
    eventually(lambda: any(each.has_exited() and each.report.failure for each in ranks), TIMEOUT_SECONDS)
    failure = next(each.report.failure for each in ranks if each.report.failure)
    return failure.kind, kind_of(failure.summary)


def run_to_failure(job, **options):
    with job.launch(**options) as (ranks, _):
        return wait_for_failure(ranks)


def find_scheduler(rank):
    for child in psutil.Process(rank.forked.pid).children():
        if any("scheduler_main" in word for word in child.cmdline()):
            return child
    return None


def has_ended(process):
    with contextlib.suppress(psutil.NoSuchProcess):
        return process.status() == psutil.STATUS_ZOMBIE
    return True


def test_ranks_get_the_environment_of_msrun(new_job):
    reference = new_job(DUMP)
    on_cpus = new_job(DUMP).run()
    on_npus = new_job(DUMP, **ON_NPUS).run()
    given = reference.msrun("--worker_num=2", "--local_worker_num=2", "own.py")
    for rank in range(2):
        expected = {name: value for name, value in read_dump(reference, rank).items() if given.get(name) != value}
        assert {"MS_NODE_ID", "RANK_SIZE", "DEVICE_ID", "MS_TOPO_TIMEOUT"} < expected.keys()
        assert find_differences(expected, read_dump(on_cpus, rank)) == PORT
        assert find_differences(expected, read_dump(on_npus, rank)) == PORT | (ON_ACCELERATORS if rank else set())
    assert (read_dump(on_npus, 1)["DEVICE_ID"], read_dump(on_npus, 1)["HCCL_IF_IP"]) == ("0", "127.0.0.1")


@pytest.mark.endurance
def test_ranks_on_two_nodes_get_the_environment_of_msrun(new_job):
    reference = new_job(DUMP)
    addresses = ("127.0.0.1:1", "127.0.0.1:2", "127.0.0.2:1", "127.0.0.2:2")
    plan = Plan("j", 1, 1, tuple(Member(n, n + 1, address, 0, 1) for n, address in enumerate(addresses)), "", None)
    for node in range(2):
        reference.msrun("--worker_num=4", "--local_worker_num=2", f"--node_rank={node}", "own.py")
    for rank in range(4):
        dump = read_dump(reference, rank)
        expected = {name: value for name, value in dump.items() if name.startswith(("MS_", "RANK_", "DEVICE_"))}
        built = build_rank_variables(plan, rank, "cpu", {})
        assert find_differences(expected, built) == PORT
        assert built.keys() - expected.keys() == {"MS_WORKER_IP"}, "MindSpore would guess the interface"


NAMES_ITS_DEVICE = """
os.environ["ASCEND_RT_VISIBLE_DEVICES"] = "0,1,2,3"
ms.set_context(device_target="Ascend", device_id=int(os.getenv("DEVICE_ID")))
ms.set_device("Ascend", 3)
init()
ms.set_context(device_id=get_rank() % 8)
del os.environ["ASCEND_RT_VISIBLE_DEVICES"]
total = ms.ops.AllReduce()(ms.Tensor([get_rank() + 1.0])).asnumpy().item()
native = subprocess.getoutput("echo $DEVICE_ID $ASCEND_RT_VISIBLE_DEVICES")
with open(f"env-{get_rank()}.json", "w") as file:
    json.dump([total, ms.get_context("device_id"), ms.get_current_device()[1], get_local_rank(), native], file)
"""


def test_script_that_names_its_device_stays_on_the_assigned_one(new_job):
    job = new_job(IMPORTS + NAMES_ITS_DEVICE, **ON_NPUS).run()
    assert [read_dump(job, rank) for rank in range(2)] == [[3.0, 0, 0, 0, "0 4"], [3.0, 0, 0, 1, "0 5"]]


def test_finished_rank_stays_connected_to_the_scheduler(new_job):
    """MindSpore crashes if its receiving thread is preempted while that connection is closed."""
    job = new_job(IMPORTS + "from kit import point; init(); get_rank() or point('held')", variables=with_scheduler)
    with job.launch("held") as (ranks, members):
        eventually(lambda: job.storage.read("jobs/j/ended/1-1") is not None or list_crashes(ranks), TIMEOUT_SECONDS)
        assert not list_crashes(ranks), job.log.read_text()
        peers = [item.raddr for item in psutil.Process(ranks[1].forked.pid).net_connections() if item.raddr]
        assert members[0].address in [f"{host}:{port}" for host, port in peers]


def test_scheduler_ignores_missing_heartbeats(new_job):
    source = IMPORTS + "del os.environ['MS_NODE_TIMEOUT']; init()"  # ranks would also apply it to their own requests
    job = new_job(source, variables=lambda rank: with_scheduler(rank) | {"MS_NODE_TIMEOUT": "1"}).run()
    assert job.report.state == "finished"


@pytest.mark.parametrize(
    ("line", "fields", "code"),
    [
        ("ms.set_context(device_target='Ascend')", {}, "script_device_not_requested"),
        ("ms.set_device('GPU', 0)", {}, "script_device_not_requested"),
        ("ms.context.set_context(mode=0, device_target='CPU')", ON_NPUS, "script_device_mismatch"),
        ("ms.set_device(device_target='GPU')", ON_NPUS, "script_device_mismatch"),
        ("", {"npu": 1.0}, "refused_no_npu"),
        ("os.environ['RANK_TABLE_FILE'] = 'hccl.json'; init()", ON_NPUS, "script_rank_table"),
        ("os.getuid = lambda: 0x7000_0000; init()", ON_NPUS, "script_no_account"),
    ],
)
def test_wrong_device_is_a_user_error(new_job, line, fields, code):
    assert run_to_failure(new_job(IMPORTS + line, 1, **fields)) == ("user", code)


def test_fallback_to_the_cpu_still_works(new_job):
    source = "try:\n    ms.set_device('Ascend')\nexcept RuntimeError:\n    ms.set_device('CPU', 1)\n"
    new_job(IMPORTS + source + "assert ms.get_current_device() == ('CPU', 1)", 1).run()


def test_invalid_placement_fails_before_the_native_init(new_job):
    job = new_job(IMPORTS + "init()", npu=0.5, variables=lambda rank: simulated_npu(0))
    assert run_to_failure(job) == ("rendezvous", "script_device_shared")


def test_rank_that_skips_init_times_out(new_job):
    source = IMPORTS + "os.environ['RANK_ID'] == '0' and init()"
    job = new_job(source, variables=lambda rank: with_scheduler(rank) | {"MS_TOPO_TIMEOUT": "1"})
    assert run_to_failure(job) == ("rendezvous", "script_init_timeout")


@pytest.mark.endurance
def test_dataset_sharded_by_device_id_is_refused(new_job):
    source = """
from kit import build, data
init()
build()[2].train(1, data(num_shards=2, shard_id=int(os.environ["DEVICE_ID"])))
"""
    assert run_to_failure(new_job(IMPORTS + source, **ON_NPUS)) == ("user", "script_same_shard")


@pytest.mark.endurance
def test_kill_and_pause_end_with_the_weights_of_msrun(new_job, under_msrun):
    job = new_job(**ON_NPUS).run("kill", "0/step-3").run("pause", "1/step-2").run()
    assert job.points()[0] == "1/step-3"
    assert job.files() == under_msrun.files()


@pytest.mark.endurance
def test_scheduler_is_isolated_and_its_death_is_retried(new_job, under_msrun):
    job = new_job(variables=with_scheduler, secrets={"WANDB_API_KEY": "not-for-the-scheduler"})
    with job.launch("1/step-2") as (ranks, members):
        eventually(job.gate.exists, TIMEOUT_SECONDS)
        scheduler = find_scheduler(ranks[0])
        listening = [item.laddr for item in scheduler.net_connections() if item.status == psutil.CONN_LISTEN]
        assert [f"{host}:{port}" for host, port in listening] == [members[0].address]
        names = ("MS_ROLE", "ASCEND_RT_VISIBLE_DEVICES", "CUDA_VISIBLE_DEVICES", "WANDB_API_KEY")
        assert [scheduler.environ().get(name) for name in names] == ["MS_SCHED", "", "", None]
        assert find_scheduler(ranks[1]) is None
        scheduler.terminate()  # a preemption notice to the whole process group
        scheduler.kill()
        assert wait_for_failure(ranks) == ("rendezvous", "script_scheduler_exited")
        assert "signal 9" in ranks[0].report.failure.summary
    assert job.run().files() == under_msrun.files()


@pytest.mark.endurance
def test_scheduler_ends_with_its_rank(new_job):
    job = new_job(IMPORTS + "from kit import point; init(); point('joined')", 1, **ON_NPUS)
    with job.launch("joined") as ([rank], _):
        eventually(job.gate.exists, TIMEOUT_SECONDS)
        scheduler = find_scheduler(rank)
        psutil.Process(rank.forked.pid).kill()
        eventually(lambda: has_ended(scheduler), 5)


@pytest.mark.endurance
def test_scheduler_death_inside_the_native_init_ends_rank_0(new_job):
    job = new_job(IMPORTS + "init()", variables=with_scheduler)
    with job.launch() as (ranks, _):
        eventually(lambda: job.storage.read("jobs/j/resume/placement/1-1"), TIMEOUT_SECONDS)
        psutil.Process(ranks[1].forked.pid).suspend()  # rank 0 then waits for it with the GIL held
        eventually(lambda: len(psutil.Process(ranks[0].forked.pid).children()) == 2, TIMEOUT_SECONDS)
        scheduler = find_scheduler(ranks[0])
        eventually(lambda: len(scheduler.net_connections()) > 1, TIMEOUT_SECONDS)
        scheduler.kill()
        eventually(ranks[0].has_exited, 10)
        assert ranks[0].forked.wait() == -signal.SIGKILL
    assert "scheduler process exited during init()" in job.log.read_text()


@pytest.mark.endurance
def test_port_clash_is_retried(new_job):
    job = new_job(IMPORTS + "init()", variables=with_scheduler)
    with contextlib.ExitStack() as stack:

        def take_port(members):
            stack.enter_context(socket.create_server(("127.0.0.1", int(members[0].address.rpartition(":")[2]))))

        assert run_to_failure(job, before_plan=take_port) == ("rendezvous", "script_scheduler_not_started")


def test_the_ranks_of_an_own_loop_meet_again_after_one_has_evaluated_alone_beyond_the_timeout(new_job, tmp_path):
    job = LoopJob(new_job().servers, tmp_path, "two_ranks", variables=lambda rank: {"PEER_TIMEOUT_SECONDS": "2"})
    with job.launch("step-6") as (ranks, _):
        eventually(lambda: job.gate.exists() and ranks[1].report.step > 6, TIMEOUT_SECONDS)
        job.gate.rmdir()
        eventually(ranks[0].has_exited, TIMEOUT_SECONDS)
    assert find(job.storage, job.name, 20) is not None
