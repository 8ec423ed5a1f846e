"""CLI commands that submit and control jobs."""

import json
from collections.abc import Iterable
from pathlib import Path
from typing import Annotated, Any, cast

import typer

from api.cli.follow import follow, follow_drill
from api.cli.render import drill_text, format_annotations, list_jobs, sanitize
from api.cli.scheduling import MaxRuntime, Priority, Team
from api.cli.shell import (
    JOB_FAILED,
    AsJson,
    Changes,
    Job,
    Jobs,
    app,
    apply_to_jobs,
    command,
    connect,
    err,
    find_jobs,
    out,
    subcommand,
    suggest,
)
from api.cli.upload_bar import upload_bar
from api.client import Client, changed, read_spec
from api.connection import drop_none
from api.installation import require_full_installation
from workers.common.jobfolder.aliases import LAYOUT_ALIASES, LAYOUT_FIELDS, resolve_aliases
from workers.common.jobfolder.jobfile import find_unbundled_paths, spec_from_command
from workers.common.jobfolder.names import did_you_mean

Follow = Annotated[bool, typer.Option("--follow", "-f", help="show progress until the job ends; Ctrl-C detaches")]
LEFT_BEHIND = (
    "is not in {folder}, the script's uploaded working directory; "
    "pass a folder that contains both with --code, or use an absolute path that exists on every node"
)
FOLLOWED = "note: showing rank 0's output (all ranks: `muster logs {job}`); Ctrl-C detaches and the job keeps running"
DETACHED = "note: `muster logs {job} --follow` shows the job's output"
"""Printed only for scripts, because following a program does not show its output."""
RESUMES_AUTOMATICALLY = (
    "the job is suspended by the scheduler, which `muster resume` cannot override; it resumes automatically when "
    "capacity is available (check with `muster queue`, or move it up with `muster priority`)"
)


@command
def submit(
    spec: Annotated[Path, typer.Argument(help="a job.yaml or .json, or a folder with a job.yaml", exists=True)],
    code: Annotated[Path | None, typer.Option(help="folder to upload (default: the spec's folder)")] = None,
    follow_it: Follow = False,
    dry_run: Annotated[bool, typer.Option(help="validate without creating a job", show_default=False)] = False,
    graphs: Annotated[
        bool, typer.Option("--graphs", help="with --dry-run: compile locally and save MindSpore's IR files")
    ] = False,
    team: Team = None,
    priority: Priority = None,
    max_runtime: MaxRuntime = None,
    changes: Changes = None,
    as_json: AsJson = False,
) -> None:
    """Upload a MindSpore program and its job.yaml, start the job, and print its id."""
    if graphs and not dry_run:
        raise ValueError("--graphs only compiles the program, so it requires --dry-run")
    if graphs:
        require_full_installation("--graphs", "omit it")
    if spec.suffix == ".py" and spec.is_file():
        raise ValueError(
            f"{spec} is not a job spec; run it as a script with `muster run {spec}`, "
            "or submit a folder with a job.yaml, as `muster submit --help` shows"
        )
    body, spec_folder = read_spec(spec)
    _note_new_params(body, changes or ())
    fields = changed(body, changes or ()) | drop_none(team=team, priority=priority, max_runtime=max_runtime)
    folder = code or spec_folder
    client = connect()
    with upload_bar() as progress:
        submission = client.submit(fields, folder, dry_run, progress)
    report_submission(client, submission, as_json, follow_it)
    if follow_it and not (dry_run or as_json):
        suggest(f"`muster export {submission['id']}` downloads the results")
    if graphs:
        from api.cli.full.local import write_graphs

        write_graphs(fields, folder)


