"""Comparison of a restored database with the one that it replaces, for the changes that a restore does not keep."""

import json
from typing import Any

from service.control.health.nodes import RELEASE
from service.store.recovery.grants import NAMES, Grants, Row

RETENTION = "retention periods and limits"


def list_lost(backup: Grants, restored: Grants, newer: Grants) -> dict[str, list[str]]:
    """Return the names of what was created after the backup and is gone, by kind."""
    found = {
        kind: sorted(name(newer[table][key]) for key in newer[table].keys() - {*backup[table], *restored[table]})
        for table, (kind, name) in NAMES.items()
    }
    return {kind: names for kind, names in found.items() if names}


def list_reverted(restored: Grants, newer: Grants) -> dict[str, list[str]]:
    """Describe each setting that the restore has changed, by kind. Unreadable tables are not compared."""
    found: dict[str, list[str]] = {}
    now = _list_settings(restored)
    before = _list_settings(newer)
    for kind, owner in sorted(now.keys() & before.keys()):
        new = now[kind, owner]
        old = before[kind, owner]
        for name in sorted(new.keys() | old.keys()):
            if new.get(name) != old.get(name):
                change = f"{owner} {name} is {_format_value(new.get(name))} (was {_format_value(old.get(name))})"
                found.setdefault(kind, []).append(change)
    return found


def _list_settings(grants: Grants) -> dict[tuple[str, str], Row]:
    """Return the settings by kind and owner."""
    found: dict[tuple[str, str], Row] = {("team settings", name): row for name, row in grants["teams"].items()}
    for table in ("scheduler", "autoscaling"):
        for row in grants[table].values():
            found["cluster settings", table] = row
    for row in grants["housekeeping"].values():
        found[RETENTION, "cluster"] = row["default_rule"] or {}
    if "retention_rules" in grants.tables:
        for team in grants["teams"]:
            found[RETENTION, f"team {team}"] = grants["retention_rules"].get(team, {}).get("rule", {})
    if "cordons" in grants.tables:
        rows = sorted(grants["cordons"].items())
        found["cordons", "node"] = {
            row["name"]: row["kind"] for _, row in rows if row["lifted"] is None and row["kind"] != RELEASE
        }
    return found


def _format_value(value: Any) -> str:
    return "unset" if value in (None, {}) else json.dumps(value, ensure_ascii=False).replace('"', "")
