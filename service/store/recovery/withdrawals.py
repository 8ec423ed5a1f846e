"""Carry-over of revocations, cancellations and deletions from the database that a restore replaces.

A row that records a withdrawal, such as a revoked token, always counts. A missing row counts only if the audit log
shows that the replaced database continues the backup's history: an unrelated or older database also lacks rows.
"""

from collections.abc import Collection, Iterator, Mapping
from dataclasses import asdict, dataclass, fields
from datetime import datetime
from http import HTTPStatus
from typing import Any

import sqlalchemy as sa
from sqlalchemy import Connection

from service.control.lifecycle.retention import Rule
from service.errors import Unsupported
from service.store import tables as t
from service.store.access.audit_log import AuditLogEntry
from service.store.inputs import hold_inputs
from service.store.job_state.cleanup import JOB_TABLES, delete_rows
from service.store.job_state.requests import add_event
from service.store.recovery.grants import Grants, Row, is_active, is_unfinished, list_revivable, name_row, read_grants
from service.store.recovery.reverted import list_lost, list_reverted
from service.store.tables.identity import audit_log
from workers.common.messages.reason import Reason

RESTORE_USER = "restore"
RESTORE_ACTION = "restore backup"
RESTORE_TARGET = "backup with audit entries until "
UNCOMPARED = "; later withdrawals are unknown"
PERIODS = ("succeeded_days", "failed_days", "cancelled_days", "checkpoint_days", "audit_days")
"""The fields of a retention rule in which None means that nothing is deleted."""
Change = tuple[str, str]
"""The kind of a withdrawal, and the name of what was withdrawn."""


@dataclass(frozen=True, slots=True)
class CarryOver:
    """What a restore has kept, and what it may have revived."""

    withdrawn: Mapping[str, list[str]]
    """Names by kind."""
    gap: str
    """Why some withdrawals may be unknown. If this is empty, so is `revivable`."""
    revivable: Mapping[tuple[str, str], list[str]]
    lost: Mapping[str, list[str]]
    reverted: Mapping[str, list[str]]
    unfinished_jobs: list[str]
    has_oidc: bool


def carry_over(
    connection: Connection, newer: Grants, undeleted: Collection[str], stored: Collection[str] | None, now: datetime
) -> CarryOver:
    """Apply the newer database's withdrawals to a restored one, and hold its unused inputs. See Withdrawals.apply."""
    backup = read_grants(connection)
    if unknown := sorted(set(undeleted) - backup["jobs"].keys()):
        raise Unsupported(f"--undelete {unknown[0]}: the backup has no job with this id; give the full id")
    gap = find_gap(backup, newer)
    withdrawn = Withdrawals(connection, backup, newer, not gap, now).apply(undeleted, stored)
    hold_inputs(connection, now)
    restored = read_grants(connection)
    return CarryOver(
        withdrawn,
        gap,
        list_revivable(restored, now) if gap else {},
        list_lost(backup, restored, newer),
        list_reverted(restored, newer),
        sorted(name_row("jobs", row) for row in restored["jobs"].values() if is_unfinished(row)),
        bool(restored["oidc"]),
    )


def find_gap(backup: Grants, newer: Grants) -> str:
    """Return why the newer database may not show all changes since the backup, or an empty string if it does."""
    if newer.problem:
        return newer.problem
    if not backup["audit"]:
        return "the backup has no audit entries that relate it to the previous database"
    last = backup["audit"][max(backup["audit"])]
    if not any(_identify(row) == _identify(last) for row in newer["audit"].values()):
        return "the previous database is older than the backup, or belongs to another installation"
    restores = [row for row in _list_later_entries(backup, newer) if row["action"] == RESTORE_ACTION]
    if any(row["target"] < _name_backup(backup) for row in restores):
        return "the previous database was restored from an older backup"
    if any(row["target"].endswith(UNCOMPARED) for row in restores):
        return "the previous database comes from a restore that could not keep all withdrawals"
    return ""


def _identify(entry: Row) -> tuple[Any, ...]:
    """Return what identifies an audit entry in any database. A restore renumbers the entries that it carries over."""
    return entry["at"], entry["user"], entry["action"], entry["target"], entry["status"]


def _list_later_entries(backup: Grants, newer: Grants) -> list[Row]:
    known = {_identify(row) for row in backup["audit"].values()}
    return [row for _, row in sorted(newer["audit"].items()) if _identify(row) not in known]


def _name_backup(backup: Grants) -> str:
    """Return the target of a restore's audit entry. The targets of older backups sort first."""
    last = backup["audit"][max(backup["audit"])]["at"].isoformat(timespec="microseconds") if backup["audit"] else "-"
    return RESTORE_TARGET + last


def extend_periods(old: Row | None, new: Row | None) -> dict[str, int | None]:
    """Return the retention rule that deletes only what both rules delete."""
    rule = dict(old or {})
    for name in rule.keys() & PERIODS:
        old_days = rule[name]
        new_days = (new or {}).get(name)
        rule[name] = None if old_days is None or new_days is None else max(old_days, new_days)
    return rule


