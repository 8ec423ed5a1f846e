"""Commands for hyperparameter sweeps."""

import math
import re
from collections import defaultdict
from pathlib import Path
from typing import Annotated, Literal

import typer

from api.cli.render import sanitize
from api.cli.scheduling import Team
from api.cli.shell import (
    JOB_FAILED,
    AsJson,
    Changes,
    add_group,
    connect,
    err,
    match_jobs,
    out,
    print_json,
    show,
    subcommand,
)
from api.cli.upload_bar import upload_bar
from api.client import Client, MusterError, Sweep, Trial, changed, locate_pretraining, locate_teacher, read_spec
from api.connection import drop_none
from api.finetune_options import FILE_OPTIONS
from api.reward_files import locate_rewards
from api.sdk.sweeps import PREFIX
from workers.common.jobfolder.dataset_layout import is_dataset_id
from workers.common.jobfolder.jobfile import as_text
from workers.common.messages.reason import Json

sweep_app = add_group("sweep", "Search hyperparameters, with a winner that no failure changes.")
SweepId = Annotated[str, typer.Argument(metavar="SWEEP", help="the sweep's id or name")]
SWEEP_ID = re.compile(rf"{PREFIX}[0-9a-f]{{12}}")
MAX_LISTED = 1000
SIZING_FIELD = re.compile(
    r"(\w+_(batch_size|parallel|sharding)|shards|shard_batch|ranks|layout|redundancy|resources|precision|recompute"
    r"|params\.(model|config|lora|frozen_layers|objective|pack|length))\b"
)
"""The fields of a fine-tuning job from which its default packs are chosen."""


@subcommand(sweep_app, "submit")
def submit_sweep(
    path: Annotated[Path, typer.Argument(help="a sweep file, a job file, or a folder with a job.yaml", exists=True)],
    space: Annotated[
        list[str] | None, typer.Argument(metavar="FIELD=VALUES...", help="such as seed=1,2 'params.lr=log(1e-4,0.1)'")
    ] = None,
    method: Annotated[Literal["grid", "random", "halving"] | None, typer.Option(help="default: grid")] = None,
    trials: Annotated[int | None, typer.Option(help="number of random trials")] = None,
    metric: Annotated[
        str | None, typer.Option(help="the metric that ranks the trials (default: eval_loss, or eval_reward with GRPO)")
    ] = None,
    mode: Annotated[Literal["min", "max"] | None, typer.Option(help="default: min for a loss")] = None,
    repeats: Annotated[int | None, typer.Option(help="seeds per trial (default: 1)")] = None,
    parallel: Annotated[int | None, typer.Option(help="the most jobs that run or queue at once (default: 8)")] = None,
    rungs: Annotated[int | None, typer.Option(help="with halving: the number of comparisons (default: 3)")] = None,
    factor: Annotated[int | None, typer.Option(help="with halving: one in this many survives (default: 3)")] = None,
    seed: Annotated[int | None, typer.Option(help="the seed of the random values (default: 0)")] = None,
    team: Team = None,
    changes: Changes = None,
    dry_run: Annotated[bool, typer.Option(help="list the trials without creating them")] = False,
    as_json: AsJson = False,
) -> None:
    """Submit a sweep. A script's options follow `--`, as in `-- --lr=0.1,0.2`."""
    client = connect()
    sweep, code = _read_sweep(client, path, team, [*(space or ()), *(changes or ())])
    sweep |= drop_none(method=method, trials=trials, metric=metric, mode=mode, repeats=repeats, parallel=parallel)
    sweep |= drop_none(rungs=rungs, factor=factor, seed=seed)
    sweep["space"] |= _parse_space(space or [])
    sweep["job"] = changed(sweep["job"], changes or ()) | drop_none(team=team)
    with upload_bar() as progress:
        submission = client.submit_sweep(sweep, code, dry_run, progress)
    _print_warnings(submission["warnings"])
    if as_json:
        print_json(submission)
        return
    rows = [{"trial": number, **as_text(values)} for number, values in enumerate(submission["trials"])]
    if submission["id"]:
        out.print(submission["id"])
    else:
        _print_rows(rows)
    totals = {"steps": submission["steps"], "epochs": submission["epochs"]}
    err.print(", ".join([f"{len(rows)} trials", *(f"{size:,} {unit} in all" for unit, size in totals.items() if size)]))


def _parse_space(arguments: list[str]) -> dict[str, str]:
    """Return the values by field. Of a repeated field, the last counts, with a warning."""
    space: dict[str, str] = {}
    for text in arguments:
        name, _, values = text.partition("=")
        if name in space:
            _print_warnings([f"{name}={space[name]} is replaced by {text}; to search both, separate them with a comma"])
        space[name] = values
    return space


def _print_warnings(warnings: list[str]) -> None:
    for text in warnings:
        err.print(sanitize(f"warning: {text}"))


def _print_rows(rows: list[Json]) -> None:
    rows = [{"_".join(sanitize(name).split()): value for name, value in row.items()} for row in rows]
    show(rows, " ".join(rows[0]))


