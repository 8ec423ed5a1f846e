"""Read-only CLI commands: job status and history, logs, metrics, checkpoints, export and web UI login."""

import json
import shlex
import sys
import time
import warnings
import webbrowser
from collections.abc import Iterable, Iterator
from http import HTTPStatus
from pathlib import Path
from typing import Annotated, Any, Literal

import typer
from rich.console import Group
from rich.live import Live

from api.cli.render import (
    PAUSED,
    REWARD_METRICS,
    STALLED,
    SUSPENDED,
    batch_size_lines,
    continuation_lines,
    decode_floats,
    decode_latest_metrics,
    display_phase,
    event_lines,
    format_cell,
    generation_row,
    job_row,
    job_text,
    log_line,
    metric_row,
    node_row,
    rank_row,
    rollout_lines,
    sanitize,
    select_metric_columns,
    select_ownership_columns,
    source_row,
    stack_lines,
    table,
)
from api.cli.shell import (
    ACTIVE_PHASES,
    AsJson,
    Job,
    app,
    command,
    connect,
    err,
    out,
    print_json,
    require_live_service,
    show,
    subcommand,
    suggest,
)
from api.cli.sweeps import resolve_winner
from api.client import Client
from api.connection import MusterError, drop_none
from api.csv_text import format_csv
from api.installation import IS_FULL
from api.responses import TERMINAL_PHASES, Rollout

JOB_COLUMNS = "id name {ownership} phase ranks step"
TOP_COLUMNS = "id name phase ranks step steps/s left"
CSV_COLUMNS = ("name", "step", "value", "generation")
COMPLETION_COLUMNS = ("step", "prompt", "completion", "tokens", "is_truncated", "advantage")
LOG_TAIL_LINES = 100
LOG_POLL_SECONDS = 0.5
MAX_LINES = 10_000
"""The API's maximum page size."""
TOP_REFRESH_SECONDS = 1.0
STATUS_ROWS = 10
"""The most sources, and the most related jobs, that `muster status` prints."""
POINTS = 40
"""Maximum width of a sparkline."""
RESERVED_COLUMNS = 56
"""Width of the columns beside a sparkline."""
CSV_PAGE_POINTS = 50_000
CSV_PAGE_ROLLOUTS = 100
LOADERS = {"hf": "transformers", "peft": "peft"}
"""The library that loads each export format."""
DERIVED_PHASES = {PAUSED: ("WAITING",), SUSPENDED: ("WAITING",), STALLED: ("RUNNING", "REGROUPING")}
"""The displayed phases for which the API has no filter, and the phases in which it reports such jobs."""


@subcommand(app, "ls", hidden=True)
@command
def jobs(
    phase: Annotated[
        list[str] | None, typer.Option(help="filter by phase, such as running, stalled or paused; repeatable")
    ] = None,
    label: Annotated[list[str] | None, typer.Option(help="filter by label, NAME or NAME=VALUE; repeatable")] = None,
    text: Annotated[str, typer.Option(help="filter by a substring of the name, id, reason or note")] = "",
    team: Annotated[str | None, typer.Option(help="filter by team")] = None,
    owner: Annotated[str | None, typer.Option(help="filter by the user who submitted the job")] = None,
    mine: Annotated[bool, typer.Option("--mine", help="list only your own jobs")] = False,
    column: Annotated[
        list[str] | None,
        typer.Option(
            "--column", "-c", help="show metrics.NAME, params.NAME, labels.NAME, spec.FIELD, labels or note; repeatable"
        ),
    ] = None,
    sort: Annotated[
        str,
        typer.Option(help="created, changed, name, owner, team, phase, step, metrics.NAME, etc.; prefix - to reverse"),
    ] = "-created",
    limit: Annotated[int, typer.Option(help="maximum number of jobs")] = 100,
    as_json: AsJson = False,
) -> None:
    """List jobs, newest first."""
    if mine and owner is not None:
        raise ValueError(f"--mine cannot be combined with --owner {owner}; remove one")
    phases = [item.upper() for item in phase or ()]
    derived = DERIVED_PHASES.keys() & phases
    wanted = [each for item in phases for each in DERIVED_PHASES.get(item, (item,))]
    count = sys.maxsize if derived else limit
    client = connect()
    owner = client.whoami()["name"] if mine else owner
    sort_columns = [sort.removeprefix("-")] if "." in sort else []
    chosen = list(dict.fromkeys([*(column or ()), *sort_columns]))
    query: dict[str, Any] = {"sort": sort, "column": [name for name in chosen if name not in ("labels", "note")]}
    matches = client.jobs(limit=count, team=team, owner=owner, phase=wanted, label=label or [], text=text, **query)
    if derived:
        matches = [job for job in matches if job["phase"] in phases or display_phase(job) in derived][:limit]
    columns = JOB_COLUMNS.format(ownership=" ".join(select_ownership_columns(matches)))
    for name in query["column"]:
        if matches and all(job.get("columns", {}).get(name) is None for job in matches):
            err.print(f"note: no listed job has {sanitize(name)}; `muster status JOB --json` shows a job's names")
    show(matches, [*columns.split(), *(chosen or [*select_metric_columns(matches), "age", "reason"])], as_json, job_row)