@subcommand(app, "run", context_settings={"allow_interspersed_args": False})
def run(
    script: Annotated[str, typer.Argument(help="a Python file, or the start of a `python` or `msrun` command line")],
    arguments: Annotated[list[str] | None, typer.Argument(help="arguments passed to the script")] = None,
    is_module: Annotated[bool, typer.Option("--module", "-m", help="run SCRIPT as a module, like `python -m`")] = False,
    ranks: Annotated[
        int | None, typer.Option(help="number of ranks (default: 1, or msrun's --worker_num)", min=1)
    ] = None,
    elastic: Annotated[
        bool, typer.Option("--elastic", help="train Model.train as a program, which rescales and repeats no step")
    ] = False,
    code: Annotated[
        Path | None, typer.Option(help="folder to upload (default: a bare script's folder, otherwise the current one)")
    ] = None,
    detach: Annotated[bool, typer.Option("--detach", "-d", help="print the job's id and do not follow it")] = False,
    team: Team = None,
    priority: Priority = None,
    max_runtime: MaxRuntime = None,
    changes: Changes = None,
    as_json: AsJson = False,
) -> None:
    """Run an unmodified MindSpore script, as msrun does, and follow it. Put Muster's options before the script."""
    own_options = {"--ranks", "--elastic", "--code", "--detach", "--set", "--team", "--priority", "--max-runtime"}
    if misplaced := sorted(own_options & {word.partition("=")[0] for word in arguments or ()}):
        err.print(f"note: {', '.join(misplaced)} goes to the script; for Muster, write it before {script}")
    try:
        words = ["-m", script] if is_module else [script]
        spec, folder = spec_from_command([*words, *(arguments or ())], ranks, code)
    except FileNotFoundError as error:
        raise typer.BadParameter(f"file {str(error.filename)!r} does not exist", param_hint="SCRIPT") from error
    client = connect()
    if unbundled := find_unbundled_paths(spec["script"][1:], folder):
        err.print(f"note: {', '.join(unbundled)} {LEFT_BEHIND.format(folder=folder)}")
    if elastic:
        spec["elastic"] = True
    fields = changed(spec, changes or ()) | drop_none(team=team, priority=priority, max_runtime=max_runtime)
    with upload_bar() as progress:
        submission = client.submit(fields, folder, progress=progress)
    report_submission(client, submission, as_json, not detach)


@command
def clone(
    job: Job,
    follow_it: Follow = False,
    dry_run: Annotated[bool, typer.Option(help="validate without creating a job")] = False,
    is_resumed: Annotated[bool, typer.Option("--resume", "--go-on", help="resume from the latest checkpoint")] = False,
    team: Team = None,
    priority: Priority = None,
    max_runtime: MaxRuntime = None,
    changes: Changes = None,
    as_json: AsJson = False,
) -> None:
    """Resubmit a job, optionally with changed fields or resuming from its checkpoint."""
    client = connect()
    stored = client.job(job)["spec"]
    _note_new_params(stored, changes or ())
    resumed = {"start_from": {"job": job}} if is_resumed else {}
    body = resolve_aliases(changed(stored | resumed, changes or ()))
    # A job shows `execution: graph` also if it is unset, and setting it is a change.
    chosen = {change.partition("=")[0].strip() for change in changes or ()} & {"execution"}
    fields = {name: value for name, value in body.items() if value != stored.get(name) or name in chosen}
    fields |= {name: None for name in stored if name not in body}
    fields |= drop_none(team=team, priority=priority, max_runtime=max_runtime)
    with upload_bar() as progress:
        submission = client.clone(job, fields, dry_run, progress)
    report_submission(client, submission, as_json, follow_it)


def _note_new_params(spec: dict[str, Any], changes: Iterable[str]) -> None:
    """Warn about overrides that add a new key to `params`, because a misspelled key has no effect."""
    known = spec.get("params") or {}
    names = [change.partition("=")[0].removeprefix("params.") for change in changes if change.startswith("params.")]
    for name in names:
        if name.partition(".")[0] not in known:
            hint = did_you_mean(name, known)
            err.print(f"note: params.{name} is new; {hint}existing params: {', '.join(known) or 'none'}")


