"""The repository of retention rules, and of the clock and the jobs to which they apply."""

from collections.abc import Collection, Mapping
from dataclasses import asdict, dataclass, fields
from datetime import datetime
from http import HTTPStatus
from typing import Any

import sqlalchemy as sa
from sqlalchemy import Connection

from service.control.lifecycle.retention import KEEP_LABEL, ClusterRule, EndedJob, RetentionClock, RetentionLimits, Rule
from service.control.state.job import OVER, Phase
from service.errors import JobKept, NotFound
from service.store import tables as t
from service.store.access.audit_log import AuditLogEntry
from service.store.engine import reading, writing
from service.store.repository import Repository, lock_job, lock_job_if_exists
from service.store.tables.cleanup import housekeeping, pruned_jobs, retention_rules
from service.store.tables.identity import audit_log
from workers.common.messages.reason import Reason

RETENTION_USER = "retention"
IS_PRUNED = sa.exists().where(pruned_jobs.c.job == t.jobs.c.id)


@dataclass(frozen=True, slots=True)
class RetentionRules:
    """The cluster-wide default, and each team's own rule. None means that there is no such rule."""

    default: Rule | None
    teams: Mapping[str, Rule | None]

    def resolve(self, team: str | None) -> Rule:
        """Return the rule in effect for a team, or the default for None. A team's rule replaces all default periods."""
        return self.teams.get(team or "") or self.default or ClusterRule()

    def resolve_limits(self, team: str | None) -> RetentionLimits:
        """Return the limits in effect. Each comes from the team's rule, else from the default, else is built in."""
        rules = (self.default, self.resolve(team))
        names = [field.name for field in fields(RetentionLimits)]
        limits = {name: value for rule in rules for name in names if (value := getattr(rule, name, None))}
        return RetentionLimits(**limits)


class RetentionStore(Repository):
    """The API writes the rules, and housekeeping applies them."""

    def load_rules(self) -> RetentionRules:
        """Return all rules."""
        wanted = sa.select(t.teams.c.name, retention_rules.c.rule).outerjoin(retention_rules)
        with reading(self._engine) as connection:
            teams = {row.name: _parse_rule(row.rule) for row in connection.execute(wanted.order_by(t.teams.c.name))}
            default = connection.scalar(sa.select(housekeeping.c.default_rule))
        return RetentionRules(None if default is None else ClusterRule(**default), teams)

    def set_rule(self, team: str | None, rule: Rule | None) -> None:
        """Set or clear a team's rule, or the default if `team` is None. Raises NotFound for an unknown team."""
        stored = None if rule is None else asdict(rule)
        with writing(self._engine) as connection:
            if team is None:
                connection.execute(sa.update(housekeeping).values(default_rule=stored))
                return
            if connection.scalar(sa.select(t.teams.c.name).where(t.teams.c.name == team).with_for_update()) is None:
                raise NotFound(Reason.of("team_not_found", team=team).with_text(f"there is no team {team!r}"))
            connection.execute(sa.delete(retention_rules).where(retention_rules.c.team == team))
            if stored is not None:
                connection.execute(sa.insert(retention_rules).values(team=team, rule=stored))

    def read_clock(self, now: datetime) -> RetentionClock:
        """Return the clock that a housekeeping run would have now."""
        with reading(self._engine) as connection:
            return _advance_stored_clock(connection.execute(sa.select(housekeeping)).one(), now)

    def advance_clock(self, now: datetime) -> RetentionClock:
        """Record a housekeeping run, and return its clock."""
        with writing(self._engine) as connection:
            clock = _advance_stored_clock(connection.execute(sa.select(housekeeping).with_for_update()).one(), now)
            gaps = [[start.isoformat(), end.isoformat()] for start, end in clock.gaps]
            connection.execute(sa.update(housekeeping).values(last_run=now, gaps=gaps))
        return clock

    def list_ended(self, teams: Collection[str]) -> list[EndedJob]:
        """Return these teams' ended jobs, in the order in which they ended."""
        jobs = t.jobs.c
        # Deleted checkpoints count too, so that an interrupted pruning is completed.
        saved = sa.select(sa.func.count()).where(t.checkpoints.c.job == jobs.id).scalar_subquery()
        wanted = sa.select(
            jobs.id,
            jobs.name,
            jobs.team,
            jobs.phase,
            jobs.changed,
            jobs.is_tracked,
            jobs.spec["labels"].label("labels"),
            saved.label("saved"),
            IS_PRUNED.label("is_pruned"),
        ).where(jobs.phase.in_(OVER), jobs.team.in_(list(teams)))
        with reading(self._engine) as connection:
            return [_parse_job(row) for row in connection.execute(wanted.order_by(jobs.changed, jobs.id))]

    def forget_checkpoints(self, job: str, numbers: Collection[int], now: datetime, reason: str) -> None:
        """Mark checkpoints as deleted, with an audit entry. The caller deletes their files after that.

        Raises NotFound, or Conflict if the job is exempt from retention.
        """
        saved = t.checkpoints.c
        update = sa.update(t.checkpoints).where(saved.job == job, saved.number.in_(list(numbers)), ~saved.is_deleted)
        with writing(self._engine) as connection:
            refuse_kept_job(lock_job(connection, job))
            if connection.execute(update.values(is_deleted=True)).rowcount:
                log_retention(connection, job, "prune checkpoints", reason, now)

    def mark_pruned(self, job: str) -> None:
        """Record that a job's checkpoints have been pruned. Idempotent."""
        is_marked = sa.select(pruned_jobs).where(pruned_jobs.c.job == job)
        with writing(self._engine) as connection:
            if lock_job_if_exists(connection, job) and connection.scalar(is_marked) is None:
                connection.execute(sa.insert(pruned_jobs).values(job=job))


def refuse_kept_job(row: sa.Row[Any]) -> None:
    """Raise JobKept if a locked job has become exempt since retention selected it."""
    if KEEP_LABEL in row.spec.get("labels", {}):
        raise JobKept(Reason.of("job_kept", job=row.id))


def log_retention(connection: Connection, job: str, action: str, reason: str, now: datetime) -> None:
    """Add an audit entry to the transaction that deletes, so that a crash can neither lose nor duplicate it."""
    name, team = connection.execute(sa.select(t.jobs.c.name, t.jobs.c.team).where(t.jobs.c.id == job)).one()
    entry = AuditLogEntry(now, RETENTION_USER, action, f"job={job} ({name}): {reason}", team, HTTPStatus.OK.value)
    connection.execute(sa.insert(audit_log), asdict(entry))


def _parse_rule(stored: Mapping[str, int | None] | None) -> Rule | None:
    return None if stored is None else Rule(**stored)


def _parse_job(row: sa.Row[Any]) -> EndedJob:
    return EndedJob(
        row.id,
        row.name,
        row.team,
        Phase(row.phase),
        row.changed,
        frozenset(row.labels or ()),
        is_exporting=row.is_tracked is False,
        is_prunable=row.saved > 1 and not row.is_pruned,
    )


def _advance_stored_clock(row: sa.Row[Any], now: datetime) -> RetentionClock:
    gaps = [(datetime.fromisoformat(start), datetime.fromisoformat(end)) for start, end in row.gaps]
    return RetentionClock(row.last_run or now, gaps).advance(now)