@command
def status(job: Job, as_json: AsJson = False) -> None:
    """Show one job, its data sources, its parent and branches, its generations and its ranks."""
    client = connect()
    current = client.job(job)
    ranks = client.rows(job, "ranks")
    parts: dict[str, list[Any]] = {part: client.rows(job, part) for part in ("generations", "newcomers")}
    parts |= {"ranks": ranks} | {part: _read_new_part(client, job, part) for part in ("sources", "relatives")}
    hints = client.rows(job, "advice")
    if as_json:
        print_json(current | {"parts": parts | {"advice": hints}})
        return
    out.print(job_text(current, parts["sources"]))
    is_elastic = current.get("spec", {}).get("elastic")
    for line in (*batch_size_lines(read_events(client, job) if is_elastic else ()), *continuation_lines(current)):
        out.print(line)
    if current.get("desired_run") == "cancel":
        for event in read_events(client, job):
            if event["kind"] == "CANCEL":
                out.print(f"{sanitize(event['text'])} at {format_cell(event['at'])}")
    evaluated = sorted({name for source in parts["sources"] for name in source["evaluation"]})
    _show_first([*map(source_row, parts["sources"])], ["source", "share", "tokens", "epochs", *evaluated, "step"])
    relatives = [row | {"phase": display_phase(row)} for row in parts["relatives"]]
    _show_first(relatives, ["relation", "id", "name", "branch_step", "step", "phase"])
    show(parts["generations"], "number state hosts from_step ended_step outcome why", format_row=generation_row)
    joining = [row | {"rank": "joining"} for row in parts["newcomers"]]
    is_partitioned = any(row["stage"] or row["part"] for row in ranks)
    partition_columns = " stage part reduce_share bubble_share" if is_partitioned else ""
    if any(row.get("weight_shard") for row in ranks):  # absent in the responses of 0.3.0
        partition_columns = f" weight_shard{partition_columns}"
    show([rank_row(row) for row in (*ranks, *joining)], f"rank{partition_columns} micro_batches memory pid node state")
    for advice in hints:
        out.print(f"performance hint: {advice['text']}")
    if current.get("is_stalled"):
        for text in stack_lines(read_events(client, job)):
            out.print(f"\n{text}", highlight=False, soft_wrap=True)


def _read_new_part(client: Client, job: str, part: Any) -> list[Any]:
    """Return a list resource that a service of release 0.3.0 or earlier lacks."""
    try:
        return list(client.rows(job, part))
    except MusterError as error:
        if error.status != HTTPStatus.NOT_FOUND:
            raise
        return []


def _show_first(rows: list[Any], columns: list[str]) -> None:
    if rows:
        show(rows[:STATUS_ROWS], columns)
    if len(rows) > STATUS_ROWS:
        out.print(f"and {len(rows) - STATUS_ROWS} more, which --json lists")


@subcommand(app, "generations", hidden=True)
@command
def regroups(job: Job, as_json: AsJson = False) -> None:
    """Show each change of the job's ranks, as after a failure or a rescale, and the seconds that it took."""
    show(connect().rows(job, "generations"), "number from_step ended_step seconds why", as_json, generation_row)


@command
def events(
    job: Job, after: Annotated[int, typer.Option(help="start after this event id")] = 0, as_json: AsJson = False
) -> None:
    """Show the job's event history."""
    rows = read_events(connect(), job, after)
    if as_json:
        print_json(rows)
        return
    for line in event_lines(rows):
        out.print(line)


def read_events(client: Client, job: str, after: int = 0) -> list[Any]:
    """Return all of a job's events after the given id."""
    rows: list[Any] = []
    while page := client.rows(job, "events", after=after):
        rows += page
        after = page[-1]["id"]
    return rows