def report_submission(client: Client, done: Any, as_json: bool, is_followed: bool) -> None:
    """Print a new job's id and warnings, and follow it if requested. Exits unless a followed job succeeds."""
    if as_json:
        print(json.dumps(done))
    else:
        out.print("acceptable" if done["id"] is None else done["id"])
    for warning in done["warnings"]:
        err.print(f"note: {warning}")
    if done["id"] is None:
        return
    is_script = bool(done["spec"].get("script"))
    if is_script:
        err.print((FOLLOWED if is_followed else DETACHED).format(job=done["id"]))
    elif not (is_followed or as_json):
        suggest(f"`muster status {done['id']}` shows the progress{_describe_scaling(done)}")
    if is_followed:
        ended = follow(client, done["id"], err if as_json else out, is_script=is_script)
        if ended["phase"] != "SUCCEEDED":
            raise typer.Exit(JOB_FAILED)


def _describe_scaling(submission: Any) -> str:
    """Return a clause about `muster scale`, or "" if the job's number of ranks is fixed."""
    ranks = submission["spec"]["ranks"]
    least = ranks["min"]
    most = ranks.get("max") or ranks["initial"]
    return f"; `muster scale {submission['id']} RANKS` sets {least} to {most} ranks" if most > least else ""


def _confirm_request(job: Any, request: str, as_json: bool) -> str:
    """Return one line about an accepted control request, or the job as JSON."""
    if as_json:
        return json.dumps(job)
    if job["phase"] == "CANCELLED":
        return f"{list_jobs([job])}: cancelled"
    is_overruled = request == "resume" and job.get("is_suspended")
    outcome = RESUMES_AUTOMATICALLY if is_overruled else f"{request} requested"
    return f"{list_jobs([job])}: {outcome}"


@command
def scale(
    job: Job,
    ranks: Annotated[str, typer.Argument(help='number of ranks (training processes), or "auto"')],
    as_json: AsJson = False,
) -> None:
    """Change the number of ranks while the job trains. A program repeats no step, and ends with the same weights."""
    count: Any = int(ranks) if ranks.isdigit() else ranks  # validated by the server
    client = connect()
    if (current := client.job(job))["ranks"] != count:
        _warn_of_lost_progress(current)
    print(_confirm_request(client.scale(job, count), "scaling", as_json))
    if not as_json:
        suggest(f"`muster status {job}` shows the ranks as they join or leave")


@command
def layout(
    job: Job,
    wish: Annotated[
        str,
        typer.Argument(metavar="LAYOUT", help="auto, or fields such as weights=4 or tensor=2,stages=2 (omitted: 1)"),
    ],
    as_json: AsJson = False,
) -> None:
    """Change a running job's parallelism. The final weights are unaffected."""
    wish = "choice=auto" if wish.strip() == "auto" else wish
    parts = [part.partition("=") for part in wish.replace(" ", "").split(",") if part]
    names = [*LAYOUT_FIELDS, *LAYOUT_ALIASES]
    known = ", ".join(names)
    if not parts:
        raise ValueError(f"the layout is empty; set any of {known}, or tensor=1 for data parallelism only")
    for name, _, _ in parts:
        if name not in names:
            raise ValueError(f"unknown layout field {name!r}; {did_you_mean(name, names)}valid fields: {known}")
    fields = {name: int(value) if value.isdecimal() else value for name, _, value in parts}
    print(_confirm_request(connect().layout(job, **fields), "layout change", as_json))


@command
def leave(
    job: Job, rank: Annotated[int, typer.Argument(help="rank number from `muster status`")], as_json: AsJson = False
) -> None:
    """Stop one rank gracefully and replace it. To reduce the number of ranks, use `muster scale`."""
    client = connect()
    _warn_of_lost_progress(client.job(job))
    print(_confirm_request(client.leave(job, rank), f"replacement of rank {rank}", as_json))


