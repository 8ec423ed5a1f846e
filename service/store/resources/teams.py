"""The repository of teams and the scheduler's settings."""

from collections.abc import Callable
from dataclasses import asdict
from typing import Any

import sqlalchemy as sa
from sqlalchemy import Connection

from service.control.state.teams import DEFAULT_TEAM, Policy, SchedulerConfig, Team
from service.errors import Conflict, NotFound
from service.store import tables as t
from service.store.engine import reading, reporting_conflict, writing_in_turn
from service.store.repository import Repository
from service.store.resources.usage import recompute_means
from workers.common.messages.reason import Reason

# The controller executes these twice a second.
SETTINGS = sa.select(t.scheduler)
TEAMS = sa.select(t.teams).order_by(t.teams.c.name)

TEAM_NAMES = sa.select(t.teams.c.name)


class TeamStore(Repository):
    """Operators write these rows through the API, and the controller reads them."""

    def load_config(self) -> SchedulerConfig:
        """Return the scheduler's settings and all teams."""
        with reading(self._engine) as connection:
            row = connection.execute(SETTINGS).one()
            teams = {team["name"]: Team(**team) for team in connection.execute(TEAMS).mappings()}
        return SchedulerConfig(row.policy, row.min_runtime, row.half_life, teams)

    def configure(
        self, policy: Policy | None = None, min_runtime: float | None = None, half_life: float | None = None
    ) -> None:
        """Change the scheduler's settings that are not None."""
        given = {"policy": policy, "min_runtime": min_runtime, "half_life": half_life}
        with writing_in_turn(self._engine) as connection:
            old = connection.execute(SETTINGS.with_for_update()).one()
            if changes := {name: value for name, value in given.items() if value is not None}:
                connection.execute(sa.update(t.scheduler).values(changes))
            if half_life is not None and half_life != old.half_life:
                recompute_means(connection, half_life)

    def get(self, name: str) -> Team:
        """Return a team. Raises NotFound."""
        with reading(self._engine) as connection:
            return _load_team(connection, name, TEAMS)

    def create(self, team: Team) -> None:
        """Add a team. Raises Conflict if it exists."""
        with reporting_conflict(Reason.of("team_exists", team=team.name)), writing_in_turn(self._engine) as connection:
            connection.execute(sa.insert(t.teams).values(asdict(team)))

    def update(self, name: str, change: Callable[[Team], Team]) -> Team:
        """Atomically replace a team's settings with `change(team)`, and return them. Raises NotFound."""
        with writing_in_turn(self._engine) as connection:
            team = change(_load_team(connection, name, TEAMS.with_for_update()))
            connection.execute(sa.update(t.teams).where(t.teams.c.name == name).values(asdict(team)))
        return team

    def delete(self, name: str) -> None:
        """Delete a team and the rows that reference it. Raises NotFound, or Conflict if the team is in use."""
        if name == DEFAULT_TEAM:
            raise Conflict(Reason.of("team_is_default", team=name))
        with writing_in_turn(self._engine) as connection:
            _load_team(connection, name, TEAMS.with_for_update())
            if count := connection.scalar(sa.select(sa.func.count()).where(t.jobs.c.team == name)):
                jobs = "1 job" if count == 1 else f"{count} jobs"
                raise Conflict(Reason.of("team_has_jobs", team=name, jobs=jobs))
            connection.execute(sa.delete(t.teams).where(t.teams.c.name == name))


def require_team(connection: Connection, team: str, names: sa.Select[Any] = TEAM_NAMES) -> None:
    """Raise NotFound unless the team exists. To lock its row, pass TEAM_NAMES with a FOR UPDATE clause."""
    if connection.scalar(names.where(t.teams.c.name == team)) is None:
        raise NotFound(
            Reason.of("team_not_found", team=team).with_text(
                f"there is no team {team!r}; `muster team list` shows the teams"
            )
        )


def lock_team(connection: Connection, name: str) -> Team:
    """Return a team, and block its other writers, but no row that references it, until the transaction ends."""
    return _load_team(connection, name, TEAMS.with_for_update(key_share=True))


def _load_team(connection: Connection, name: str, teams: sa.Select[Any]) -> Team:
    row = connection.execute(teams.where(t.teams.c.name == name)).mappings().one_or_none()
    if row is None:
        raise NotFound(Reason.of("team_not_found", team=name))
    return Team(**row)