@command
def logs(
    job: Job,
    rank: Annotated[int | None, typer.Option(help="filter by rank")] = None,
    generation: Annotated[int | None, typer.Option(help="filter by generation")] = None,
    search: Annotated[str, typer.Option(help="filter by substring")] = "",
    tail: Annotated[int, typer.Option("--tail", "-n", min=1, help="number of most recent lines")] = LOG_TAIL_LINES,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="stream logs until the job ends")] = False,
    as_json: AsJson = False,
) -> None:
    """Show the output of the job's ranks, including exited ones, each line after its time and GENERATION/RANK."""
    wanted = drop_none(rank=rank, generation=generation, search=search or None)
    client = connect()
    rows = _last_lines(client, job, tail, wanted)
    if as_json and not follow:
        print_json(rows)
        return
    _print_lines(rows, as_json)
    if not rows:
        err.print("no matching log lines yet")
    elif len(rows) == tail == LOG_TAIL_LINES and not follow:
        err.print(f"these are the last {tail} lines; use --tail N for more, or `muster export`")
    last = rows[-1]["id"] if rows else 0
    is_over = not follow
    while not is_over:
        # Read the phase before the logs, so that no final line is missed.
        status = client.job(job)
        require_live_service(client, status)
        is_over = status["phase"] in TERMINAL_PHASES
        while rows := client.rows(job, "logs", after=last, **wanted):
            _print_lines(rows, as_json)
            last = rows[-1]["id"]
        time.sleep(0 if is_over else LOG_POLL_SECONDS)


def _last_lines(client: Client, job: str, count: int, wanted: dict[str, Any]) -> list[Any]:
    rows: list[Any] = []
    while left := count - len(rows):
        before = {"before": rows[0]["id"]} if rows else {}
        page = client.rows(job, "logs", tail=True, limit=min(MAX_LINES, left), **before, **wanted)
        if not page:
            break
        rows = page + rows
    return rows


def _print_lines(rows: list[Any], as_json: bool) -> None:
    for row in rows:
        sys.stdout.write((json.dumps(row) if as_json else log_line(row)) + "\n")
    sys.stdout.flush()


@command
def metrics(
    job: Job,
    name: Annotated[str | None, typer.Option(help="filter by metric name")] = None,
    csv: Annotated[bool, typer.Option(help="print every point, or every step's completions, as CSV")] = False,
    completions: Annotated[
        bool, typer.Option("--completions", help="show a step's sample completions and their rewards instead")
    ] = False,
    step: Annotated[int | None, typer.Option(min=1, help="the step of --completions (default: the latest)")] = None,
    as_json: AsJson = False,
) -> None:
    """Show each metric's latest value, range and sparkline."""
    if completions and name:
        raise ValueError(f"--completions cannot be combined with --name {name}; remove one")
    if step and not completions:
        raise ValueError(f"--step {step} selects sample completions; add --completions")
    wanted = drop_none(name=name)
    client = connect()
    if completions:
        _show_completions(client, job, step, csv, as_json)
        return
    if csv:
        _print_csv(client, job, wanted)
        return
    points = max(8, min(POINTS, out.width - RESERVED_COLUMNS))
    buckets = client.rows(job, "metrics", buckets=points, **wanted)
    latest = decode_latest_metrics(client.job(job))
    for source in _read_new_part(client, job, "sources"):  # a job's status does not carry these
        latest |= {f"source_{field}/{source['name']}": source[field] for field in ("share", "epochs", "tokens")}
    series: dict[str, list[Any]] = {}
    for row in buckets:
        series.setdefault(row["name"], []).append(row)
    rows = [metric_row(aggregates, latest) for aggregates in series.values()]
    rows.sort(key=lambda row: (*REWARD_METRICS, row["metric"]).index(row["metric"]))
    show(buckets if as_json else rows, "metric step last min max curve", as_json)


def _print_csv(client: Client, job: str, wanted: dict[str, str]) -> None:
    # Nothing is printed before the first request: for a job's name, it fails, and the command is repeated with the id.
    rows = client.rows(job, "metrics", after=-1, limit=CSV_PAGE_POINTS, **wanted)
    sys.stdout.write(format_csv([CSV_COLUMNS], "\n"))
    while rows:
        # A full page may end in the middle of a step. That step is read again with the next page.
        last = rows[-1]["step"]
        complete = [row for row in rows if row["step"] < last] if len(rows) == CSV_PAGE_POINTS else rows
        cells = ([row.get(column) for column in CSV_COLUMNS] for row in map(decode_floats, complete))
        sys.stdout.write(format_csv(cells, "\n"))
        rows = client.rows(job, "metrics", after=complete[-1]["step"], limit=CSV_PAGE_POINTS, **wanted)


def _show_completions(client: Client, job: str, step: int | None, csv: bool, as_json: bool) -> None:
    rows = client.rows(job, "rollouts", after=(step or 1) - 1, tail=not (step or csv), limit=1)
    if not rows or step not in (None, rows[0]["step"]):
        which = f" of step {step}" if step else ""
        raise ValueError(f"job {job} has no sample completions{which}; only committed steps of on-policy jobs have any")
    if csv:
        _print_completions_csv(rows if step else _read_rollouts(client, job))
    elif as_json:
        print_json(rows)
    elif rows[0]["error"]:
        raise ValueError(rows[0]["error"])
    else:
        out.print("\n".join(rollout_lines(rows[0])), highlight=False)


