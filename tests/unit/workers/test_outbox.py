"""Buffering and delivery of a host's records."""

from workers.common.wire.protocol import MAX_FRAME, encode
from workers.common.wire.reports import Record
from workers.host.outbox import MAX_BATCH_RECORDS, Outbox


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
