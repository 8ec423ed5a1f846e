"""Delivery of a rank's reports and records to its host."""

import socket
import threading
from collections.abc import Iterator

from workers.common.wire.frames import read_frame, unpack
from workers.common.wire.reports import Record
from workers.rank.host_channel import HostChannel


def metric(step: int) -> Record:
    return Record("metric", 1, step, "loss", 0.0)


class Interrupted(list[Record]):
    """Records that switch to another thread while they are being read."""

    def __init__(self, channel: HostChannel, record: Record) -> None:
        super().__init__()
        self.turn = threading.Thread(target=channel.record, args=(record,))

    def __iter__(self) -> Iterator[Record]:
        yield from super().__iter__()
        self.turn.start()
        self.turn.join(0.2)


def test_no_record_is_lost_between_two_threads() -> None:
    """The trainer adds records while the saver's thread reports a published checkpoint."""
    ours, theirs = socket.socketpair()
    with theirs:
        with ours:
            channel = HostChannel(ours, lambda: None)
            records = Interrupted(channel, metric(2))
            channel._records = records
            channel.record(metric(1))
            channel.flush()
            records.turn.join()
            channel.flush()
        came: list[int] = []
        while (frame := read_frame(theirs)) is not None:
            message = unpack(frame)
            came += [record.step for record in message] if isinstance(message, tuple) else []
    assert came == [1, 2]


def test_backlog_is_sent_in_frames_within_the_size_limit() -> None:
    ours, theirs = socket.socketpair()
    came: list[int] = []

    def listen() -> None:
        while (frame := read_frame(theirs)) is not None:
            message = unpack(frame)
            came.extend(record.step for record in message) if isinstance(message, tuple) else None

    with theirs:
        listener = threading.Thread(target=listen)
        listener.start()
        with ours:
            channel = HostChannel(ours, lambda: None)
            channel.record(*(Record("metric", 1, step, "m" * 100, 0.0) for step in range(200_000)))
            channel.flush()
        listener.join()
    assert came == list(range(200_000))