def _read_rollouts(client: Client, job: str) -> Iterator[Rollout]:
    after = 0
    while page := client.rows(job, "rollouts", after=after, limit=CSV_PAGE_ROLLOUTS):
        yield from page
        after = page[-1]["step"]


def _print_completions_csv(rollouts: Iterable[Rollout]) -> None:
    names: list[str] | None = None
    for rollout in rollouts:
        if rollout["error"]:
            err.print(f"warning: {rollout['error']}")
        for each in rollout["completions"]:
            if names is None:
                names = list(each["rewards"])
                header = [*COMPLETION_COLUMNS, *(f"rewards/{sanitize(name)}" for name in names)]
                sys.stdout.write(format_csv([header], "\n"))
            texts = map(sanitize, (rollout["prompt"], each["text"]))
            numbers = [each["tokens"], each["is_truncated"], each["advantage"], *map(each["rewards"].get, names)]
            sys.stdout.write(format_csv([[rollout["step"], *texts, *numbers]], "\n"))


@command
def checkpoints(job: Job, as_json: AsJson = False) -> None:
    """List the job's checkpoints."""
    rows = connect().rows(job, "checkpoints")
    kept = [row | {"state": "damaged" if row.get("is_damaged") else "saved"} for row in rows if not row["is_deleted"]]
    show(rows if as_json else kept, "number step generation at state", as_json)


@command
def export(
    job: Job,
    target: Annotated[
        Path | None, typer.Argument(help="the archive (default: JOB.zip), or a new folder (default: JOB-FORMAT)")
    ] = None,
    format: Annotated[
        Literal["hf", "peft"] | None,
        typer.Option(help="write a folder: hf is a Hugging Face model with LoRA merged, peft is a LoRA adapter"),
    ] = None,
    checkpoint: Annotated[
        str | None, typer.Option(help="a step, best or latest (default: best if the job has one, else latest)")
    ] = None,
    dtype: Annotated[
        Literal["bf16"] | None, typer.Option(help="round the weights to this type (default: as trained, normally fp32)")
    ] = None,
    ckpt: Annotated[bool, typer.Option(help="include weights.ckpt in MindSpore's format")] = False,
    raw: Annotated[bool, typer.Option(help="weights as stored in the checkpoint, with slices not merged")] = False,
    no_weights: Annotated[bool, typer.Option("--no-weights", help="omit the weights")] = False,
    no_files: Annotated[bool, typer.Option("--no-files", help="omit a script's output files")] = False,
) -> None:
    """Export a job's spec, events, metrics, logs and weights as a zip archive, or its model as a folder.

    A sweep's id or name selects its winner. A job of the same name takes precedence.
    """
    if format and (ckpt or raw):
        raise ValueError(f"--format {format} cannot be combined with --ckpt or --raw; remove one")
    has_weight_options = format or ckpt or raw or checkpoint
    if no_weights and has_weight_options:
        raise ValueError("--no-weights cannot be combined with --format, --ckpt, --raw or --checkpoint; remove one")
    if dtype and (raw or no_weights):
        raise ValueError(f"--dtype {dtype} cannot be combined with --raw or --no-weights; remove one")
    path = target or Path(f"{job}-{format}" if format else f"{job}.zip")
    client = connect()
    job = resolve_winner(client, job)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", UserWarning)
        if format:
            client.export_model(job, path, format, checkpoint, dtype=dtype)
        else:
            has_weights = client.export(
                job, path, ckpt, raw, checkpoint, weights=not no_weights, files=not no_files, dtype=dtype
            )
            if not (has_weights or no_weights):
                err.print(f"warning: the archive has no weights, because job {job} has no checkpoint")
    for warning in caught:
        err.print(f"warning: {sanitize(str(warning.message))}", soft_wrap=True)
    out.print(str(path))
    if format and IS_FULL:
        suggest(f"`muster chat {shlex.quote(str(path))}`, or load the folder with {LOADERS[format]}")


@subcommand(app, "open")
def open_ui(
    is_printed: Annotated[bool, typer.Option("--print", help="print the link instead of opening it")] = False,
) -> None:
    """Open the web UI with a single-use login link."""
    url = connect().link()
    if is_printed or not webbrowser.open(url):
        out.print(url)


@command
def top() -> None:
    """Show a live view of nodes and active jobs. Exit with Ctrl-C."""
    client = connect()
    with Live(console=out, screen=out.is_terminal, auto_refresh=False) as live:
        while True:
            rows = [job_row(job) for job in client.jobs(phase=ACTIVE_PHASES)]
            columns = [*TOP_COLUMNS.split(), *select_metric_columns(rows), "reason"]
            nodes = [node_row(node) for node in client.nodes()]
            node_table = table(nodes, ["name", "is_alive", "closed", "total", "ranks"])
            live.update(Group(node_table, table(rows, columns)))
            live.refresh()
            time.sleep(TOP_REFRESH_SECONDS)
