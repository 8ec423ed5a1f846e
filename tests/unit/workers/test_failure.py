"""A rank's failure report reaches its host, whatever its text contains."""

from workers.rank.rank_main import failure_of
from workers.wire.protocol import decode, encode
from workers.wire.reports import Failure


def test_a_name_that_is_no_utf_8_is_told() -> None:
    """As of files that were packed on a Chinese Windows."""
    failure = failure_of("user", "no such file: '\udcb2\udce2.csv'", "Traceback '\udcb2'", 3)
    assert decode(Failure, encode(failure)).summary == r"no such file: '\udcb2\udce2.csv'"
