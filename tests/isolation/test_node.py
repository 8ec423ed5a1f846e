"""A node's device access, limits and cleanup. Ordinary files stand in for devices and cgroups."""

import errno
import grp
import os
import shutil
import socket
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from api.cli.full.isolation_options import IsolationFlags
from service.control.effects import work_of
from service.control.health.nodes import close_mismatched
from service.control.state.observation import Node
from service.install.isolation import list_isolation_warnings
from service.labels import ISOLATION_KEY
from service.settings import ROOT, Settings
from tests.cann.node import create_node
from tests.isolation.installation import find_public_python, needs_root, public_folder, publish
from tests.support.builders import job
from tests.support.eventually import eventually
from tests.support.fakes.device_tools import install_tool, path_with
from tests.support.messages import has_code
from workers.common.wire.protocol import decode, encode
from workers.common.wire.reports import HostReport
from workers.host import devices as host_devices
from workers.host.team_host import TeamHost
from workers.host.team_server import find_device_access, run_as_team
from workers.host.telemetry import read_usage
from workers.isolation import drivers, enter, leases, limits
from workers.isolation.config import Isolation, NodeIsolation
from workers.isolation.processes import list_processes
from workers.isolation.sandbox import USER_DATABASE_VARIABLE, find_sandbox, open_sandbox

FOREIGN_GID = 54321
ASCEND_CONTROLS = ["davinci_manager", "devmm_svm", "hisi_hdc"]
LIST_USABLE = """
import os, sys
def can_open(path, mode):
    try:
        open(path, mode).close()
    except PermissionError:
        return False
    return True
print(os.environ["ASCEND_RT_VISIBLE_DEVICES"] + os.environ["CUDA_VISIBLE_DEVICES"])
print(*(os.path.basename(path) for path in sys.argv[2:] if can_open(path, sys.argv[1])))
"""
OPEN_NPU = """
import ctypes, os, sys
sys.stdin.readline()
library = ctypes.CDLL("libascendcl.so")
library.aclrtGetDeviceCount(ctypes.byref(ctypes.c_uint32()))
if sys.argv[1:] == ["fork"] and os.fork():
    sys.exit(os.wait()[1])
print(library.aclrtSetDevice(0) == 0, os.getpid(), flush=True)
sys.stdin.readline()
"""
"""The emulator's driver reads the device files when the first line arrives."""


@pytest.fixture
def folder(monkeypatch):
    with public_folder() as made:
        monkeypatch.setattr(leases, "DEVICES", made)
        yield made


def open_teams(folder, **options):
    return [open_sandbox(NodeIsolation(Isolation(**options), str(folder / "teams")), team) for team in "ab"]


def start_as(box, *command, **settings):
    return subprocess.Popen(command, user=box.uid, group=box.gid, extra_groups=box.groups, cwd="/", **settings)


@contextmanager
def sleeping(box, mark):
    with start_as(box, "sleep", "60", env={"MUSTER_HOST": mark}) as process:
        try:
            eventually(lambda: (process.pid, mark) in [(each.pid, each.mark) for each in list_processes(box)])
            yield process
        finally:
            process.kill()


@needs_root
def test_a_pods_teams_get_the_passwd_entry_that_hccl_looks_up(folder, monkeypatch, caplog):
    passwd = folder / "passwd"
    passwd.write_text("root:x:0:0::/root:/bin/sh")
    monkeypatch.setenv(USER_DATABASE_VARIABLE, str(passwd))
    unmapped, _ = open_teams(folder, accounts={"b": "nobody"})
    open_teams(folder, accounts={"b": "nobody"})
    assert len(passwd.read_text().splitlines()) == 2
    script = f"mount --bind {passwd} /etc/passwd && getent -s files passwd {unmapped.uid}"
    found = subprocess.check_output(["unshare", "--mount", "sh", "-c", script], text=True)
    assert found.split(":")[2:6] == [str(unmapped.uid), str(unmapped.gid), "", str(unmapped.files)]

    monkeypatch.setenv(USER_DATABASE_VARIABLE, str(folder))
    open_teams(folder)
    assert "cannot use HCCL" in caplog.text


@needs_root
def test_a_team_opens_only_the_devices_of_its_ranks(folder):
    teams = open_teams(folder)
    devices = [folder / "nvidia0", folder / "nvidia1"]
    for device in devices:
        device.touch()
        device.chmod(0o666)

    def list_usable():
        return [[each for each in devices if start_as(box, "test", "-w", each).wait() == 0] for box in teams]

    assert list_usable() == [devices, devices]
    leases.add_lease(teams[0], "j-h1", [str(devices[0])])
    assert list_usable() == [devices[:1], []]
    leases.add_lease(teams[1], "k-h1", [str(devices[0])])
    assert list_usable() == [devices[:1], devices[:1]]
    leases.end_lease(teams[0], "j-h1")
    assert list_usable() == [[], devices[:1]]


