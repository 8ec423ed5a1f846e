"""Commands for job deletion, retention rules and storage use."""

import re
import sys
from collections.abc import Callable
from typing import Annotated, Any, cast

import typer

from api.cli.render import sanitize
from api.cli.shell import (
    AsJson,
    Jobs,
    add_group,
    apply_to_jobs,
    command,
    connect,
    err,
    find_jobs,
    out,
    print_json,
    show,
    subcommand,
)
from api.client import Client
from api.sdk.cleanup import Retention, RetentionRule

retention_app = add_group("retention", "Delete old jobs and checkpoints automatically.")
storage_app = add_group("storage", "Inspect or migrate the storage, or replace its keys.")

PERIODS = {
    "succeeded": "succeeded_days",
    "failed": "failed_days",
    "cancelled": "cancelled_days",
    "checkpoints": "checkpoint_days",
}
"""The field of a retention rule behind each option and column."""
LIMITS = {"log-rate": "log_mib_per_hour", "profile-events": "profile_events"}
CLUSTER_LIMITS = {"unused-inputs": "input_days", "deliveries": "delivery_days", "audit": "audit_days"}
UNITS = {"log_mib_per_hour": ("MiB", "MiB"), "profile_events": ("", "events")}
"""The suffix and the unit of each field that is not in days."""
DAYS = "d", "days"
SIZE_COLUMNS = "checkpoints files bundles data logs used"
Yes = Annotated[bool, typer.Option("--yes", "-y", help="do not ask for confirmation")]
Team = Annotated[str | None, typer.Option(help="default: your only team")]
Teams = Annotated[str | None, typer.Option("--team", help="default: all of your teams")]
Cluster = Annotated[bool, typer.Option("--cluster", help="the default for teams without a rule (operators only)")]
DryRun = Annotated[bool, typer.Option("--dry-run", help="only list the jobs that would be deleted or pruned now")]


@command
def delete(jobs: Jobs, yes: Yes = False) -> None:
    """Permanently delete ended jobs, with their checkpoints, metrics, logs and files."""
    client = connect()
    found = find_jobs(client, jobs)
    if _should_confirm(yes):
        show(found, "id name team owner phase")
        _warn_of_branches(client, [job["id"] for job in found])
        typer.confirm(f"Permanently delete {len(found)} job(s) and their checkpoints?", abort=True)
    apply_to_jobs(found, lambda job: f"deleted {sanitize(client.delete(job)['name'])} ({job})")


def _warn_of_branches(client: Client, jobs: list[str]) -> None:
    """Name the remaining jobs whose pages show the curves of these jobs."""
    for job in jobs:
        branches = [each["id"] for each in client.rows(job, "relatives") if each["relation"] == "branch"]
        if remaining := [each for each in branches if each not in jobs]:
            names = ", ".join(remaining)
            err.print(f"note: the branches of {job} keep their weights, but their pages lose its curves: {names}")


def _should_confirm(yes: bool) -> bool:
    return not yes and sys.stdin.isatty()


@subcommand(retention_app, "show")
def show_retention(
    team: Teams = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="also list the jobs that are due")] = False,
    as_json: AsJson = False,
) -> None:
    """Show the retention rules in effect."""
    rules = connect().retention()
    if team is not None:
        rules = [_select_rule(rules, team, cluster=False)]
    if as_json:
        print_json(rules)
        return
    _print_rules(rules)
    if dry_run:
        _print_due([rule for rule in rules if rule["team"] is not None])


def _period_option(text: str) -> Any:
    return typer.Option(metavar="DAYS|never", help=f"{text} this many days after the job's end")


def _limit_option(unit: str, text: str) -> Any:
    return typer.Option(metavar=f"{unit}|default", help=text)


@subcommand(retention_app, "set")
def set_retention(
    team: Team = None,
    cluster: Cluster = False,
    succeeded: Annotated[str | None, _period_option("delete a job that succeeded")] = None,
    failed: Annotated[str | None, _period_option("delete a job that failed")] = None,
    cancelled: Annotated[str | None, _period_option("delete a job that was cancelled")] = None,
    checkpoints: Annotated[str | None, _period_option("keep only the final and best checkpoints")] = None,
    log_rate: Annotated[str | None, _limit_option("MIB", "output that a rank may log at once, and per hour")] = None,
    profile_events: Annotated[str | None, _limit_option("COUNT", "events of each kind in a profile")] = None,
    unused_inputs: Annotated[
        str | None, _limit_option("DAYS", "with --cluster: delete bundles and uploads that no job uses")
    ] = None,
    deliveries: Annotated[
        str | None, _limit_option("DAYS", "with --cluster: delete finished webhook deliveries")
    ] = None,
    audit: Annotated[
        str | None, typer.Option(metavar="DAYS|never", help="with --cluster: delete audit entries")
    ] = None,
    dry_run: DryRun = False,
    yes: Yes = False,
) -> None:
    """Change a retention rule. Periods and limits that are not given keep their current values."""
    fields = PERIODS | LIMITS | CLUSTER_LIMITS
    texts = succeeded, failed, cancelled, checkpoints, log_rate, profile_events, unused_inputs, deliveries, audit
    given = {option: text for option, text in zip(fields, texts, strict=True) if text is not None}
    if not given:
        raise typer.BadParameter(f"give at least one of --{', --'.join(fields)}")
    misplaced = sorted(given.keys() & CLUSTER_LIMITS.keys())
    if misplaced and not cluster:
        raise typer.BadParameter(f"--{misplaced[0]} applies to all teams; add --cluster")
    changes = {fields[option]: _parse_value(option, fields[option], text) for option, text in given.items()}
    client = connect()
    current = _select_rule(client.retention(), team, cluster=cluster)
    rule = cast(RetentionRule, {**current["rule"], **changes})
    _change_rule(lambda preview: client.set_retention(current["team"], rule, preview), dry_run, yes)