@command
def pause(job: Job, as_json: AsJson = False) -> None:
    """Save a checkpoint, free the job's resources, and wait for `muster resume`."""
    client = connect()
    _warn_of_lost_progress(client.job(job))
    print(_confirm_request(client.wish(job, "pause"), "pause", as_json))


def _warn_of_lost_progress(job: Any) -> None:
    """Print which steps a running script loses when it is stopped."""
    if job["phase"] == "RUNNING" and job.get("continuation"):
        err.print(sanitize(f"warning: {job['continuation']}"))


@command
def resume(job: Job, as_json: AsJson = False) -> None:
    """Resume a paused job."""
    print(_confirm_request(connect().wish(job, "resume"), "resume", as_json))


@subcommand(app, "checkpoint", hidden=True)
@command
def save(job: Job, as_json: AsJson = False) -> None:
    """Request a checkpoint now. `muster checkpoints` lists it once it is saved."""
    print(_confirm_request(connect().wish(job, "checkpoint"), "checkpoint", as_json))


@subcommand(app, "stop", hidden=True)
@command
def cancel(
    jobs: Jobs, as_json: Annotated[bool, typer.Option("--json", help="print each job as a line of JSON")] = False
) -> None:
    """Cancel jobs permanently. To continue a job later, use `muster pause` instead."""
    client = connect()
    found = find_jobs(client, jobs)
    apply_to_jobs(found, lambda job: _confirm_request(client.wish(job, "cancel"), "cancellation", as_json))


@command
def edit(
    jobs: Jobs,
    label: Annotated[list[str] | None, typer.Option(help="set a label, NAME or NAME=VALUE; repeatable")] = None,
    remove_label: Annotated[list[str] | None, typer.Option(help="remove the label with this name; repeatable")] = None,
    note: Annotated[str | None, typer.Option(help="replace the note; '' clears it")] = None,
    as_json: Annotated[bool, typer.Option("--json", help="print each job as a line of JSON")] = False,
) -> None:
    """Change the labels or the note of jobs. `--label keep` exempts them from retention."""
    added = {name: value for name, _, value in (item.partition("=") for item in label or ())}
    removed = dict.fromkeys(remove_label or ())
    if not added and not removed and note is None:
        raise ValueError("nothing to change; give --label, --remove-label or --note")
    if both := sorted(added.keys() & removed.keys()):
        raise ValueError(f"--label and --remove-label both name {both[0]!r}; remove one")
    client = connect()

    def edit_job(job: str) -> str:
        edited = client.edit_job(job, labels=added | removed, note=note)
        summary = "; ".join(format_annotations(edited)) or "no labels or note"
        return json.dumps(edited) if as_json else f"{list_jobs([edited])}: {summary}"

    apply_to_jobs(find_jobs(client, jobs), edit_job)


@command
def drill(
    job: Job,
    faults: Annotated[
        str,
        typer.Option(help="comma-separated faults: kill, stop, drain, corrupt (a rank); node, partition; controller"),
    ] = "kill,stop,drain",
    count: Annotated[int | None, typer.Option(help="total number of faults (default: one of each)")] = None,
    seed: Annotated[int | None, typer.Option(help="random seed for the order of faults")] = None,
    twin: Annotated[bool, typer.Option(help="also run a fault-free baseline and compare the final weights")] = False,
    as_json: AsJson = False,
) -> None:
    """Inject faults into a running job and verify its fault tolerance. Exits with 1 unless the drill passes.

    Ctrl-C only detaches. The drill continues until its last fault or the end of the job.
    """
    client = connect()
    number = client.drill(job, cast(Any, faults.split(",")), count=count, seed=seed, twin=twin)["id"]
    outcome = follow_drill(client, job, number, err)
    print(json.dumps(outcome, indent=2) if as_json else drill_text(outcome))
    if not outcome["holds"]:
        raise typer.Exit(JOB_FAILED)
