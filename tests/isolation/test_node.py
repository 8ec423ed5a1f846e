"""A node's device access, limits and cleanup. Ordinary files stand in for devices and cgroups."""

import grp
import os
import shutil
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest

from api.cli.full.isolation_options import IsolationFlags
from service.control.health.nodes import close_mismatched
from service.control.state.observation import Node
from service.labels import ISOLATION_KEY
from service.settings import ROOT, Settings
from tests.eventually import eventually
from tests.fakes.device_tools import install_tool, path_with
from tests.isolation.installation import find_public_python, needs_root, public_folder, publish
from tests.messages import has_code
from workers.host import devices as host_devices
from workers.host.team_server import run_as_team
from workers.isolation import drivers, enter, leases, limits
from workers.isolation.config import Isolation, NodeIsolation
from workers.isolation.processes import list_processes
from workers.isolation.sandbox import find_sandbox, open_sandbox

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
def test_a_team_opens_only_the_devices_of_its_ranks(folder):
    teams = open_teams(folder)
    devices = [folder / "davinci0", folder / "davinci1"]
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
    assert run_rank("npu", "1", "r+", [*files, secret]) == ["1", "davinci10", *ASCEND_CONTROLS]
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
