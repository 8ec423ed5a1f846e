"""Portability to older kernels, file systems without hard links, restricted permissions and non-x86 CPUs."""

import ctypes
import errno
import fcntl
import os
import socket
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from service.settings import ROOT
from workers.collectives import memory
from workers.collectives.buffers import as_bytes
from workers.collectives.links import is_silent
from workers.collectives.memory import PeerMemory, open_memory
from workers.common.errors import ProgramError, StorageError
from workers.common.storage.folder import FolderStorage
from workers.common.wire.forks import Fork
from workers.common.wire.reports import RankReport
from workers.compute.device.cpu import cpu_class
from workers.host import process
from workers.host.forking import Forked, ForkServers
from workers.host.process import can_restore_priority, spawn
from workers.rank.rank_main import _failure


def refuse(code: int) -> object:
    def refused(*_: object, **__: object) -> None:
        raise OSError(code, os.strerror(code))

    return refused


def test_shared_memory_works_without_the_write_seal(monkeypatch: pytest.MonkeyPatch) -> None:
    """Linux before 5.1, as CentOS 7, openEuler 20.03 and Ubuntu 18.04 have it."""
    known = fcntl.fcntl

    def old(number: int, command: int, seals: int) -> int:
        return known(number, command, seals) if seals < memory.ONE_WRITER else refuse(errno.EINVAL)()  # type: ignore[operator]

    monkeypatch.setattr(memory.fcntl, "fcntl", old)
    mine = open_memory()
    assert mine is not None
    values = mine.floats(10)
    values[:] = 2
    loan = mine.loan(as_bytes(values))
    assert loan is not None
    assert np.frombuffer(PeerMemory(mine.place).view(loan), np.float32).sum() == 20
    mine.close()


def test_shared_memory_is_disabled_without_memfd(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "memfd_create", refuse(errno.ENOSYS))
    assert open_memory() is None
    monkeypatch.delattr(os, "memfd_create")
    assert open_memory() is None


X86 = """processor\t: 0
model name\t: Intel(R) Xeon(R) Processor @ 2.90GHz
flags\t\t: fpu avx avx2 fma sse4_2

processor\t: 1
model name\t: another
"""
ARM = """processor\t: 0
BogoMIPS\t: 200.00
Features\t: fp asimd {flags}
CPU implementer\t: {maker}
CPU architecture: 8
CPU variant\t: 0x1
CPU part\t: {part}
CPU revision\t: 0

"""


def test_arm_cpus_are_distinguished_and_x86_names_are_stable() -> None:
    assert cpu_class(X86, "x86_64") == {
        "device": "CPU Intel(R) Xeon(R) Processor @ 2.90GHz",
        "instructions": "x86_64 sse4_2 avx avx2 fma",
    }
    kunpeng = cpu_class(ARM.format(maker="0x48", part="0xd01", flags="asimdhp asimddp"), "aarch64")
    graviton = cpu_class(ARM.format(maker="0x41", part="0xd40", flags="asimdhp sve bf16"), "aarch64")
    assert (kunpeng["cores"], graviton["cores"]) == ("0x48/0xd01 asimdhp asimddp", "0x41/0xd40 asimdhp bf16 sve")
    assert {**kunpeng, "cores": ""} == {"device": "CPU aarch64", "instructions": "aarch64", "cores": ""}, (
        "as jobs of earlier releases have it stored"
    )
    mixed = ARM.format(maker="0x41", part="0xd0b", flags="") + ARM.format(maker="0x41", part="0xd05", flags="")
    assert cpu_class(mixed, "aarch64")["cores"] == "0x41/0xd05 0x41/0xd0b"