@dataclass(frozen=True, slots=True)
class Withdrawals:
    """Applies the newer database's withdrawals to a restored one. It never widens access."""

    connection: Connection
    backup: Grants
    newer: Grants
    is_complete: bool
    """Whether a row that the newer database lacks was deleted."""
    now: datetime

    def apply(self, undeleted: Collection[str], stored: Collection[str] | None) -> dict[str, list[str]]:
        """Apply all withdrawals except the deletion of some jobs, and return their names by kind.

        `stored` holds the jobs that have files, or is None if that is unknown.
        """
        changes: dict[str, list[str]] = {}
        for kind, name in (
            *self._revoke_tokens(),
            *self._restrict_users(),
            *self._restrict_memberships(),
            *self._replace_oidc(),
            *self._withdraw_secrets(),
            *self._remove_webhooks(),
            *self._delete_jobs(undeleted, stored),
            *self._stop_jobs(),
            *self._stop_sweeps(),
            *self._extend_retention(),
            *self._delete_teams(),
        ):
            changes.setdefault(kind, []).append(name)
        for row in self._list_added("links"):  # a sign-in link works once
            self._insert("links", row)
        self._extend_audit_log()
        return {kind: sorted(names) for kind, names in changes.items()}

    def _pair(self, table: str) -> Iterator[tuple[Row, Row]]:
        return ((row, self.newer[table][key]) for key, row in self.backup[table].items() if key in self.newer[table])

    def _list_added(self, table: str) -> list[Row]:
        return [row for key, row in self.newer[table].items() if key not in self.backup[table]]

    def _list_removed(self, table: str) -> list[Row]:
        return [row for key, row in self.backup[table].items() if self.is_complete and key not in self.newer[table]]

    def _insert(self, table: str, row: Row) -> None:
        self.connection.execute(sa.insert(t.metadata.tables[table]).values(dict(row)))

    def _update(self, table: str, row: Row, values: Mapping[str, Any]) -> None:
        self.connection.execute(sa.update(t.metadata.tables[table]).where(_matches(table, row)).values(dict(values)))

    def _delete(self, table: str, row: Row) -> None:
        self.connection.execute(sa.delete(t.metadata.tables[table]).where(_matches(table, row)))

    def _delete_removed(self, table: str, kind: str) -> Iterator[Change]:
        for old in self._list_removed(table):
            self._delete(table, old)
            yield kind, name_row(table, old)

    def _revoke_tokens(self) -> Iterator[Change]:
        for table, kind in (("tokens", "revoked tokens and sessions"), ("join_tokens", "revoked join tokens")):
            for old, new in self._pair(table):
                if old["revoked"] is None and new["revoked"] is not None:
                    self._update(table, old, {"revoked": new["revoked"]})
                    yield kind, name_row(table, old)
            for old in self._list_removed(table):
                self._delete(table, old)
                if is_active(old, self.now):
                    yield kind, name_row(table, old)

    def _restrict_users(self) -> Iterator[Change]:
        for old, new in self._pair("users"):
            if new["is_disabled"] and not old["is_disabled"]:
                self._update("users", old, {"is_disabled": True})
                yield "disabled users", old["name"]
            if old["is_operator"] and not new["is_operator"]:
                self._update("users", old, {"is_operator": False})
                yield "former operators", old["name"]
        # Without their rows, disabled OIDC users would get new accounts at their next sign-in.
        added = [row for row in self._list_added("users") if row["is_disabled"]]
        for row in added:
            self._insert("users", {"name": row["name"], "is_disabled": True})
            yield "disabled users", row["name"]
        changed = [
            new for old, new in self._pair("users") if self.is_complete and _get_identity(old) != _get_identity(new)
        ]
        self._move_identities([*changed, *added])
        yield from (("changed OIDC identities", row["name"]) for row in changed)

    def _move_identities(self, rows: Collection[Row]) -> None:
        """Give users their newer OIDC identities, which are unique."""
        users = t.identity.users
        for row in rows:
            if row["subject"] is not None:
                holder = sa.update(users).filter_by(**_get_identity(row))
                self.connection.execute(holder.values(issuer=None, subject=None))
            self._update("users", row, _get_identity(row))

    def _restrict_memberships(self) -> Iterator[Change]:
        yield from self._delete_removed("memberships", "removed memberships")
        for old, new in self._pair("memberships"):
            if (old["role"], new["role"]) == ("admin", "member"):
                self._update("memberships", old, {"role": "member"})
                yield "lowered roles", name_row("memberships", new)

    def _replace_oidc(self) -> Iterator[Change]:
        yield from self._delete_removed("oidc", "removed OIDC configurations")
        for old, new in self._pair("oidc"):
            if self.is_complete and old["config"] != new["config"]:
                self._update("oidc", old, new)
                yield "replaced OIDC configurations", name_row("oidc", old)

    def _withdraw_secrets(self) -> Iterator[Change]:
        yield from self._delete_removed("secrets", "deleted secrets")
        for old, new in self._pair("secrets"):
            if old["ciphertext"] == new["ciphertext"]:
                continue
            if self.is_complete or new["updated"] > old["updated"]:
                self._update("secrets", old, new)
                yield "replaced secrets", name_row("secrets", old)

    def _remove_webhooks(self) -> Iterator[Change]:
        yield from self._delete_removed("webhooks", "removed webhooks")
        yield from self._delete_removed("webhook_allowlist", "disallowed webhook URLs")

    def _delete_jobs(self, undeleted: Collection[str], stored: Collection[str] | None) -> Iterator[Change]:
        tombstones = {row["job"]: row for row in self._list_added("tombstones")}
        for row in self._list_removed("jobs"):  # its tombstone may have expired
            tombstones.setdefault(row["id"], {"job": row["id"], "name": row["name"], "deleted": self.now, "hosts": []})
        existing = sa.inspect(self.connection).get_table_names()
        for job in tombstones.keys() - set(undeleted):
            if job in self.backup["jobs"]:
                delete_rows(self.connection, job, [table for table in JOB_TABLES if table.name in existing])
                yield "deleted jobs", name_row("jobs", self.backup["jobs"][job])
            # A tombstone would make housekeeping delete files that the operator has copied back.
            if stored is not None and job not in stored:
                self._insert("tombstones", tombstones[job])

    def _stop_jobs(self) -> Iterator[Change]:
        for old, new in self._pair("jobs"):
            if is_unfinished(old) and new["desired_run"] == "cancel":
                self._update("jobs", old, {"desired_run": "cancel"})
                add_event(self.connection, old["id"], self.now, "CANCEL", Reason.of("asks_cancel"))
                yield "cancelled jobs", name_row("jobs", old)
            elif is_unfinished(old) and new["desired_paused"] and not old["desired_paused"]:
                self._update("jobs", old, {"desired_paused": True})
                add_event(self.connection, old["id"], self.now, "PAUSE", Reason.of("asks_pause"))
                yield "paused jobs", name_row("jobs", old)

    def _stop_sweeps(self) -> Iterator[Change]:
        """Delete, pause or cancel the sweeps too, because a running sweep would resume its paused jobs."""
        yield from self._delete_removed("sweeps", "deleted sweeps")
        for old, new in self._pair("sweeps"):
            was_open = not old["outcome"] and old["desired"] != "cancel"
            is_newly_stopped = new["desired"] not in ("run", old["desired"])
            if was_open and is_newly_stopped:
                self._update("sweeps", old, {"desired": new["desired"]})
                kind = "paused sweeps" if new["desired"] == "pause" else "cancelled sweeps"
                yield kind, name_row("sweeps", old)

    def _extend_retention(self) -> Iterator[Change]:
        """Keep a restored rule from deleting what the newer rule retains."""
        if not self.is_complete:
            return
        old_default, new_default = (item["housekeeping"][1]["default_rule"] for item in (self.backup, self.newer))
        if (default := extend_periods(old_default, new_default)) != (old_default or {}):
            self._update("housekeeping", {"id": 1}, {"default_rule": default})
            yield "extended retention rules", "the default"
        inherited = {item.name: default[item.name] for item in fields(Rule) if item.name in default}
        for team in self.backup["teams"].keys() & self.newer["teams"].keys():
            old, new = (item["retention_rules"].get(team) for item in (self.backup, self.newer))
            current = old["rule"] if old else inherited
            rule = extend_periods(current, new["rule"] if new else new_default)
            if rule != current:
                self._delete("retention_rules", {"team": team})
                self._insert("retention_rules", {"team": team, "rule": rule})
                yield "extended retention rules", team

    def _delete_teams(self) -> Iterator[Change]:
        for old in self._list_removed("teams"):
            if self.connection.scalar(sa.select(t.jobs.c.id).where(t.jobs.c.team == old["name"]).limit(1)) is None:
                self._delete("teams", old)
                yield "deleted teams", old["name"]

    def _extend_audit_log(self) -> None:
        later = _list_later_entries(self.backup, self.newer)
        rows = [{name: value for name, value in row.items() if name != "id"} for row in later]
        target = _name_backup(self.backup) + ("" if self.is_complete else UNCOMPARED)
        own = AuditLogEntry(self.now, RESTORE_USER, RESTORE_ACTION, target, "", HTTPStatus.OK.value)
        self.connection.execute(sa.insert(audit_log), [*rows, asdict(own) | {"count": 1}])


def _get_identity(user: Row) -> dict[str, str | None]:
    return {"issuer": user["issuer"], "subject": user["subject"]}


def _matches(table: str, row: Row) -> sa.ColumnElement[bool]:
    return sa.and_(*(column == row[column.name] for column in t.metadata.tables[table].primary_key))
