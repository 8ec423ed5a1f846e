"""Commands for teams and the scheduler's settings."""

from typing import Annotated, Any

import typer

from api.cli.render import sanitize
from api.cli.shell import AsJson, add_group, command, connect, err, out, print_json, show, subcommand
from api.connection import drop_none
from api.sdk.queue import Priority
from api.sdk.teams import AmountChanges, Policy, Team
from workers.common.spec.quantities import format_amounts

team_app = add_group("team", "Manage teams, their quotas and their members.")
COLUMNS = "name quota limit in_use borrowed waiting weight max_priority"
AMOUNT_COLUMNS = {"quota": "quota", "limit": "limits", "in_use": "allocated", "borrowed": "borrowed"}
DURATION_UNITS = {"d": 86400, "h": 3600, "m": 60}

Name = Annotated[str, typer.Argument(help="team name")]
Quota = Annotated[
    list[str] | None, typer.Option(metavar="AMOUNTS", help="guaranteed resources: npu=8,cpu=64,memory=512GiB")
]
Limit = Annotated[
    list[str] | None, typer.Option(metavar="AMOUNTS", help="maximum resources, including borrowed ones: npu=16")
]
Weight = Annotated[float | None, typer.Option(help="relative share of the capacity beyond the quotas (initially 1)")]
MaxPriority = Annotated[Priority | None, typer.Option(help="highest priority for the team's jobs (initially urgent)")]


@subcommand(team_app, "create")
def create_team(
    name: Name,
    quota: Quota = None,
    limit: Limit = None,
    weight: Weight = None,
    max_priority: MaxPriority = None,
    as_json: AsJson = False,
) -> None:
    """Create a team. Requires the operator role."""
    quotas = _parse_amounts("--quota", quota)
    limits = _parse_amounts("--limit", limit)
    team = connect().create_team(name, quota=quotas, limits=limits, weight=weight, max_priority=max_priority)
    _show_teams([team], team if as_json else None)


@subcommand(team_app, "set")
def set_team(
    name: Name,
    quota: Quota = None,
    limit: Limit = None,
    weight: Weight = None,
    max_priority: MaxPriority = None,
    as_json: AsJson = False,
) -> None:
    """Change a team's settings. Requires the operator role.

    Resources that you do not name keep their amounts. `--limit npu=none` removes one, and `--limit none` removes all.
    """
    if (quota, limit, weight, max_priority) == (None, None, None, None):
        raise typer.BadParameter("nothing to change; give --quota, --limit, --weight or --max-priority")
    quotas = _parse_amounts("--quota", quota)
    limits = _parse_amounts("--limit", limit)
    team = connect().update_team(name, quota=quotas, limits=limits, weight=weight, max_priority=max_priority)
    _show_teams([team], team if as_json else None)


@subcommand(team_app, "list")
def list_teams(as_json: AsJson = False) -> None:
    """List your teams with their quotas, limits and current use. An operator sees all teams."""
    teams = connect().teams()
    _show_teams(teams, teams if as_json else None)


@subcommand(team_app, "delete")
def delete_team(name: Name) -> None:
    """Delete a team without jobs, and its memberships, secrets, webhooks and retention rules.

    Requires the operator role. The team's usage is kept.
    """
    connect().delete_team(name)
    out.print(f"deleted team {sanitize(name)}")


@command
def scheduler(
    policy: Annotated[Policy | None, typer.Option(help="how ranks are assigned to jobs")] = None,
    min_runtime: Annotated[
        str | None, typer.Option(metavar="DURATION", help="time before a resumed job can be suspended again: 2m")
    ] = None,
    half_life: Annotated[
        str | None, typer.Option(metavar="DURATION", help="half-life of past usage in fair sharing: 7d")
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Show the scheduler's settings, or change them without a restart. Changes require the operator role."""
    changes = drop_none(policy=policy, min_runtime=min_runtime, half_life=half_life)
    settings = connect().configure_scheduler(**changes) if changes else connect().scheduler()
    if as_json:
        print_json(settings)
        return
    row = {**settings, **{name: _format_seconds(settings[name]) for name in ("min_runtime", "half_life")}}
    show([row], "policy min_runtime half_life")


def _parse_amounts(option: str, values: list[str] | None) -> AmountChanges | None:
    """Split NAME=AMOUNT lists. The API validates names and amounts."""
    if values is None:
        return None
    text = ",".join(values)
    if text.strip().lower() == "none":
        return {}
    amounts: dict[str, str | None] = {}
    for item in text.split(","):
        name, _, amount = (part.strip() for part in item.rpartition("="))
        if not name or not amount:
            problem = f"{item!r} is not NAME=AMOUNT; write npu=8,cpu=64,memory=512GiB, or none"
            raise typer.BadParameter(problem, param_hint=option)
        if name in amounts:
            raise typer.BadParameter(f"{name!r} is given twice; remove one", param_hint=option)
        amounts[name] = None if amount.lower() == "none" else amount
    return amounts


def _show_teams(teams: list[Team], document: Team | list[Team] | None) -> None:
    """Print the JSON document, or else a table, and then each distinct warning."""
    if document is None:
        show([_build_row(team) for team in teams], COLUMNS)
    else:
        print_json(document)
    for warning in dict.fromkeys(warning for team in teams for warning in team["warnings"]):
        err.print(f"warning: {sanitize(warning)}")


def _build_row(team: Any) -> dict[str, Any]:
    # One resource per line: a table truncates long cells.
    amounts = {column: format_amounts(team[field], "\n") or None for column, field in AMOUNT_COLUMNS.items()}
    return {**team, **amounts, "waiting": team["waiting_jobs"]}


def _format_seconds(seconds: float) -> str:
    """Format a duration exactly, in the syntax of the options."""
    units = ((unit, size) for unit, size in DURATION_UNITS.items() if seconds and seconds % size == 0)
    unit, size = next(units, ("s", 1))
    return f"{seconds / size:.12g}{unit}"
