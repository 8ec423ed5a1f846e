"""Scheduling options shared by the commands that create a job."""

from typing import Annotated

import typer

from api.cli import parsers
from api.sdk import queue

PANEL = "Scheduling"
Team = Annotated[
    str | None, typer.Option(help="team that owns the job; required if you belong to several", rich_help_panel=PANEL)
]
Priority = Annotated[
    queue.Priority | None,
    typer.Option(help="scheduling priority: low, normal, high or urgent", rich_help_panel=PANEL),
]
MaxRuntime = Annotated[
    float | None,
    typer.Option(
        parser=parsers.duration,
        metavar="DURATION",
        help="maximum time that the job may hold ranks, in seconds or as 30m, 12h",
        rich_help_panel=PANEL,
    ),
]