@pytest.fixture
def start_npu_rank(folder, monkeypatch, in_container):
    """Return a function that leases device files on an emulated node with four NPUs, and starts a team's process."""
    monkeypatch.setattr(leases, "DEVICES", folder / "dev")
    node = create_node(folder, 4, tracing=False, device_folder=leases.DEVICES, in_container=in_container)
    node.publish(find_public_python(), folder / "code")
    monkeypatch.setenv("PATH", node.variables["PATH"])
    monkeypatch.delenv("ASCEND_RT_VISIBLE_DEVICES", raising=False)
    with ExitStack() as stack:

        def start(box, mark, files, variables, *arguments):
            leases.add_lease(box, mark, files)
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
            command = find_public_python(), "-S", "-c", OPEN_NPU, *arguments
            return stack.enter_context(start_as(box, *command, env=node.variables | variables, **pipes))

        yield start


def find_reached_npu(process):
    """Let a process open its device, and return the NPU for which `npu-smi` then lists it."""
    process.stdin.write("\n")
    process.stdin.flush()
    has_opened, pid = process.stdout.readline().split()
    reached = [index for index, pids in read_usage("npu").processes.items() if int(pid) in pids]
    assert len(reached) == (has_opened == "True")
    return next(iter(reached), None)


@needs_root
@pytest.mark.slow
@pytest.mark.parametrize("in_container", [False, True], ids=["host", "container"])
def test_each_rank_of_two_teams_reaches_its_own_npu_while_leases_change(folder, start_npu_rank):
    def start(box, device, *arguments):
        access = find_device_access("npu", {"ASCEND_RT_VISIBLE_DEVICES": str(device)})
        return start_npu_rank(box, f"j-h{device}", *access, *arguments)

    one, other = open_teams(folder)
    leases.add_lease(one, "k-h0", find_device_access("npu", {"ASCEND_RT_VISIBLE_DEVICES": "0"})[0])
    last = start(one, 3)
    foreign = start(other, 2)
    leases.end_lease(one, "k-h0")
    assert find_reached_npu(last) == 3
    forked = start(one, 1, "fork")
    first = start(other, 0)
    assert [find_reached_npu(each) for each in (foreign, forked, first)] == [2, 1, 0]


@needs_root
@pytest.mark.slow
@pytest.mark.parametrize(
    ("in_container", "reached"), [(False, [2, 0]), (True, [None, None])], ids=["host", "container"]
)
def test_the_driver_cannot_keep_a_team_on_one_npu(folder, start_npu_rank, reached):
    box, _ = open_teams(folder)
    access = [str(leases.DEVICES / "davinci2")], {"ASCEND_RT_VISIBLE_DEVICES": "0"}
    processes = [start_npu_rank(box, "j-h1", *access, mode) for mode in ("plain", "fork")]
    assert [find_reached_npu(each) for each in processes] == reached


@needs_root
def test_a_team_without_an_npu_rank_opens_no_file_of_the_driver(folder):
    one, other = open_teams(folder)
    files = [folder / name for name in ("davinci0", "davinci1", *ASCEND_CONTROLS)]
    for file in files:
        file.touch()
        file.chmod(0o666)
    leases.add_lease(one, "j-h1", find_device_access("npu", {"ASCEND_RT_VISIBLE_DEVICES": "1"})[0])
    assert [file for file in files if start_as(other, "test", "-r", file, "-o", "-w", file).wait() == 0] == []


@pytest.mark.parametrize(
    ("error", "code"), [(errno.EACCES, "isolation_npu_denied"), (errno.EBUSY, "isolation_npu_occupied")]
)
def test_no_rank_starts_if_its_team_cannot_open_another_npu(folder, monkeypatch, error, code):
    def refuse(file, mode):
        raise OSError(errno.EPERM if file.name == "davinci0" else error, "")  # a cgroup hides the first from root too

    for name in ("davinci0", "davinci1"):
        (folder / name).touch()
    monkeypatch.setattr(drivers, "os", SimpleNamespace(**vars(os) | {"open": refuse}))
    monkeypatch.setenv("HOME", str(folder))
    root_end, team_end = socket.socketpair()
    with root_end, team_end:
        host = TeamHost(encode(replace(work_of(job(), 1, str(folder)), npu=1)), team_end)
        failure = eventually(lambda: decode(HostReport, host.report(0, 0)).rank.failure)
    assert has_code(failure.summary, code, file=".*davinci1")


