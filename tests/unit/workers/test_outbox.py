"""Buffering and delivery of a host's records."""

from workers.host.outbox import MAX_BATCH_RECORDS, Outbox
from workers.wire.protocol import MAX_FRAME, encode
from workers.wire.reports import Record


def drained(box: Outbox) -> list[int]:
    """The steps of all records, taken as the control plane does; each batch must fit a frame."""
    last, steps = 0, list[int]()
    while (batch := box.after(last)).records:
        assert len(encode(batch)) < MAX_FRAME
        steps += [record.step for record in batch.records]
        last = batch.last
    return steps


def test_long_lines_in_any_script_come_in_batches_that_fit() -> None:
    box = Outbox()
    box.add(
        tuple(Record("line", 1, number, "\N{REPLACEMENT CHARACTER}" * 4000, 0.0) for number in range(MAX_BATCH_RECORDS))
    )
    assert drained(box) == list(range(MAX_BATCH_RECORDS))


def test_one_record_above_the_bound_of_a_batch_comes_alone() -> None:
    box = Outbox()
    box.add((Record("line", 1, 1, "x" * 3_000_000, 0.0), Record("line", 1, 2, "x", 0.0)))
    assert drained(box) == [1, 2]