def _read_sweep(client: Client, path: Path, team: str | None, changes: list[str]) -> tuple[Json, Path | None]:
    """Return a sweep with its job spec, and the code folder to upload. The caller applies the FIELD=... `changes`."""
    sweep, folder = read_spec(path)
    if not sweep.keys() & {"space", "job", "finetune", "pretrain"}:
        return {"job": sweep, "space": {}}, folder
    if not isinstance(sweep.setdefault("space", {}), dict):
        raise ValueError(f"{path}: space must map each field to its values")
    if "pretrain" in sweep and sweep.keys() & {"job", "finetune"}:
        raise ValueError(f"{path}: give only one of job, finetune and pretrain")
    if "pretrain" in sweep:
        return _resolve_pretraining(client, sweep, path, team), None
    match sweep.pop("job", None), sweep.pop("finetune", None):
        case {"finetune": _}, None:
            raise ValueError(f"{path}: finetune replaces job, so move it to the top level")
        case dict(job), None:
            return sweep | {"job": job}, folder
        case str() | None as name, None:
            job, code = read_spec(folder / (name or "."))
            return sweep | {"job": job}, code
        case None, {"model": str(model), "data": str() | list() as data, **rest}:
            options: Json = {str(name): value for name, value in rest.items()}
            files = [_locate_data(str(each), folder) for each in ([data] if isinstance(data, str) else data)]
            options |= {
                name: _locate_data(options[name], folder) for name in FILE_OPTIONS if name in options
            } | drop_none(team=team)
            options |= locate_teacher(options, folder) if isinstance(options.get("teacher"), str) else {}
            options |= {"reward": locate_rewards(options["reward"], folder)} if options.get("reward") else {}
            adapter = options.get("adapter")
            if isinstance(adapter, str) and (folder / adapter).is_dir():
                options["adapter"] = str((folder / adapter).absolute())
            source = folder / model if (folder / model).is_dir() else model
            dry_run = _resolve_finetuning(client, source, files, options, [*map(str, sweep["space"]), *changes])
            _print_warnings(dry_run["warnings"])  # they name the device and the batch size that were chosen
            return sweep | {"job": _pin_datasets(dry_run)}, None
    raise ValueError(f"{path}: give either job (a path or a spec), or finetune (with model and data)")


def _locate_data(name: str, folder: Path) -> str | Path:
    return name if is_dataset_id(name, folder) else folder / name


def _pin_datasets(dry_run: Json) -> Json:
    """Return the spec with the commits that the preview names, since trials can start hours apart."""
    spec: Json = dry_run["spec"]
    notes = " ".join(note["text"] for note in dry_run["preview"]["notes"])
    params = spec["params"]
    names = {*params["data"], params.get("validation_data") or ""}

    def pin(name: str) -> str:
        repository = name.partition("@")[0]
        match = re.search(rf"(?<!\S){re.escape(repository)}@[0-9a-f]{{40}}", notes)
        has_one_revision = sum(each.partition("@")[0] == repository for each in names) == 1
        return match[0] if match and has_one_revision else name

    held_out = {"validation_data": pin(params["validation_data"])} if params.get("validation_data") else {}
    return spec | {"params": params | {"data": [*map(pin, params["data"])]} | held_out}


def _resolve_finetuning(
    client: Client, model: str | Path, files: list[str | Path], options: Json, varied: list[str]
) -> Json:
    """Return the dry run of a sweep's job. The default packs on NPUs would not suit every trial's batch or memory."""
    dry_run = client.finetune(model, files, dry_run=True, **options)
    if not (any(map(SIZING_FIELD.match, varied)) and dry_run["spec"]["params"].get("pack_length")):
        return dry_run
    overrides = ["params.pack_length=0", *options.get("overrides", ())]
    return client.finetune(model, files, dry_run=True, **options | {"overrides": overrides})


def _resolve_pretraining(client: Client, sweep: Json, path: Path, team: str | None) -> Json:
    """Replace the options of `pretrain` with the job that they give. Relative paths start from the sweep's folder."""
    options = sweep.pop("pretrain")
    if not isinstance(options, dict) or not isinstance(options.get("model"), str | dict):
        raise ValueError(f"{path}: pretrain needs a model, sources and tokens, as `muster pretrain` does")
    folder = path if path.is_dir() else path.parent
    options = {str(name): value for name, value in options.items()} | drop_none(team=team)
    options |= {name: folder / str(options[name]) for name in FILE_OPTIONS if name in options}
    body = locate_pretraining(options.pop("model"), options.pop("sources", None), options, folder)
    dry_run = client.pretrain(body.pop("model", None) or body.pop("config"), dry_run=True, **body)
    _print_warnings(dry_run["warnings"])
    return sweep | {"job": dry_run["spec"]}


@subcommand(sweep_app, "ls", hidden=True)
@subcommand(sweep_app, "list")
def list_sweeps(as_json: AsJson = False) -> None:
    """List the latest 100 sweeps."""
    show(connect().sweeps(), "id name phase trials progress best_score owner team created", as_json, _format_summary)


