"""SDK methods for usage reports."""

from datetime import date
from typing import Literal, TypedDict

from ..connection import Connection, drop_none
from ..responses import Timestamp

Grouping = Literal["team", "user", "job"]
Time = date | str
"""A date or time (UTC unless it has a zone), the same in ISO 8601, or a duration before now such as "30d"."""


class UsageRow(TypedDict):
    """The resources that a team, a user within a team, or a job reserved. Keys finer than the grouping are None."""

    team: str
    user: str | None
    job: str | None
    name: str | None
    """The job's name."""
    npu_hours: float
    gpu_hours: float
    cpu_hours: float
    memory_gib_hours: float
    custom_hours: dict[str, float]
    """Hours of each custom resource."""


class UsageReport(TypedDict):
    """Usage from `since` (None: the first record) up to, but excluding, `until`."""

    since: Timestamp | None
    until: Timestamp
    by: Grouping
    items: list[UsageRow]


class ReservedSeries(TypedDict):
    """A team's mean reservation of one resource per bucket. The team None is the sum of all other teams."""

    team: str | None
    resource: str
    values: list[float]


class UsageHistory(TypedDict):
    """Means per bucket, by Ray resource name, with memory in bytes. A capacity that was not recorded is None."""

    since: Timestamp
    bucket_seconds: float
    reserved: list[ReservedSeries]
    capacity: dict[str, list[float | None]]


class UsageMethods(Connection):
    """Methods of `Client` for usage reports."""

    def usage(
        self, *, since: Time | None = None, until: Time | None = None, by: Grouping = "user", team: str | None = None
    ) -> UsageReport:
        """Get the resource-hours of your teams, or of one team.

        `since` and `until` are dates or times (UTC unless they have a zone), or durations before now such as "30d".
        """
        return self._call("GET", "/v1/usage", params=_build_query(since, until, by, team))

    def usage_csv(
        self, *, since: Time | None = None, until: Time | None = None, by: Grouping = "user", team: str | None = None
    ) -> bytes:
        """Get the report of `usage` as a CSV file, in UTF-8 with a byte order mark."""
        return self._send("GET", "/v1/usage", params=_build_query(since, until, by, team) | {"format": "csv"}).content

    def usage_history(
        self, *, since: Time | None = None, until: Time | None = None, team: str | None = None, buckets: int = 120
    ) -> UsageHistory:
        """Get the teams' reserved resources and the cluster's capacity in `buckets` equal parts of a period."""
        query = _build_query(since, until, None, team) | {"buckets": buckets}
        return self._call("GET", "/v1/usage/history", params=query)


def _build_query(since: Time | None, until: Time | None, by: Grouping | None, team: str | None) -> dict[str, str]:
    given = drop_none(since=since, until=until, by=by, team=team)
    return {name: value.isoformat() if isinstance(value, date) else value for name, value in given.items()}