@pytest.mark.parametrize("code", [errno.EPERM, errno.EOPNOTSUPP])
def test_put_if_absent_works_without_hard_links(code: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Uses the errors that Azure Files and FAT return."""
    monkeypatch.setattr(os, "link", refuse(code))
    storage = FolderStorage(tmp_path)
    assert [storage.put("a/b", data) for data in (b"first", b"second")] == [True, False]
    storage.copy("a/b", "c")
    storage.copy("a/b", "c")
    storage.delete("a/b")
    assert storage.read("c") == b"first"
    assert [path.name for path in tmp_path.rglob("*") if path.is_file()] == ["c"], "nothing is left beside it"


def test_storage_without_an_atomic_put_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "link", refuse(errno.EPERM))
    monkeypatch.setattr(ctypes, "CDLL", lambda *_, **__: object())  # a C library without renameat2
    with pytest.raises(StorageError, match="neither hard links nor rename with RENAME_NOREPLACE"):
        FolderStorage(tmp_path).put("a", b"1")
    assert list(tmp_path.iterdir()) == []


def test_remote_write_is_visible_despite_nfs_negative_caching(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """NFS revalidates a missing name when its folder is opened."""
    storage = FolderStorage(tmp_path)
    storage.put("jobs/j/result", b"done")
    believed = {"jobs", "jobs/j", "jobs/j/result"}
    opened = os.open
    read = Path.read_bytes

    def looks_up(path: Path) -> None:
        if any(str(part.relative_to(tmp_path)) in believed for part in (path, *path.parents[:-1]) if part > tmp_path):
            raise FileNotFoundError(path)

    def opens(path: Path, flags: int) -> int:
        looks_up(Path(path))
        inside = str(Path(path).relative_to(tmp_path))
        believed.difference_update({item for item in believed if str(Path(item).parent) == inside})
        return opened(path, flags)

    def reads(path: Path) -> bytes:
        looks_up(path)
        return read(path)

    monkeypatch.setattr(os, "open", opens)
    monkeypatch.setattr(Path, "read_bytes", reads)
    assert storage.read("jobs/j/result") == b"done"
    assert storage.read("jobs/k/result") is None


@pytest.mark.parametrize("is_ordinary", [True, False])
def test_joining_rank_lowers_its_priority_only_if_reversible(
    is_ordinary: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if is_ordinary:
        monkeypatch.setattr(os, "setpriority", refuse(errno.EACCES))
    usual = os.getpriority(os.PRIO_PROCESS, 0)
    gives_way = can_restore_priority()
    assert not (is_ordinary and gives_way)
    asked: list[Fork] = []
    monkeypatch.setattr(process, "fork", lambda fork, *_: asked.append(fork) or Forked(os.getpid(), socket.socket()))
    spawn("m", tmp_path, {}, ForkServers(tmp_path), gives_way=True).close()
    assert (asked[0].niceness > 0) == gives_way
    assert os.getpriority(os.PRIO_PROCESS, 0) == usual, "the host itself stays as it was"


def test_failure_before_loading_the_program_is_not_a_user_error() -> None:
    def kind(state: str) -> str:
        channel = SimpleNamespace(report=RankReport(state=state))
        return _failure(OSError(errno.EMFILE, "Too many open files"), channel, "").kind  # type: ignore[arg-type]

    assert [kind(state) for state in ("importing", "building", "training")] == ["storage", "user", "step"]


def test_repeated_mindspore_messages_are_deduplicated() -> None:
    error = ProgramError("the loss f returns a dict")
    error.__cause__ = TypeError("Muster: the loss f returns a dict\n\n------\n- C++ Call Stack")
    channel = SimpleNamespace(report=RankReport(state="compiling"))
    assert _failure(error, channel, "").summary == "the loss f returns a dict"  # type: ignore[arg-type]


@pytest.mark.mindspore
def test_bfloat16_round_trips() -> None:
    """Runs in a subprocess, because importing MindSpore affects libraries that are imported later."""
    code = """
import mindspore as ms, numpy as np
from workers.numerics.state import State
from workers.common.storage.checkpoints.tensors import is_float, pack, unpack
half = ms.Tensor(np.arange(6).reshape(2, 3) / 3, ms.bfloat16).asnumpy()
state = State({"half": half, "one": np.ones(1)}, ("half",))
before = state.digest()
back = unpack(pack(state.copy()))
half[...] = 0
state.write(back)
print(state.digest() == before, back["half"].dtype == half.dtype, is_float(half), half.astype(np.float32)[1, 2])
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False, cwd=ROOT)
    assert done.stdout.split() == ["True", "True", "True", "1.6640625"], done.stderr


def test_barriers_separate_the_generation_mark_from_the_data(monkeypatch):
    own = memory.SharedMemory()
    seen = []
    peer = PeerMemory(own.place)
    monkeypatch.setattr(memory, "order_memory", lambda: seen.append(memory.TERM.unpack_from(own._head, memory.TERM_AT)))
    own.set_generation(7)
    assert seen == [(7,)], "the barrier follows the store"
    monkeypatch.setattr(memory, "order_memory", lambda: memory.TERM.pack_into(own._head, memory.TERM_AT, 0))
    assert not peer.is_valid(7), "the load follows the barrier"


def test_a_short_tcp_state_does_not_mean_silence():
    assert not is_silent(SimpleNamespace(getsockopt=lambda *_: b"\xff" * 4))
