"""Cleanup of a rank's process tree, and the environment that it inherits."""

import fcntl
import os
import subprocess
import sys
from functools import partial
from pathlib import Path

import psutil
import pytest

from tests.support.eventually import eventually
from tests.support.service_fixture import has_ended
from workers.host.environment import MARK, environment
from workers.host.output import Output
from workers.host.process import GROUP_FILE, RankProcess, kill_marked, marked
from workers.memory.system import count_oom_kills

HOLD = """
import fcntl, os, sys, time
if os.fork() == 0:
    os.setsid()
    if os.fork() == 0:
        handle = open(sys.argv[1], "w")
        fcntl.flock(handle, fcntl.LOCK_EX)
        time.sleep(600)
    os._exit(0)
time.sleep(600)
"""


def can_lock(path: Path) -> bool:
    with path.open("w") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        return True


def test_orphan_cleanup_releases_the_device(tmp_path: Path) -> None:
    """A child that daemonised itself and holds a lock goes with its tree; the lock is free for the next start."""
    lock = tmp_path / "device"
    mark = f"test-{os.getpid()}-h1"
    lock.touch()
    parent = subprocess.Popen([sys.executable, "-c", HOLD, str(lock)], env=os.environ | {MARK: mark})
    eventually(lambda: not can_lock(lock))
    parent.kill()
    parent.wait()
    assert not can_lock(lock), "the orphan holds it"
    assert len(marked(mark)) == 1
    assert kill_marked(mark)
    assert can_lock(lock)
    assert marked(mark) == []


def test_another_hosts_tree_is_left_alone() -> None:
    mine = f"test-{os.getpid()}-h1"
    other = f"test-{os.getpid()}-h11"
    processes = [subprocess.Popen(["sleep", "60"], env=os.environ | {MARK: mark}) for mark in (mine, other)]
    try:
        eventually(lambda: marked(mine) and marked(other))
        assert kill_marked(mine)
        assert marked(mine) == []
        assert processes[1].poll() is None
        assert kill_marked(mine, other)
    finally:
        for process in processes:
            process.kill()
            process.wait()


STRIP = """
import os, subprocess, time
print(subprocess.Popen(["sleep", "600"], env={}).pid, flush=True)
time.sleep(600)
"""


def test_unmarked_child_is_killed_and_an_unrelated_shell_is_spared(tmp_path: Path) -> None:
    folder = tmp_path / "j" / "h1"
    mark = f"test-{os.getpid()}-h1"
    folder.mkdir(parents=True)
    shell = subprocess.Popen(["sleep", "600"], cwd=folder, process_group=0)
    rank = subprocess.Popen(
        [sys.executable, "-c", STRIP],
        env=os.environ | {MARK: mark},
        cwd=folder,
        process_group=0,
        stdout=subprocess.PIPE,
        text=True,
    )
    try:
        (folder / GROUP_FILE).write_text(str(rank.pid))
        assert rank.stdout is not None
        child = psutil.Process(int(rank.stdout.readline()))
        rank.kill()
        rank.wait()
        assert not has_ended(child)
        assert marked(mark) == []
        assert kill_marked(mark, below=tmp_path)
        assert has_ended(child)
        assert shell.poll() is None
        rank.stdout.close()
    finally:
        shell.kill()
        shell.wait()


def test_a_rank_inherits_only_what_is_listed() -> None:
    outer = {"PATH": "/bin", "MUSTER_TOKEN": "t", "AWS_SECRET": "s", "RAY_AUTH_TOKEN": "r", "CUDA_VISIBLE_DEVICES": "1"}
    made = environment(outer, {}, "j-h1")
    assert made["PATH"] == "/bin"
    assert made["CUDA_VISIBLE_DEVICES"] == ""
    assert made[MARK] == "j-h1"
    for name in ("MUSTER_TRANSFER_MODE", "MUSTER_ROAD"):
        assert environment({name: "copied"}, {}, "j-h1")[name] == "copied"
    assert environment({"MUSTER_KERNEL_TARGET": "avx2"}, {}, "j-h1")["MUSTER_KERNEL_TARGET"] == "avx2"
    assert not {"MUSTER_TOKEN", "AWS_SECRET", "RAY_AUTH_TOKEN"} & set(made)


def test_gpus_are_numbered_as_in_nvidia_smi() -> None:
    fastest = {"CUDA_DEVICE_ORDER": "FASTEST_FIRST"}
    assert environment(fastest, fastest, "j-h1", "gpu")["CUDA_DEVICE_ORDER"] == "PCI_BUS_ID"


def test_only_npu_ranks_on_a_recent_glibc_get_a_larger_malloc_cache(monkeypatch) -> None:
    def read_tunables(library, version, device="npu", **chosen):
        monkeypatch.setattr("platform.libc_ver", lambda: (library, version))
        return environment({}, chosen, "j-h1", device).get("GLIBC_TUNABLES")

    assert "tcache_count" in read_tunables("glibc", "2.30")
    assert read_tunables("glibc", "2.36", GLIBC_TUNABLES="") == ""
    assert {read_tunables("glibc", "2.28"), read_tunables("", ""), read_tunables("glibc", "2.36", "cpu")} == {None}


def test_spec_overrides_inherited_but_not_reproducibility_variables() -> None:
    chosen = {"TZ": "Asia/Shanghai", "ONEDNN_MAX_CPU_ISA": "AVX2", "GLOG_v": "1", "PYTHONHASHSEED": "5", MARK: "other"}
    made = environment({"TZ": "UTC", "ONEDNN_MAX_CPU_ISA": "SSE41", MARK: "host"}, chosen, "j-h1")
    assert (made["TZ"], made["ONEDNN_MAX_CPU_ISA"], made["GLOG_v"]) == ("Asia/Shanghai", "AVX2", "1")
    assert (made["PYTHONHASHSEED"], made[MARK]) == ("0", "j-h1")


@pytest.mark.parametrize(
    ("membership", "file"),
    [("4:memory:/job", "memory/job/memory.oom_control"), ("0::/job", "job/memory.events")],
    ids=["cgroup v1", "cgroup v2"],
)
def test_oom_kill_is_distinguished_from_other_kills(tmp_path, monkeypatch, membership, file):
    counters = tmp_path / "sys/fs/cgroup" / file
    for path, text in ((tmp_path / "proc/self/cgroup", membership), (counters, "under_oom 0\noom_kill 3\n")):
        path.parent.mkdir(parents=True)
        path.write_text(text)
    monkeypatch.setattr("workers.host.process.count_oom_kills", partial(count_oom_kills, tmp_path))

    def is_out_of_memory(command):
        child = subprocess.Popen(["sh", "-c", command])
        return RankProcess("m", child, None, tmp_path, Output(tmp_path / "none"), 3).wait().out_of_memory

    assert not is_out_of_memory("kill -KILL $$")
    counters.write_text("under_oom 0\noom_kill 4\n")
    assert is_out_of_memory("kill -KILL $$")
    assert not is_out_of_memory("exit 1")