def _format_summary(sweep: Json) -> Json:
    if "trial_counts" not in sweep:  # a service of release 0.3.0
        return sweep
    return sweep | {"trials": sum(sweep["trial_counts"].values()), "progress": f"{int(100 * sweep['progress'])}%"}


@subcommand(sweep_app, "status")
def show_sweep(
    sweep: SweepId, wait: Annotated[bool, typer.Option(help="wait for the end")] = False, as_json: AsJson = False
) -> None:
    """Show a sweep's leaderboard."""
    sweep = _resolve_sweep(sweep)
    found = connect().wait_sweep(sweep, math.inf) if wait else connect().sweep(sweep)
    if as_json:
        print_json(found)
    else:
        _print_leaderboard(found)
    if wait and not found["winner"]:
        raise typer.Exit(JOB_FAILED)


def _print_leaderboard(sweep: Sweep) -> None:
    rows: list[Json] = []
    metric = sweep["options"]["metric"]
    for trial in sweep["trials"]:
        row = {"trial": trial["number"], "state": trial["state"], "job": trial["jobs"][0], **as_text(trial["values"])}
        last_step = trial["steps"][-1] if trial["steps"] else None
        last_score = trial["scores"][-1] if trial["scores"] else None
        rows.append(row | {"step": trial.get("checkpoint_step") or last_step, metric: last_score})
    out.print(sanitize(f"{sweep['id']}  {sweep['name']}  {sweep['phase']}"))
    _print_rows(rows)
    _print_causes(sweep["trials"])
    _print_warnings(sweep["warnings"])
    if sweep["phase"] == "FAILED":
        err.print(sanitize(sweep.get("reason") or f"no trial finished with a finite {metric}"))


def _print_causes(trials: list[Trial]) -> None:
    """Print why trials failed or wait, once for each cause."""
    numbers: defaultdict[str, list[str]] = defaultdict(list)
    for trial in trials:
        if trial.get("reason") and trial["state"] != "stopped":
            numbers[trial["reason"]].append(str(trial["number"]))
    for reason, own in numbers.items():
        out.print(sanitize(f"trial {', '.join(own)}: {reason}"))


@subcommand(sweep_app, "pause")
def pause_sweep(sweep: SweepId) -> None:
    """Pause a sweep's jobs."""
    out.print(f"pausing {connect().control_sweep(_resolve_sweep(sweep), 'pause')['id']}")


@subcommand(sweep_app, "resume")
def resume_sweep(sweep: SweepId) -> None:
    """Resume a paused sweep."""
    out.print(f"resuming {connect().control_sweep(_resolve_sweep(sweep), 'resume')['id']}")


@subcommand(sweep_app, "cancel")
def cancel_sweep(sweep: SweepId) -> None:
    """Cancel a sweep and its jobs."""
    out.print(f"cancelling {connect().control_sweep(_resolve_sweep(sweep), 'cancel')['id']}")


@subcommand(sweep_app, "rm", hidden=True)
@subcommand(sweep_app, "delete")
def delete_sweep(sweep: SweepId, yes: Annotated[bool, typer.Option("--yes", "-y", help="do not ask")] = False) -> None:
    """Permanently delete an ended sweep and its jobs, including the winner, except jobs labeled `keep`."""
    sweep = _resolve_sweep(sweep)
    if yes or typer.confirm(f"Delete {sweep} and its jobs, except those labeled keep?", abort=True):
        connect().delete_sweep(sweep)
        out.print(f"deleted {sweep}")


def _resolve_sweep(reference: str) -> str:
    """Return the id of the sweep with this name, or `reference` if none. Raises ValueError if ambiguous."""
    return _select_sweep(reference, _find_sweeps(connect(), reference))


def _select_sweep(reference: str, matches: list[str]) -> str:
    if len(matches) > 1:
        raise ValueError(f"{reference!r} matches {len(matches)} sweeps; use an id from `muster sweep list`")
    return next(iter(matches), reference)


def _find_sweeps(client: Client, reference: str) -> list[str]:
    if SWEEP_ID.fullmatch(reference):
        return [reference]
    try:
        return [each["id"] for each in client.sweeps(MAX_LISTED) if each["name"] == reference]
    except MusterError as error:
        if error.status != 404:
            raise
        return []  # the service predates sweeps


def resolve_winner(client: Client, reference: str) -> str:
    """Return the winning job if `reference` denotes a sweep and no job, and otherwise `reference`."""
    sweeps = _find_sweeps(client, reference)
    if not sweeps:
        return reference
    if not SWEEP_ID.fullmatch(reference) and match_jobs(reference):
        _print_warnings([f"{reference!r} selects a job; for the winner of the sweep of that name, use {sweeps[0]}"])
        return reference
    winner = client.sweep(_select_sweep(reference, sweeps))["winner"]
    if winner is None:
        raise ValueError(f"{reference} has no winner; see `muster sweep status {reference}`")
    return winner
