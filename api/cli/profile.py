"""The `muster profile` command: records a trace and prints each rank's step time breakdown."""

import json
import time
from pathlib import Path
from typing import Annotated

import typer

from api.cli.render import summarize_trace
from api.cli.shell import AsJson, Job, command, connect, err, out, show

PROFILE_POLL_SECONDS = 0.3
DEFAULT_COLUMNS = ["whole", "fetch", "graph", "exchange", "wait", "apply"]
"""Step phases that are shown even if their duration is zero."""


@command
def profile(
    job: Job,
    steps: Annotated[int, typer.Option(help="number of steps to record, at most 100")] = 5,
    output: Annotated[
        Path | None, typer.Option("--output", "-o", help="trace file to write (default: JOB.trace.json)")
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Profile a running job's next steps on all ranks, and write a trace for ui.perfetto.dev or chrome://tracing."""
    path = output or Path(f"{job}.trace.json")
    client = connect()
    run = client.profile(job, steps)
    while run["ended"] is None:
        time.sleep(PROFILE_POLL_SECONDS)
        run = next(item for item in client.profiles(job) if item["id"] == run["id"])
    client.trace(job, run["id"], path)
    if run["said"]:
        err.print(f"note: {run['said']}")
    rows = summarize_trace(json.loads(path.read_bytes())["traceEvents"])
    nonzero = {name for row in rows for name, value in row.items() if value}
    names = DEFAULT_COLUMNS + sorted(nonzero - {*DEFAULT_COLUMNS, "rank", "steps"})
    show(rows, " ".join(("rank", "steps", *names)), as_json)
    if not as_json:
        out.print(f"medians in milliseconds; open the trace {path} in ui.perfetto.dev")