@subcommand(retention_app, "clear")
def clear_retention(team: Team = None, cluster: Cluster = False, dry_run: DryRun = False, yes: Yes = False) -> None:
    """Remove a retention rule. A team then follows the cluster-wide default, if there is one."""
    client = connect()
    current = _select_rule(client.retention(), team, cluster=cluster)
    _change_rule(lambda preview: client.clear_retention(current["team"], preview), dry_run, yes)


def _parse_value(option: str, field: str, text: str) -> int | None:
    unset = "never" if option in (*PERIODS, "audit") else "default"
    if text == unset:
        return None
    suffix, unit = UNITS.get(field, DAYS)
    if not re.fullmatch(r"[1-9][0-9]{0,8}", text.removesuffix(suffix)):
        raise typer.BadParameter(f"--{option} is {text!r}; give a number of {unit} of at least 1, or {unset}")
    return int(text.removesuffix(suffix))


def _select_rule(rules: list[Retention], team: str | None, *, cluster: bool) -> Retention:
    """Return the cluster-wide rule, or the rule of the named team or of the caller's only team."""
    if cluster and team is not None:
        raise typer.BadParameter("give either --team or --cluster")
    default, *teams = rules
    matches = [default] if cluster else [rule for rule in teams if team in (None, rule["team"])]
    if len(matches) != 1:
        problem = "name a team with --team" if team is None else f"you belong to no team {team!r}"
        names = ", ".join(str(rule["team"]) for rule in teams) or "none"
        raise ValueError(sanitize(f"{problem}; your teams: {names}"))
    return matches[0]


def _change_rule(send: Callable[[bool], Retention], dry_run: bool, yes: bool) -> None:
    """Preview a change, and apply it unless this is a dry run or the user declines."""
    preview = send(True)
    _print_rules([preview])
    _print_due([preview])
    if dry_run:
        out.print("dry run: nothing was changed")
        return
    if preview["due_count"] and _should_confirm(yes):
        typer.confirm(f"Permanently delete or prune {preview['due_count']} job(s) within an hour?", abort=True)
    send(False)
    out.print("saved; periods are applied once an hour, and limits to ranks that start from now on")


def _print_rules(rules: list[Retention]) -> None:
    show([_format_periods(rule) for rule in rules], f"team source {' '.join(PERIODS)} due")
    if "limits" in dict(rules[0]):  # older servers report none
        out.print()
        show([_format_limits(rule) for rule in rules], f"team {' '.join(LIMITS | CLUSTER_LIMITS)}")


def _format_periods(rule: Retention) -> dict[str, object]:
    row: dict[str, object] = {"team": rule["team"] or "(cluster)", "source": rule["source"], "due": rule["due_count"]}
    for column, field in PERIODS.items():
        days = rule["rule"].get(field)
        row[column] = f"{days}d" if days else "never"
    return row


def _format_limits(rule: Retention) -> dict[str, str]:
    limits = cast(dict[str, int | None], rule["limits"])
    row = {"team": rule["team"] or "(cluster)"}
    for column, field in (LIMITS | CLUSTER_LIMITS).items():
        suffix, _ = UNITS.get(field, DAYS)
        row[column] = f"{limits[field]}{suffix}" if limits[field] else "never"
    return row


def _print_due(rules: list[Retention]) -> None:
    due = [job for rule in rules for job in rule["due"]]
    if not due:
        out.print("\nno job is due")
        return
    out.print()
    show(due, "id name team phase action reason")
    if omitted := sum(rule["due_count"] for rule in rules) - len(due):
        out.print(f"and {omitted} more")


@subcommand(storage_app, "usage")
def show_storage_usage(
    team: Teams = None,
    limit: Annotated[int, typer.Option(min=0, max=1000, help="number of largest jobs to list")] = 10,
    as_json: AsJson = False,
) -> None:
    """Show the storage use by team, and the largest jobs. A file that a team's jobs share counts for the oldest."""
    usage = connect().storage_usage(team, limit)
    if as_json:
        print_json(usage)
        return
    show(usage["teams"], f"team jobs {SIZE_COLUMNS}", format_row=_format_sizes)
    if usage["jobs"]:
        out.print()
        show(usage["jobs"], f"id name team phase {SIZE_COLUMNS}", format_row=_format_sizes)


def _format_sizes(row: Any) -> dict[str, Any]:
    sizes = {"logs": 0, **row, "used": row["total"]}  # tables label a column named `total` as a node's capacity
    return sizes | {column: _format_bytes(sizes[column]) for column in SIZE_COLUMNS.split()}


def _format_bytes(size: int) -> str:
    units = ("B", "KiB", "MiB", "GiB", "TiB", "PiB")
    power = max((power for power in range(len(units)) if size >= 1024**power), default=0)
    return f"{size / 1024**power:.1f}{units[power]}" if power else f"{size}B"
