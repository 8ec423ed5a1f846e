"""Endpoints for usage reports."""

from datetime import UTC, datetime
from typing import Annotated, Literal

from fastapi import APIRouter, Query, Response
from pydantic import BaseModel

from api.csv_text import format_csv
from api.rest.access import Caller, Principal
from api.rest.backend import Back
from api.rest.problems import describe_response
from api.rest.response_types import derive_model
from api.rest.times import parse_time
from api.sdk import usage as sdk
from service.backend import Backend
from service.control.state.teams import Amounts
from service.errors import InvalidFields
from service.store.resources.time_buckets import TimeBuckets
from service.store.resources.usage import GROUP_COLUMNS, Grouping
from workers.common.messages.reason import Reason
from workers.common.spec.errors import field_error
from workers.common.spec.quantities import STANDARD_RESOURCES

router = APIRouter()
EPOCH = datetime.fromtimestamp(0, UTC)
KEYS = ("team", "user", "job", "name")
"""The report's names for GROUP_COLUMNS."""
HOURS = {
    "npu_hours": ("NPU", 1),
    "gpu_hours": ("GPU", 1),
    "cpu_hours": ("CPU", 1),
    "memory_gib_hours": ("memory", 1 << 30),
}
"""The resource and unit of each standard column."""
TIME_FORMATS = "a date (2026-01-31), an ISO 8601 time (2026-01-31T08:00:00+08:00) or a duration before now (30d)"
INVALID_TIME = Reason.of("time_period_invalid")
Time = Annotated[str | None, Query(max_length=64, description=f"{TIME_FORMATS}; UTC unless it has a zone")]


class UsageRowView(derive_model(sdk.UsageRow)):  # type: ignore[misc]
    """The resources that a team, a user within a team, or a job reserved. `name` is the job's name."""


class UsageView(BaseModel):
    """Usage from `since` (null: the first record) up to, but excluding, `until`."""

    since: datetime | None
    until: datetime
    by: Grouping
    items: list[UsageRowView]


class ReservedView(derive_model(sdk.ReservedSeries)):  # type: ignore[misc]
    """A team's mean reservation of one resource per bucket. A null `team` is the sum of all other teams."""


class UsageHistoryView(BaseModel):
    """Means per bucket, by Ray resource name, with memory in bytes. A capacity that was not recorded is null."""

    since: datetime
    bucket_seconds: float
    reserved: list[ReservedView]
    capacity: dict[str, list[float | None]]


@router.get("/v1/usage", response_model=UsageView, responses=describe_response("text/csv", "The usage report"))
def get_usage(
    back: Back,
    caller: Caller,
    since: Time = None,
    until: Time = None,
    by: Grouping = "user",
    team: Annotated[str | None, Query(description="only this team's usage")] = None,
    format: Literal["json", "csv"] = "json",
) -> UsageView | Response:
    """Get the resource-hours of the caller's teams, including deleted jobs. Running ranks count up to now."""
    now = back.now()
    start, end = _parse_period(since, until, now)
    usage = back.usage.sum_usage(by, start or EPOCH, end, now, _select_teams(back, caller, team))
    report = UsageView(since=start, until=end, by=by, items=[_build_row(key, usage[key]) for key in sorted(usage)])
    if format == "json":
        return report
    headers = {"Content-Disposition": 'attachment; filename="usage.csv"'}
    return Response(_write_csv(report), media_type="text/csv", headers=headers)


@router.get("/v1/usage/history")
def get_usage_history(
    back: Back,
    caller: Caller,
    since: Time = None,
    until: Time = None,
    team: Annotated[str | None, Query(description="name only this team")] = None,
    buckets: Annotated[int, Query(ge=1, le=1000, description="number of equal parts of the period")] = 120,
) -> UsageHistoryView:
    """Get the teams' reserved resources and the cluster's capacity over time. Other teams are summed without a name."""
    now = back.now()
    start, end = _parse_period(since, until, now)
    start = start or min(end, datetime.fromtimestamp(back.usage.find_start(now), UTC))
    period = TimeBuckets(start.timestamp(), end.timestamp(), buckets)
    means = back.usage.load_history(period, now, _select_teams(back, caller, team))
    reserved = [ReservedView(team=name, resource=resource, values=values) for (name, resource), values in means.items()]
    reserved.sort(key=lambda series: (series.team is None, series.team, series.resource))
    capacity = back.capacity_history.load_history(period, now)
    return UsageHistoryView(since=start, bucket_seconds=period.width, reserved=reserved, capacity=capacity)


def _parse_period(since: str | None, until: str | None, now: datetime) -> tuple[datetime | None, datetime]:
    start = None if since is None else parse_time("since", since, now, INVALID_TIME)
    end = now if until is None else parse_time("until", until, now, INVALID_TIME)
    if start is not None and start >= end:
        end_name = "now" if until is None else "until"
        problem = Reason.of("time_not_before", field=end_name, then=f"{end:%Y-%m-%d %H:%M:%S}")
        raise InvalidFields(field_error("since", since, problem))
    return start, end


def _select_teams(back: Backend, caller: Principal, team: str | None) -> frozenset[str] | None:
    if team is None:
        return caller.visible_teams
    caller.require_member(team)
    if not back.usage.has_usage(team):  # a deleted team still has usage
        back.teams.get(team)
    return frozenset({team})


def _build_row(key: tuple[str, ...], seconds: Amounts) -> UsageRowView:
    names = dict.fromkeys(KEYS) | dict(zip(KEYS, key, strict=False))
    hours = {column: seconds.get(resource, 0.0) / unit / 3600 for column, (resource, unit) in HOURS.items()}
    custom = {name: value / 3600 for name, value in seconds.items() if name not in STANDARD_RESOURCES.values()}
    return UsageRowView(**names, **hours, custom_hours=custom)


def _write_csv(report: UsageView) -> bytes:
    """Return the report with a byte order mark, without which Excel does not read UTF-8."""
    keys = KEYS[: len(GROUP_COLUMNS[report.by])]
    custom = sorted({name for row in report.items for name in row.custom_hours})
    lines = [[*keys, *HOURS, *(f"custom_{name}_hours" for name in custom)]]
    for row in report.items:
        names = [getattr(row, key) for key in keys]
        hours = [getattr(row, column) for column in HOURS]
        hours += [row.custom_hours.get(name, 0.0) for name in custom]
        lines.append(names + [f"{value:.6f}" for value in hours])
    return format_csv(lines).encode("utf-8-sig")
