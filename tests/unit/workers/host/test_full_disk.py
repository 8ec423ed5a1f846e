"""Hosts and ranks on a full, read-only or exhausted disk."""

import errno
import os
import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from service.control.effects import work_of
from tests.support.builders import job
from tests.support.disks import full, needs_mounts, read_only, small_disk
from tests.support.eventually import eventually
from workers.common.errors import DiskUnwritable
from workers.common.messages.reason import NOTHING, Reason, kinds_in
from workers.common.storage import retrying
from workers.common.storage.checkpoints.lineage import put_result, read_result
from workers.common.storage.disks import probe_disk
from workers.common.storage.folder import FolderStorage
from workers.common.wire.activity import Activity, ActivityPage, provide_page, read_page
from workers.common.wire.frames import send_frame
from workers.common.wire.protocol import decode, encode
from workers.common.wire.reports import Exit, Failure, HostReport, RankReport
from workers.host import hang_evidence, host, supervised_rank
from workers.host.disk_faults import attribute_crash, attribute_failure
from workers.host.gateway import Gateway
from workers.host.outbox import Outbox
from workers.host.output import Output
from workers.host.rank_host import RankHost

FULL = Reason.of("disk_full", folder="/scratch")
NO_SPACE = "OSError: [Errno 28] No space left on device"
WRITE_PAGE = """
import pathlib, sys
from workers.common.wire.activity import Activity, ActivityPage
ActivityPage(pathlib.Path(sys.argv[1])).enter(Activity.APPLY, 7)
"""


@pytest.fixture
def disk(monkeypatch):
    for module in (retrying, host):
        monkeypatch.setattr(module, "RETRY_SECONDS", 0.01)
    monkeypatch.setattr(retrying.DELAYS, "handler", retrying.DELAYS.handler)
    with small_disk(4) as folder:
        yield folder


@pytest.fixture(params=[(full, "disk_full"), (read_only, "disk_read_only")], ids=["full", "read-only"])
def fault(request):
    """A context that makes a disk unwritable, and the code of that cause."""
    return request.param


def test_an_exhausted_quota_is_named(tmp_path, monkeypatch):
    def refuse(*_):
        raise OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))

    assert (probe_disk(tmp_path / "missing"), [*tmp_path.iterdir()]) == ("", [])
    for name in ("posix_fallocate", "fsync"):
        monkeypatch.setattr(os, name, refuse)
    assert probe_disk(tmp_path).parts == {"kind": "disk_quota", "values": {"folder": str(tmp_path)}}
    with pytest.raises(DiskUnwritable, match=f"the disk quota for {tmp_path} is full"):
        FolderStorage(tmp_path).put("key", b"data")


@needs_mounts
@pytest.mark.parametrize("is_isolated", [False, True])
def test_the_end_record_waits_for_the_disk(disk, tmp_path, fault, is_isolated):
    block, code = fault
    gateway = Gateway(FolderStorage(disk), work_of(job(), 1, str(disk)), tmp_path / "socket")
    storage = retrying.open_job_storage(gateway.root if is_isolated else str(disk))
    delays = []
    retrying.DELAYS.handler = lambda why, request: delays.append(why)
    result = {"steps": 3, "samples": 9, "evaluation": {}, "weights_sha256": "", "ledger": "", "checkpoint": 1}
    with ThreadPoolExecutor() as pool, block(disk):
        writing = pool.submit(put_result, storage, "j1", result)
        eventually(lambda: delays or writing.done())
    gateway.close()
    assert ([kinds_in(why) for why in delays], storage.is_remote) == ([{code}, set()], False)
    assert read_result(FolderStorage(disk), "j1") == result | {"job": "j1"}


@needs_mounts
@pytest.mark.parametrize("is_joining", [False, True])
def test_a_launch_waits_for_the_disk_unless_the_rank_joins(disk, tmp_path, fault, is_joining, monkeypatch):
    block, code = fault
    monkeypatch.setattr(RankHost, "_start", lambda *_: SimpleNamespace(run=lambda: None))
    work = work_of(job(), 1, str(tmp_path), is_newcomer=is_joining)

    def read_report():
        return decode(HostReport, made.report(0, 0))

    with block(disk):
        made = RankHost(encode(work), "n", str(disk), ())
        cause = eventually(lambda: (rank := read_report().rank).trouble or (rank.failure and rank.failure.summary))
    assert kinds_in(cause) >= {code, "failed_on_disk" if is_joining else "disk_awaited"}
    if not is_joining:
        eventually(made._has_started)
        assert (read_report().rank, read_report().health.wrong) == (RankReport(), "")


@needs_mounts
def test_the_activity_page_needs_no_disk(disk, fault):
    with provide_page(disk / "phase"), fault[0](disk):
        subprocess.run([sys.executable, "-c", WRITE_PAGE, disk / "phase"], check=True)
        assert read_page(disk / "phase")[:2] == (Activity.APPLY, 7)
    assert [*disk.iterdir()] == []


