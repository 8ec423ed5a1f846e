"""Buffering and delivery of a host's records."""

import os
import socket
import threading
from types import SimpleNamespace

from service.control.effects import work_of
from tests.support.builders import job
from tests.support.eventually import eventually
from workers.common.wire.protocol import MAX_FRAME, encode
from workers.common.wire.reports import Record
from workers.host.outbox import MAX_BATCH_RECORDS, Outbox
from workers.host.output import Output
from workers.host.supervised_rank import SupervisedRank
from workers.rank.host_channel import HostChannel


def drained(box: Outbox) -> list[int]:
    """The steps of all records, taken as the control plane does; each batch must fit a frame."""
    last = 0
    steps = list[int]()
    while (batch := box.after(last)).records:
        assert len(encode(batch)) < MAX_FRAME
        steps += [record.step for record in batch.records]
        last = batch.last
    return steps


def test_long_unicode_lines_fit_into_batches() -> None:
    box = Outbox()
    box.add(
        tuple(Record("line", 1, number, "\N{REPLACEMENT CHARACTER}" * 4000, 0.0) for number in range(MAX_BATCH_RECORDS))
    )
    assert drained(box) == list(range(MAX_BATCH_RECORDS))


def test_oversized_record_is_sent_alone() -> None:
    box = Outbox()
    box.add((Record("line", 1, 1, "x" * 3_000_000, 0.0), Record("line", 1, 2, "x", 0.0)))
    assert drained(box) == [1, 2]


def test_a_rank_waits_for_a_full_outbox_and_loses_nothing(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr("workers.host.outbox.MAX_PENDING_BYTES", 50_000)
    monkeypatch.setattr("workers.rank.host_channel.MAX_UNSENT_BYTES", 50_000)
    steps = 100
    hosts_end, ranks_end = socket.socketpair()
    ranks_end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 50_000)
    box = Outbox()
    process = SimpleNamespace(channel=hosts_end, pid=os.getpid(), output=Output(tmp_path / "output"))
    supervised = SupervisedRank(process, work_of(job(), 1, str(tmp_path)), box, lambda *_: None)
    channel = HostChannel(ranks_end, lambda: None)

    def train():
        with ranks_end:
            for step in range(steps):
                channel.record(Record("fingerprint", 1, step, "x" * 10_000, 0.0))
                channel.update_report(state="training", step=step)
            channel.flush()

    rank, host = (threading.Thread(target=target, daemon=True) for target in (train, supervised._listen))
    with hosts_end:
        rank.start()
        host.start()
        eventually(lambda: len(box) >= 5)
        monitor = threading.Thread(target=supervised._take_lines, daemon=True)
        monitor.start()
        rank.join(0.1)
        assert (len(box) <= 10, channel.report.step < steps // 2) == (True, True)
        assert monitor.is_alive(), "hang detection is suspended"
        received = []
        while len(received) < steps:
            received.extend(eventually(lambda: box.after(len(received)).records))
        box.after(steps)
        for thread in (rank, host, monitor):
            thread.join()
    assert [record.step for record in received] == list(range(steps))


def test_closing_an_outbox_ends_the_wait(monkeypatch) -> None:
    monkeypatch.setattr("workers.host.outbox.MAX_PENDING_BYTES", 0)
    box = Outbox()
    adder = threading.Thread(target=box.add, args=((Record("line", 1, 1, "x", 0.0),),), daemon=True)
    adder.start()
    eventually(lambda: len(box))
    box.close()
    eventually(lambda: not adder.is_alive())
    assert drained(box) == [1]