@pytest.mark.parametrize("count", [1, 8])
def test_a_node_with_several_npus_says_that_teams_share_them(folder, count):
    for number in range(count):
        (folder / f"davinci{number}").touch()
    warnings = list_isolation_warnings(Settings(home=folder, isolation=Isolation()))
    assert any(f"{count} NPUs" in text for text in warnings) == (count > 1)


@pytest.fixture
def run_rank(folder, monkeypatch):
    """Return a function that lists a rank's visible device, and the files that it can open inside its sandbox."""
    monkeypatch.setattr(sys, "executable", str(find_public_python()))
    monkeypatch.setattr(enter, "__file__", str(publish(Path(enter.__file__), folder / "enter.py")))
    (dev := folder / "dev").mkdir()
    monkeypatch.setattr(leases, "DEVICES", dev)
    node = NodeIsolation(Isolation(shared=(str(dev),)), str(folder / "teams"))  # like /dev, which Landlock allows

    def run(kind, device, mode, paths):
        done = run_as_team(node, "a", kind, device, ["-S", "-c", LIST_USABLE, mode, *map(str, paths)], 60)
        assert done.returncode == 0, done.stderr
        return done.stdout.split()

    return run


def create_devices(folder, names, gid=FOREIGN_GID):
    for name in names:
        (folder / "dev" / name).touch()
        os.chown(folder / "dev" / name, FOREIGN_GID, gid)
        (folder / "dev" / name).chmod(0o660)
    return [folder / "dev" / name for name in names]


@needs_root
@pytest.mark.parametrize("gid", [FOREIGN_GID, 0])
def test_a_rank_opens_its_npu_and_the_control_devices_of_a_foreign_group(folder, run_rank, gid):
    files = create_devices(folder, ["davinci4", "davinci10", *ASCEND_CONTROLS, "nvidiactl"], gid)
    (secret,) = create_devices(folder, ["token"], gid)
    assert run_rank("npu", "1", "r+", [*files, secret]) == ["1", "davinci4", "davinci10", *ASCEND_CONTROLS]
    assert run_rank("cpu", "", "r+", files) == [], "the access ends with the lease"
    entries = [
        entry for file in files[:-1] for entry in leases.ACL_ENTRY.iter_unpack(os.getxattr(file, leases.ACL)[4:])
    ]
    assert leases.USER not in {kind for kind, _, _ in entries}
    assert [file.stat().st_mode & 0o777 for file in files] == [0o660] * len(files)


@needs_root
@pytest.mark.parametrize("visible", ["0", "GPU-aa"])
def test_a_rank_gets_its_gpu_by_minor_number_and_uuid(folder, run_rank, monkeypatch, visible):
    listing = "[ $1 = -L ] && echo 'GPU 0: A100 (UUID: GPU-aa)' && exit"
    install_tool(folder, "nvidia-smi", "0, GPU-aa, 00000000:0A:00.0\n1, GPU-bb, 00000000:48:00.0", before=listing)
    monkeypatch.setenv("PATH", path_with(folder))
    monkeypatch.setattr(host_devices, "GPU_RECORDS", folder)
    (folder / "0000:0a:00.0").mkdir()
    (folder / "0000:0a:00.0/information").write_text("Bus Location: \t 0000:0a:00.0\nDevice Minor: \t 1\n")
    files = create_devices(folder, ["nvidia0", "nvidia1", "nvidiactl", "nvidia-uvm"])
    assert run_rank("gpu", visible, "r+", files) == ["GPU-aa", "nvidia1", "nvidiactl", "nvidia-uvm"]


@needs_root
def test_landlock_admits_a_toolkit_and_a_driver_outside_the_system_folders(folder, run_rank, monkeypatch):
    files = [folder / name for name in ("toolkit/8.0/compiler/a", "toolkit/8.0/lib/b", "driver/c", "toolkit/7.0/d")]
    for file in files:
        file.parent.mkdir(parents=True)
        file.touch()
    (home := folder / "toolkit/latest").mkdir()
    (home / "compiler").symlink_to("../8.0/compiler")
    (folder / "install.info").write_text(f"UserName=HwHiAiUser\nDriver_Install_Path_Param={folder}\n")
    monkeypatch.setattr(drivers, "INSTALL_RECORD", folder / "install.info")
    monkeypatch.setenv("ASCEND_HOME_PATH", str(home))
    unrestricted = [] if enter.find_landlock_version() else ["d"]
    assert run_rank("npu", "0", "r", [home / "compiler/a", *files[1:]]) == ["0", "a", "b", "c", *unrestricted]


@pytest.mark.parametrize(("own_groups", "is_added"), [([], True), ([FOREIGN_GID], False)])
def test_teams_join_the_drivers_group_unless_it_can_read_the_services_secrets(monkeypatch, own_groups, is_added):
    monkeypatch.setattr(grp, "getgrnam", lambda name: SimpleNamespace(gr_gid=FOREIGN_GID))
    monkeypatch.setattr(os, "getgroups", lambda: own_groups)
    assert (FOREIGN_GID in find_sandbox(NodeIsolation(Isolation(), "/teams"), "a").groups) == is_added