def test_an_outdated_link_to_a_page_is_not_followed(tmp_path):
    (other := tmp_path / "other").write_text("a file that has the page's descriptor now")
    (tmp_path / "phase").symlink_to(other)
    ActivityPage(tmp_path / "phase").enter(Activity.SAVE, 3)
    assert (read_page(tmp_path / "phase")[:2], other.read_text()[:6]) == ((Activity.SAVE, 3), "a file")


@needs_mounts
@pytest.mark.parametrize("failure", [None, Failure("step", "RuntimeError: cannot dump the graph", "", 3)])
def test_a_host_reports_its_scratch_folder_and_attributes_a_failure_to_it(disk, fault, failure, monkeypatch):
    block, code = fault
    monkeypatch.setattr(supervised_rank, "RANK_POLL_SECONDS", 0.01)
    monkeypatch.setattr(supervised_rank, "MEASURE_SECONDS", 0.01)
    (disk / "output.log").write_text("a line\n" * 1000)
    mine, theirs = socket.socketpair()
    process = SimpleNamespace(
        channel=mine,
        folder=disk,
        pid=os.getpid(),
        output=Output(disk / "output.log"),
        kernel_cache=None,
        close=mine.close,
        has_ended=bool,
        expire_low_priority=bool,
        wait=lambda: Exit(None, signal.SIGBUS, False, ""),
    )
    outbox = Outbox()
    rank = supervised_rank.SupervisedRank(process, work_of(job(), 1, "s3://bucket"), outbox, lambda *_: None)
    with ExitStack() as stack:
        stack.enter_context(block(disk))
        stack.enter_context(ThreadPoolExecutor()).submit(rank.run)
        stack.enter_context(theirs)
        assert kinds_in(eventually(lambda: rank.report.trouble)) == {"scratch_unwritable", code}
        assert eventually(lambda: rank.usage).disk_size == 4 << 20
        send_frame(theirs, b"R" + encode(RankReport("failed" if failure else "training", failure=failure)))
    assert kinds_in(rank.report.failure.summary) >= {"failed_on_disk", code}
    lines = [record.name for record in outbox.after(0).records]
    assert (lines.count("a line"), sum("output may be lost" in line for line in lines)) == (1000, 1)


@pytest.mark.parametrize(
    ("kind", "text", "problem", "is_attributed"),
    [
        ("user", "ValueError", FULL, True),
        ("storage", NO_SPACE, NOTHING, True),
        ("user", NO_SPACE, NOTHING, False),  # the program wrote to a disk of its own
        ("storage", "[Errno 30] Read-only file system", NOTHING, False),  # a wrong setting must fail the job
        ("corruption", "audit", FULL, False),
        ("muster", "the ranks' states differ", FULL, False),
    ],
)
def test_only_what_a_disk_can_cause_is_attributed_to_it(kind, text, problem, is_attributed):
    failure = attribute_failure(Failure(kind, text, "", 3), problem, is_own_write=kind == "storage")
    assert ("failed_on_disk" in kinds_in(failure.summary), text in failure.summary) == (is_attributed, True)


def test_a_killed_rank_is_not_attributed_to_the_disk():
    assert attribute_crash(Exit(None, signal.SIGKILL, True, ""), FULL, 3) is None
    assert attribute_crash(Exit(None, signal.SIGSEGV, False, ""), NOTHING, 3) is None


@pytest.mark.parametrize(
    ("trouble", "is_hung"),
    [(FULL, False), (Reason.of("data_awaited", origin="", why=""), False), (Reason.of("storage_slow"), True)],
)
def test_a_wait_for_the_disk_or_the_data_is_no_hang(tmp_path, monkeypatch, trouble, is_hung):
    clock = iter(range(1000))
    monkeypatch.setattr(hang_evidence, "time", SimpleNamespace(monotonic=lambda: next(clock)))
    monkeypatch.setattr(hang_evidence, "_stack", lambda pid: "")
    ActivityPage(tmp_path / "phase").enter(Activity.EVALUATE, 7)
    process = SimpleNamespace(folder=tmp_path, pid=os.getpid(), output=Output(tmp_path / "none"))
    watcher = hang_evidence.HangWatcher(process, 1.0)
    tree = hang_evidence.ProcessTree("S", 0, frozenset())
    report = replace(RankReport("evaluating"), trouble=trouble)
    assert any(watcher.sample(report, tree, is_compiling=False) for _ in range(100)) == is_hung


@needs_mounts
@pytest.mark.mindspore
def test_a_conformance_check_that_the_disk_cut_short_is_repeated(disk, monkeypatch):
    from workers.conformance import checker

    def check(*_):
        (disk / "verdict").write_text("passed")
        return checker.recordings.make_verdict("layout", "passed", NOTHING)

    delays = []
    retrying.DELAYS.handler = lambda why, request: delays.append(why)
    monkeypatch.setattr(checker, "check_recording", check)
    monkeypatch.chdir(disk)
    made = checker.Checker(replace(work_of(job(), 1, str(disk)), conformance="on"), None, FolderStorage(disk), print)
    with ThreadPoolExecutor() as pool, full(disk):
        verdict = pool.submit(made._check, "evidence/layout/1-0")
        eventually(lambda: delays or verdict.done())
    assert verdict.result().outcome == "passed"
