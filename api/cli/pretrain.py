"""The `pretrain` command and the text form of its plan."""

from pathlib import Path
from typing import Annotated, Any

import typer

from api.cli.finetune import (
    WEIGHTS_FLAGS,
    Detach,
    collect_options,
    declare_options,
    naming_flags,
    select_preview,
    show_preview,
    suggest_export,
)
from api.cli.jobs import report_submission
from api.cli.render import sanitize
from api.cli.scheduling import MaxRuntime, Priority, Team
from api.cli.shell import AsJson, Changes, command, connect, show
from api.installation import IS_FULL
from api.pretrain_options import format_count
from workers.common.messages.reason import Json
from workers.recipes.finetune.options import PRETRAIN

SOURCES_HELP = (
    "[NAME=]LOCATION of each token dataset, as the nodes see it: a folder, a prefix of .bin and .idx files, a token "
    "file, a glob or an s3:// URL; or Megatron's list of weights and prefixes"
)
PHASE_HELP = "other weights from a token count or a step on, as in 8B:web=0.4,code=0.6 or 5000steps:code=1; repeatable"
MIXTURE_HELP = "YAML or JSON file with sources, weights, phases and validation_files; the command line replaces them"
DRY_RUN_HELP = (
    "show each source's size, share, repetitions and first text; the full installation needs no service for this"
)


@command
@declare_options
def pretrain(
    model: Annotated[
        str, typer.Argument(help="config.json of a new model, or a Hugging Face model id or a folder on every node")
    ],
    sources: Annotated[list[str] | None, typer.Argument(metavar="SOURCE", help=SOURCES_HELP)] = None,
    *,
    weights: Annotated[
        list[str] | None,
        typer.Option(
            *WEIGHTS_FLAGS,
            help="weights of the sources, as in web=0.7,code=0.3; their sizes by default",
            rich_help_panel="Data",
        ),
    ] = None,
    phases: Annotated[list[str] | None, typer.Option("--phase", help=PHASE_HELP, rich_help_panel="Data")] = None,
    mixture: Annotated[
        Path | None, typer.Option(help=MIXTURE_HELP, exists=True, dir_okay=False, rich_help_panel="Data")
    ] = None,
    team: Team = None,
    priority: Priority = None,
    max_runtime: MaxRuntime = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help=DRY_RUN_HELP)] = False,
    detach: Detach = False,
    overrides: Changes = None,
    as_json: AsJson = False,
    **options: Any,
) -> None:
    """Pretrain a {families} model on a mixture of token datasets, and follow the job. Ctrl-C detaches."""
    scheduling = {"team": team, "priority": priority, "max_runtime": max_runtime}
    options = collect_options(
        options | {"weights": weights}, phases=phases, mixture=mixture, overrides=overrides, **scheduling
    )
    with naming_flags(PRETRAIN, options):
        if dry_run:
            show_preview(_create_preview(model, sources, options), as_json, show_plan)
            return
        client = connect()
        submission = client.pretrain(model, sources, **options)
    report_submission(client, submission, as_json, not detach)
    if not detach:
        suggest_export(submission["id"])


def _create_preview(model: str, sources: list[str] | None, options: Json) -> Json:
    """Return the `spec`, `preview` and `warnings`. The service answers if this machine cannot."""
    if IS_FULL:
        from api.cli.full.preview import preview_pretraining_locally

        if found := preview_pretraining_locally(model, sources, options):
            return found
    return select_preview(connect().pretrain(model, sources, dry_run=True, **options))


def show_plan(preview: Json) -> None:
    """Print the model's size, tables of the sources and the phases, and the beginning of each source."""
    plan = preview.get("plan")
    if plan is None:
        return
    if plan["parameters"]:
        print(f"The model has {plan['parameters']:,} parameters.")
    print(f"Training takes {plan['steps']:,} steps and {plan['tokens']:,} tokens.\n")
    show(plan["sources"], "source files tokens share tokens_used repetitions", format_row=_format_source)
    if len(plan["phases"]) > 1:
        print()
        for phase in plan["phases"]:
            shares = ", ".join(f"{name} {_format_share(share)}" for name, share in phase["shares"].items())
            print(sanitize(f"From step {phase['step']:,} ({format_count(phase['tokens'])} tokens): {shares}"))
    if sampled := [source for source in plan["sources"] if source.get("sample") is not None]:
        print("\nEach source begins as follows. Unreadable text means that another tokenizer has made it.")
        for source in sampled:
            print(f"{sanitize(source['name'])}: {source['sample']!r}")  # `repr` escapes all control characters


def _format_source(source: Json) -> Json:
    formats = {
        "files": "{:,}".format,
        "tokens": format_count,
        "share": _format_share,
        "tokens_used": format_count,
        "repetitions": "{:,.2f}".format,
    }
    cells = {name: "?" if source[name] is None else convert(source[name]) for name, convert in formats.items()}
    return {"source": source["name"], **cells}


def _format_share(share: float | None) -> str:
    return "?" if share is None else f"{100 * share:.3g}%"
