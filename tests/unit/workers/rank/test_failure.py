"""A rank's failure report reaches its host, whatever its text contains."""

from workers.common.wire.protocol import decode, encode
from workers.common.wire.reports import Failure
from workers.rank.rank_main import failure_of


def test_non_utf8_name_is_reported() -> None:
    """Such names occur in archives created on Chinese Windows."""
    failure = failure_of("user", "no such file: '\udcb2\udce2.csv'", "Traceback '\udcb2'", 3)
    assert decode(Failure, encode(failure)).summary == r"no such file: '\udcb2\udce2.csv'"
