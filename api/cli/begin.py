"""CLI commands that need no running service: `example` and `local`."""

import json
import os
import shutil
from pathlib import Path
from typing import Annotated

import typer

from api.cli.render import result_text, sanitize
from api.cli.shell import JOB_FAILED, AsJson, Changes, command, err, out, read_hub_variables
from service.settings import ROOT
from workers.jobfolder.names import did_you_mean
from workers.local_spec import LocalFailed, LocalRefused

EXAMPLES = {path.parent.name: path.parent for path in sorted((ROOT / "examples").glob("*/job.yaml"))}


@command
def example(
    name: Annotated[str, typer.Argument(help=f"one of {', '.join(EXAMPLES)}")] = "digits",
    target: Annotated[Path | None, typer.Argument(help="destination folder (default: ./NAME)")] = None,
) -> None:
    """Copy a bundled example into a new folder."""
    if name not in EXAMPLES:
        there = f"{did_you_mean(name, EXAMPLES)}choose from {', '.join(EXAMPLES)}"
        raise ValueError(f"unknown example {name!r}; {there}")
    source, folder = EXAMPLES[name], target or Path(name)
    if folder.exists():
        raise ValueError(f"{folder} already exists; choose another folder: `muster example {name} FOLDER`")
    shutil.copytree(source, folder, ignore=shutil.ignore_patterns("__pycache__"))
    out.print(f"{folder}: edit it, then run `muster submit {folder} --follow`", soft_wrap=True)


@command
def local(
    folder: Annotated[Path, typer.Argument(help="a folder with a job.yaml, or that file", exists=True)],
    ranks: Annotated[int, typer.Option(help="number of ranks", min=1)] = 1,
    scratch: Annotated[
        Path | None,
        typer.Option(help="keep logs and checkpoints in this folder, moving any previous run to a subfolder"),
    ] = None,
    changes: Changes = None,
    as_json: AsJson = False,
) -> None:
    """Train a job on this machine without the service, and show its output."""
    from workers.local import told, train  # deferred to keep CLI startup fast

    os.environ.update(read_hub_variables())
    try:
        ended = train(folder, ranks, changes or (), scratch)
    except LocalRefused as error:
        raise ValueError(str(error)) from error
    except LocalFailed as error:
        err.print(sanitize(f"failed: {told(error)}"), soft_wrap=True)
        raise typer.Exit(JOB_FAILED) from error
    if as_json:
        print(json.dumps(ended, indent=2))
    else:
        out.print(result_text(ended), soft_wrap=True)
