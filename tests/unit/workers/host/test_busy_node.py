"""Timing and process priorities on a busy node."""

import os
import socket
import subprocess
import threading
from types import SimpleNamespace

import pytest

from service.control.effects import work_of
from tests.support.builders import job
from tests.support.eventually import eventually
from workers.host import process, supervised_rank
from workers.host.forking import Forked, ForkServers
from workers.host.outbox import Outbox
from workers.rank.profiling import interleaved_timing


@pytest.mark.parametrize("cost", [0.002, 0.7], ids=["short", "long"])
@pytest.mark.parametrize("change_at", [0.01, 0.8, 1.5, 2.9, 12.0])
@pytest.mark.parametrize("slowdowns", [(7, 1), (1, 7)], ids=["load ends", "load starts"])
def test_a_change_of_load_does_not_change_the_ratio(monkeypatch, cost, change_at, slowdowns):
    clock = SimpleNamespace(now=0.0, perf_counter=lambda: clock.now)
    monkeypatch.setattr(interleaved_timing, "time", clock)

    def compute(seconds):
        clock.now += seconds * slowdowns[clock.now >= change_at]

    whole, part = interleaved_timing.time_interleaved([lambda: compute(cost), lambda: compute(0.6 * cost)], 3.0)
    assert part / whole == pytest.approx(0.6)


@pytest.mark.skipif(
    not process.can_restore_priority(), reason="ranks start at a low priority only where it can be raised again"
)
def test_the_low_priority_of_a_rank_that_is_not_ready_expires(tmp_path, monkeypatch):
    rank = subprocess.Popen(["sleep", "60"], process_group=0)
    loader = subprocess.Popen(["sleep", "60"], process_group=rank.pid)
    server, client = socket.socketpair()
    channels = []

    def fork(request, descriptors, *_):
        os.setpriority(os.PRIO_PGRP, rank.pid, os.nice(0) + request.niceness)
        channels.append(os.dup(descriptors[0]))
        return Forked(rank.pid, client)

    def read_niceness():
        return {os.getpriority(os.PRIO_PROCESS, each.pid) - os.nice(0) for each in (rank, loader)}

    monkeypatch.setattr(process, "fork", fork)
    monkeypatch.setattr(process, "LOW_PRIORITY_SECONDS", 0.02)
    monkeypatch.setattr(supervised_rank, "RANK_POLL_SECONDS", 0.01)
    started = process.spawn("m", tmp_path, {}, ForkServers(tmp_path), gives_way=True)
    before = read_niceness()
    kept = supervised_rank.SupervisedRank(started, work_of(job(), 1, str(tmp_path)), Outbox(), lambda *_: None)
    host = threading.Thread(target=kept.run)
    host.start()
    try:
        assert 0 not in before
        eventually(lambda: read_niceness() == {0})
    finally:
        for each in (rank, loader):
            each.kill()
            each.wait()
        server.send(b"0")
        os.close(channels[0])
        host.join()
        server.close()
