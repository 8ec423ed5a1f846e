"""A host rejects commands of stale controllers, and reports how its rank exited."""

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

from service.control.effects import work_of
from tests.support.builders import job
from tests.support.eventually import eventually
from workers.common.wire.activity import Activity, ActivityPage
from workers.common.wire.features import Feature
from workers.common.wire.frames import send_frame
from workers.common.wire.protocol import Layout, MemoryBudget, Plan, Prepare, decode, encode
from workers.common.wire.reports import Exit, HostReport, RankReport, Refused
from workers.host.outbox import Outbox
from workers.host.output import Output
from workers.host.process import RankProcess
from workers.host.rank_host import RankHost
from workers.host.supervised_rank import SupervisedRank

FORKS = """
import os, sys, time
if os.fork() == 0:
    time.sleep(600)
os._exit(7)
"""


def test_rank_exit_is_detected_while_a_forked_child_lives(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The child holds the rank's end of the channel, which never closes."""
    mine, theirs = socket.socketpair()
    log = tmp_path / "output.log"
    with theirs, log.open("wb") as output:
        command = [sys.executable, "-c", FORKS]
        popen = subprocess.Popen(command, pass_fds=(theirs.fileno(),), stdout=output, process_group=0)
    ended = SimpleNamespace(close=lambda: None)
    forked = SimpleNamespace(
        pid=popen.pid, server=ended, wait=lambda limit: popen.wait() if limit is None else popen.poll()
    )
    process = RankProcess("", forked, mine, tmp_path, Output(log))  # type: ignore[arg-type]
    monkeypatch.setattr(RankHost, "_check_node_health", lambda self: None)
    kept = lambda self, work, folder: SupervisedRank(process, work, self._outbox, self._on_rank_update)  # noqa: E731
    monkeypatch.setattr(RankHost, "_start", kept)
    made = RankHost(encode(work_of(job(), 1, str(tmp_path))), "n", str(tmp_path), ())
    try:
        found = eventually(lambda: decode(HostReport, made.report(0, 0.1)).exit)
        assert found is not None
        assert found.code == 7
    finally:
        os.killpg(popen.pid, signal.SIGKILL)


def test_step_of_a_dead_rank_is_known(tmp_path: Path) -> None:
    """The step distinguishes a program that fails twice at the same point from a node that kills ranks."""
    mine, theirs = socket.socketpair()
    with theirs:
        send_frame(theirs, b"R" + encode(RankReport(state="training", applied=3)))
    ActivityPage(tmp_path / "phase").enter(Activity.COMPUTE, 7)
    output = SimpleNamespace(take=lambda limit, is_over: [])
    process = SimpleNamespace(
        channel=mine,
        folder=tmp_path,
        pid=os.getpid(),
        output=output,
        kernel_cache=None,
        wait=lambda: Exit(None, 11, False, ""),
        close=mine.close,
    )
    kept = SupervisedRank(process, work_of(job(), 1, str(tmp_path)), Outbox(), lambda rank, is_update: None)  # type: ignore[arg-type]
    kept.run()
    assert (kept.report.applied, kept.exit) == (7, Exit(None, 11, False, ""))


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[RankHost]:
    """A host whose rank takes commands and does nothing."""
    monkeypatch.setattr(RankHost, "_run", lambda self, earlier: None)
    made = RankHost(encode(work_of(job(), 1, str(tmp_path))), "n", str(tmp_path), ())
    mine, theirs = socket.socketpair()
    with closing(mine), closing(theirs):
        made._rank = SimpleNamespace(process=SimpleNamespace(channel=mine))  # type: ignore[assignment]
        yield made


def test_npu_host_has_no_standby_process(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(RankHost, "_run", lambda self, earlier: None)
    for npu, execution, expected in ((0, "graph", True), (1, "graph", False), (1, "blocks", True)):
        work = msgspec.structs.replace(work_of(job(), 1, str(tmp_path)), npu=npu, execution=execution)
        made = RankHost(encode(work), "n", str(tmp_path), ())
        assert (Feature.STANDBY in decode(HostReport, made.report(0, 0.1)).features) is expected


def test_a_standby_is_checked_as_the_first_rank_of_its_layout(host, monkeypatch):
    started = []
    monkeypatch.setattr(host, "_run_standby", started.append)
    host._work = msgspec.structs.replace(host._work, memory=MemoryBudget(is_admitted=True))
    host.tell(encode(Prepare(1, 1, Layout(stages=2), 0)))
    [work] = eventually(lambda: started)
    assert (work.layout.stages, work.memory.is_admitted) == (2, False)


def send_plan(host: RankHost, term: int, generation: int) -> str:
    answer = host.tell(encode(Plan("j1", generation, term, (), "", None)))
    return "" if answer is None else decode(Refused, answer).why


def test_the_gateway_learns_the_last_lineage_number_from_a_plan(host):
    reserved = []
    host._gateway = SimpleNamespace(reserve_numbers=reserved.append)
    host.tell(encode(Plan("j1", 1, 1, (), "", None, last_number=7)))
    assert reserved == [7]


def test_commands_of_a_deposed_controller_are_rejected(host: RankHost) -> None:
    assert send_plan(host, 5, 2) == ""
    assert "has seen (5, 2)" in send_plan(host, 4, 3), "an older term"
    assert "has seen (5, 2)" in send_plan(host, 5, 1), "an older generation"
    assert send_plan(host, 6, 3) == ""
