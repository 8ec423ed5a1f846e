"""The commands for getting started: `muster help`, and `muster example`, which copies a bundled example."""

import shutil
from pathlib import Path
from typing import Annotated, Any

import typer

from api.cli.shell import app, command, out, subcommand
from service.settings import ROOT
from workers.common.jobfolder.names import did_you_mean
from workers.recipes import finetune

GRPO = ROOT / "examples" / "grpo"
"""Prompts and a reward for `muster finetune`. Every other example is a job folder."""
FOLDERS = [finetune.FOLDER, GRPO, *(path.parent for path in (ROOT / "examples").glob("*/job.yaml"))]
EXAMPLES = dict(sorted((folder.name, folder) for folder in FOLDERS))


@subcommand(app, "help")
def show_help(
    ctx: typer.Context,
    names: Annotated[list[str] | None, typer.Argument(metavar="COMMAND", help="such as submit, or team create")] = None,
) -> None:
    """List all commands, or explain one."""
    root: Any = ctx.find_root()
    if names:
        root.command.main([*names, "--help"], prog_name=root.info_name)
    else:
        root.command.print_all_commands(root)


@command
def example(
    name: Annotated[str, typer.Argument(help=f"one of {', '.join(EXAMPLES)}")] = "digits",
    target: Annotated[Path | None, typer.Argument(help="destination folder (default: ./NAME)")] = None,
) -> None:
    """Copy a bundled example into a new folder, as a template for your own job."""
    if name not in EXAMPLES:
        remedy = f"{did_you_mean(name, EXAMPLES)}choose from {', '.join(EXAMPLES)}"
        raise ValueError(f"unknown example {name!r}; {remedy}")
    source = EXAMPLES[name]
    folder = target or Path(name)
    if folder.exists():
        raise ValueError(f"{folder} already exists; choose another folder: `muster example {name} FOLDER`")
    shutil.copytree(source, folder, ignore=shutil.ignore_patterns("__pycache__"))
    finetuning = f"finetune MODEL {folder}/prompts.jsonl --objective grpo --reward {folder}/rewards.py:digits"
    arguments = finetuning if source == GRPO else f"submit {folder} --follow"
    out.print(f"{folder}: edit it, then run `muster {arguments}`")
