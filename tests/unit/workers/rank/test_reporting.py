"""Step metrics are reported redundantly and survive the loss of the reporting ranks."""

from types import SimpleNamespace
from typing import Any

from workers.common.wire.headers import Header
from workers.common.wire.reports import RankReport, Record
from workers.numerics.sampling import Sampling
from workers.rank.telemetry.reporting import MAX_REPORTERS, Reporting, is_reporter

MANY = 40


class Channel:
    """Records a rank's messages."""

    def __init__(self) -> None:
        self.recorded: list[Record] = []
        self.report = RankReport()

    def record(self, *records: Record) -> None:
        self.recorded += records

    def update_report(self, **fields: Any) -> None:
        pass


def reporting() -> tuple[Reporting, Channel]:
    channel = Channel()
    saving: Any = SimpleNamespace(add_record=lambda record: None, take_published=lambda step: None, published=0)
    return Reporting(channel, saving, Sampling(100, 4, 5, 0), ()), channel  # type: ignore[arg-type]


def at(step: int) -> tuple[Header, ...]:
    """Return the headers of members that have all applied the given number of steps."""
    return (Header(step, step, 1, False, b"", ()),) * 2


def loss(step: int) -> Record:
    return Record("metric", 1, step, "loss", 0.5)


def test_large_groups_report_from_a_spread_out_subset() -> None:
    assert all(is_reporter(rank, MAX_REPORTERS) for rank in range(MAX_REPORTERS))
    assert [rank for rank in range(MANY) if is_reporter(rank, MANY)] == list(range(0, MANY, 3))


def test_metric_survives_the_loss_of_its_reporters() -> None:
    """Rank 1 of a large group has seen step 7 committed, and its designated reporter is lost before reporting it."""
    rank, channel = reporting()
    rank.enter(6, 1, MANY)
    rank.defer(loss(7))
    rank.commit(at(7), 1, 7)
    assert channel.recorded == []
    rank.enter(7, 0, 2)
    rank.commit(at(7), 2, 7)
    assert channel.recorded == [loss(7)]


def test_metric_reported_by_others_is_discarded() -> None:
    rank, channel = reporting()
    rank.enter(6, 1, MANY)
    rank.defer(loss(7))
    rank.commit(at(7), 1, 7)
    rank.commit(at(8), 1, 8)
    assert (rank.pending(), channel.recorded) == ((), [])
