"""SDK methods for teams and the scheduler's settings."""

from collections.abc import Mapping
from typing import Any, Literal, TypedDict

from ..connection import Connection, drop_none, quote_segment
from ..responses import SentenceParts
from .queue import Priority

Policy = Literal["elastic", "fifo"]
AmountChanges = Mapping[str, float | str | None]
"""Amounts by resource, such as {"npu": 8, "memory": "512GiB"}. None removes a resource."""


class Team(TypedDict):
    """A team's entitlement and current use. Amounts are by Ray resource name, with memory in bytes."""

    name: str
    quota: dict[str, float]
    """Guaranteed resources."""
    limits: dict[str, float]
    """Maximum resources, including borrowed ones. Other resources are unlimited."""
    weight: float
    max_priority: Priority
    allocated: dict[str, float]
    """Resources that the team's ranks reserve now."""
    borrowed: dict[str, float]
    """The part of `allocated` beyond the quota, for resources that any team's quota names."""
    waiting_jobs: int
    warnings: list[str]
    """Likely mistakes in the quota or the limits, given the cluster's current nodes."""
    warnings_parts: list[SentenceParts]


class SchedulerSettings(TypedDict):
    """The scheduler's settings. Durations are in seconds."""

    policy: Policy
    min_runtime: float
    """Time for which a job that resumed after a suspension trains before it can be suspended again."""
    half_life: float
    """Half-life of past usage in fair sharing."""


class TeamsMethods(Connection):
    """Methods of `Client` for teams and the scheduler's settings."""

    def teams(self) -> list[Team]:
        """List your teams. An operator gets all teams."""
        return self._call("GET", "/v1/teams")["items"]

    def team(self, name: str) -> Team:
        """Get a team."""
        return self._call("GET", _team_path(name))

    def create_team(
        self,
        name: str,
        *,
        quota: AmountChanges | None = None,
        limits: AmountChanges | None = None,
        weight: float | None = None,
        max_priority: Priority | None = None,
    ) -> Team:
        """Create a team (operators only). Amounts are written as {"npu": 8, "memory": "512GiB"}."""
        body = _build_settings(quota, limits, weight, max_priority)
        return self._call("PUT", _team_path(name), params={"replace": False}, json=body)

    def update_team(
        self,
        name: str,
        *,
        quota: AmountChanges | None = None,
        limits: AmountChanges | None = None,
        weight: float | None = None,
        max_priority: Priority | None = None,
    ) -> Team:
        """Change the given settings of a team (operators only).

        `quota` and `limits` change only the resources that they name. {"npu": None} removes one, and {} removes all.
        """
        body = _build_settings(quota, limits, weight, max_priority)
        return self._call("PATCH", _team_path(name), json=body)

    def delete_team(self, name: str) -> None:
        """Delete a team without jobs, and its memberships, secrets, webhooks and retention rules (operators only)."""
        self._send("DELETE", _team_path(name))

    def scheduler(self) -> SchedulerSettings:
        """Get the scheduler's settings."""
        return self._call("GET", "/v1/scheduler")

    def configure_scheduler(
        self,
        *,
        policy: Policy | None = None,
        min_runtime: float | str | None = None,
        half_life: float | str | None = None,
    ) -> SchedulerSettings:
        """Change the given scheduler settings (operators only). Durations are seconds, or strings such as "7d"."""
        body = drop_none(policy=policy, min_runtime=min_runtime, half_life=half_life)
        return self._call("PATCH", "/v1/scheduler", json=body)


def _team_path(name: str) -> str:
    if name in ("", ".", "..") or "/" in name:  # the URL would name another route
        raise ValueError(f"{name!r} is not a team name; use letters, digits, '-', '_' and '.'")
    return f"/v1/teams/{quote_segment(name)}"


def _build_settings(
    quota: AmountChanges | None, limits: AmountChanges | None, weight: float | None, max_priority: Priority | None
) -> dict[str, Any]:
    amounts = {name: dict(given) or None for name, given in drop_none(quota=quota, limits=limits).items()}
    return amounts | drop_none(weight=weight, max_priority=max_priority)
