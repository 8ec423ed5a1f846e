"""Commands for usage reports."""

import sys
from pathlib import Path
from typing import Annotated, Any

import typer

from api.cli.render import add_local_zone, format_cell
from api.cli.shell import AsJson, command, connect, out, print_json, show
from api.sdk.usage import Grouping, UsageReport

KEY_COLUMNS = {"team": "team", "user": "team user", "job": "team user job name"}
HOUR_COLUMNS = ("npu_hours", "gpu_hours", "cpu_hours", "memory_gib_hours")


@command
def usage(
    since: Annotated[
        str | None, typer.Option(metavar="TIME", help="start: 2026-01-01, 2026-01-01T08:00, or 30d for 30 days ago")
    ] = None,
    until: Annotated[str | None, typer.Option(metavar="TIME", help="end, exclusive (default: now)")] = None,
    by: Annotated[Grouping, typer.Option(help="one row per team, user or job")] = "user",
    team: Annotated[str | None, typer.Option(help="only this team's usage")] = None,
    as_csv: Annotated[bool, typer.Option("--csv", help="print CSV instead of a table")] = False,
    output: Annotated[Path | None, typer.Option("--output", "-o", help="write the CSV to this file")] = None,
    as_json: AsJson = False,
) -> None:
    """Show the device-hours, CPU-hours and memory that your teams reserved. Dates and times are local."""
    if as_json and (as_csv or output):
        raise typer.BadParameter("--json cannot be combined with --csv or --output; remove one")
    query: dict[str, Any] = {"since": add_local_zone(since), "until": add_local_zone(until), "by": by, "team": team}
    client = connect()
    if output:
        output.write_bytes(client.usage_csv(**query))
    elif as_csv:
        sys.stdout.buffer.write(client.usage_csv(**query))  # UTF-8 in every locale
        sys.stdout.buffer.flush()
    elif as_json:
        print_json(client.usage(**query))
    else:
        _show_report(client.usage(**query))


def _show_report(report: UsageReport) -> None:
    start = "" if report["since"] is None else f" from {format_cell(report['since'])}"
    period = f"{start} until {format_cell(report['until'])}"
    if not report["items"]:
        out.print(f"no usage{period}")
        return
    items: list[Any] = [*report["items"]]
    if len(items) > 1:
        items.append(_sum_rows(items))
    total = items[-1]
    # Muster trains on NPUs and CPUs, so other columns appear only when they are used.
    hours = [name for name in HOUR_COLUMNS if total[name] or name in ("npu_hours", "cpu_hours")]
    columns = [KEY_COLUMNS[report["by"]], *hours]
    if total["custom_hours"]:
        columns.append("custom_hours")
    show([_format_row(item) for item in items], " ".join(columns))
    out.print(f"usage{period}")


def _sum_rows(rows: list[Any]) -> dict[str, Any]:
    names = sorted({name for row in rows for name in row["custom_hours"]})
    custom = {name: sum(row["custom_hours"].get(name, 0.0) for row in rows) for name in names}
    hours = {name: sum(row[name] for row in rows) for name in HOUR_COLUMNS}
    return {"team": "(total)", "user": "", "job": "", "name": "", "custom_hours": custom} | hours


def _format_row(row: dict[str, Any]) -> dict[str, Any]:
    custom = "\n".join(f"{name}={_format_hours(hours)}" for name, hours in row["custom_hours"].items())
    return row | {name: _format_hours(row[name]) for name in HOUR_COLUMNS} | {"custom_hours": custom or None}


def _format_hours(hours: float) -> str:
    return f"{hours:.4f}" if 0 < hours < 0.1 else f"{hours:.2f}"