@needs_root
def test_cleanup_follows_no_link_and_no_forged_mark(folder):
    one, other = open_teams(folder)
    (kept := other.files / "scratch/j/h1").mkdir(parents=True)
    (one.files / "scratch").symlink_to(other.files / "scratch")
    with sleeping(one, "j-h1") as own, sleeping(other, "j-h1") as foreign:
        assert leases.end_lease(one, "j-h1")
        assert (own.wait(), foreign.poll(), kept.exists()) == (-9, None, True)
    leases.end_lease(other, "j-h1")
    assert not kept.parent.exists()


@needs_root
def test_processes_outside_a_rank_share_an_allowance(folder):
    box, _ = open_teams(folder, rank_tasks=1)
    leases.add_lease(box, "j-h1", ())
    with sleeping(box, "j-h1") as rank, sleeping(box, "") as first:
        assert [*leases.kill_unassigned(box.node)] == []
        with sleeping(box, "forged") as second:
            assert [*leases.kill_unassigned(box.node)] == ["a"]
            assert (rank.poll(), first.wait(), second.wait()) == (None, -9, -9)


@needs_root
def test_a_delegated_cgroup_gets_the_limits_and_explains_a_kill(folder):
    (folder / "cgroup.controllers").write_text("cpu memory pids\n")
    limits.enable_controllers(folder)
    assert (folder / "cgroup.subtree_control").read_text() == "+memory +pids"
    box, _ = open_teams(folder, cgroup=str(folder), rank_tasks=99)
    rank = limits.RankLimits(box, "j-h1", 1 << 30)
    with sleeping(box, "j-h1") as process:
        assert (rank.check_processes(), rank.explain_failure()) == (None, None)
    written = {path.name: int(path.read_text()) for path in (folder / "j-h1").iterdir()}
    assert written == {"memory.max": 1 << 30, "pids.max": 99, "cgroup.procs": process.pid}
    (folder / "j-h1/memory.events").write_text("oom 1\noom_kill 1\n")
    assert has_code(rank.explain_failure(), "limit_memory", limit=1024)


@needs_root
def test_a_node_that_runs_low_fails_its_heaviest_users(folder, monkeypatch):
    heavy, light = (limits.RankLimits(box, "j-h1", 0) for box in open_teams(folder))
    box, _ = open_teams(folder)
    (box.files / "cache").write_bytes(b"x" * 100_000)
    monkeypatch.setattr(limits, "read_node_memory", lambda: 1000)
    with sleeping(box, "j-h1"):
        assert heavy.check_processes() is None
        monkeypatch.setattr(limits, "read_available_memory", lambda: 0)
        assert has_code(heavy.check_processes(), "limit_memory_share")
    full = shutil.disk_usage(folder)._replace(free=0)
    monkeypatch.setattr(limits, "LOW_DISK_BYTES", 1)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: full)
    assert has_code(heavy.check_scratch(), "limit_disk")
    assert (light.check_scratch(), light.check_processes()) == (None, None)


@needs_root
@pytest.mark.parametrize(("isolation", "user"), [(None, "nobody"), (Isolation(), "root")])
def test_a_compose_container_stays_root_only_with_isolation(folder, isolation, user):
    Settings(home=folder, isolation=isolation).save()
    (folder / "python").write_text("#!/bin/sh\nid -un")
    (folder / "python").chmod(0o755)
    environ = {"PATH": f"{folder}:{os.defpath}", "MUSTER_HOME": str(folder), "MUSTER_USER": "nobody"}
    assert subprocess.check_output(["sh", ROOT / "deploy/muster"], env=environ, text=True).strip() == user


@pytest.mark.parametrize("is_isolated", [False, True])
def test_only_nodes_with_the_installations_isolation_get_ranks(is_isolated):
    nodes = Node("a", "a", {"CPU": 1}), Node("b", "b", {"CPU": 1}, labels={ISOLATION_KEY: "teams"})
    found = close_mismatched(nodes, is_isolated=is_isolated)
    assert [node.is_schedulable for node in found] == [not is_isolated, is_isolated]


def test_auto_isolates_a_new_installation_and_changes_no_other():
    auto = IsolationFlags("auto")
    known = Isolation(shared=("/data",))
    assert [auto.apply(None, is_new=True), auto.apply(None), auto.apply(known)] == [Isolation(), None, known]
    with pytest.raises(ValueError, match="--share applies only"):
        IsolationFlags(share=["/data"]).apply(None, is_new=True)
