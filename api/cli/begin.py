"""The `muster example` command, which copies a bundled example."""

import shutil
from pathlib import Path
from typing import Annotated

import typer

from api.cli.shell import command, out
from service.settings import ROOT
from workers.common.jobfolder.names import did_you_mean
from workers.recipes import finetune

FOLDERS = [finetune.FOLDER, *(path.parent for path in (ROOT / "examples").glob("*/job.yaml"))]
EXAMPLES = dict(sorted((folder.name, folder) for folder in FOLDERS))


@command
def example(
    name: Annotated[str, typer.Argument(help=f"one of {', '.join(EXAMPLES)}")] = "digits",
    target: Annotated[Path | None, typer.Argument(help="destination folder (default: ./NAME)")] = None,
) -> None:
    """Copy a bundled example into a new folder."""
    if name not in EXAMPLES:
        remedy = f"{did_you_mean(name, EXAMPLES)}choose from {', '.join(EXAMPLES)}"
        raise ValueError(f"unknown example {name!r}; {remedy}")
    source = EXAMPLES[name]
    folder = target or Path(name)
    if folder.exists():
        raise ValueError(f"{folder} already exists; choose another folder: `muster example {name} FOLDER`")
    shutil.copytree(source, folder, ignore=shutil.ignore_patterns("__pycache__"))
    out.print(f"{folder}: edit it, then run `muster submit {folder} --follow`")
