"""The `finetune` command, the text form of its preview, and the parts that `pretrain` shares."""

import json
import re
import reprlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from inspect import Parameter, signature
from pathlib import Path
from typing import Annotated, Any

import typer
import yaml

from api.cli.jobs import report_submission
from api.cli.render import format_api_error, sanitize
from api.cli.scheduling import MaxRuntime, Priority, Team
from api.cli.shell import AsJson, Changes, command, connect, err, fail, out
from api.cli.text_flags import read_system, read_template
from api.cli.upload_bar import upload_bar
from api.client import MusterError, locate_models, locate_teacher
from api.finetune_options import (
    COMMAND_OPTIONS,
    describe_families,
    explain_foreign_field,
    format_help,
    list_foreign_fields,
)
from api.installation import IS_FULL
from workers.common.messages.reason import Json
from workers.recipes.finetune.options import FINETUNE, Option

Detach = Annotated[bool, typer.Option("--detach", "-d", help="print the job's id and do not follow it")]
SHORT_TEXT = reprlib.Repr()
SHORT_TEXT.maxstring = 80
WEIGHTS_FLAGS = ("--source-weights", "--weights")
RENAMED_FIELDS = {"phases": ("--phase",), "weights": WEIGHTS_FLAGS}
"""The flags of the request fields that have another name on the command line."""
SUBJECT = re.compile(r"(?:\bparams\.|^error(?: \(\d+\))?: |^- |(?<=; ))(\w+)(?=: | is | has | gives )", re.MULTILINE)
"""The field that a refusal is about, after `params.` or at the beginning of a problem."""


def _format_flag(field: str) -> str:
    return f"--{field.replace('_', '-')}"


def _create_parameter(option: Option) -> Parameter:
    """Return a parameter without a default value, so that the request has only the options that were given."""
    flag = _format_flag(option.name)
    if option.kind is bool and option.default is not False:
        flag += f"/--no-{flag[2:]}"
    is_file = option.is_file and option.name != "validation_data"  # which may also be a folder or a hub id
    checks: Json = {"exists": True, "dir_okay": False} if is_file else {}
    declared = typer.Option(flag, *option.aliases, help=format_help(option), rich_help_panel=option.group, **checks)
    kind: Any = option.kind
    if is_file:
        kind = Path
    elif option.kind is list:
        kind = list[str]
    elif option.kind is dict:
        kind = str
    return Parameter(option.name, Parameter.KEYWORD_ONLY, default=None, annotation=Annotated[kind | None, declared])


def _create_foreign_parameter(flag: str, command_name: str) -> Parameter:
    """Return a hidden parameter that refuses a flag of the other command, before the arguments are checked."""
    name = flag.removeprefix("--").replace("-", "_")

    def refuse(is_given: bool | None) -> None:
        if is_given:
            fail(f"error: {explain_foreign_field(command_name, flag)}")

    declared = typer.Option(flag, hidden=True, is_eager=True, callback=refuse)
    return Parameter(name, Parameter.KEYWORD_ONLY, default=None, annotation=Annotated[bool | None, declared])


def declare_options(function: Callable[..., None]) -> Callable[..., None]:
    """Replace `**options` with the options of the function's command in the signature that Typer reads."""
    name = function.__name__
    model, data, *others, _ = signature(function).parameters.values()
    foreign = [
        _create_foreign_parameter(flag, name)
        for field in list_foreign_fields(name)
        for flag in RENAMED_FIELDS.get(field, [_format_flag(field)])
    ]
    parameters = [model, data, *map(_create_parameter, COMMAND_OPTIONS[name]), *others, *foreign]
    vars(function)["__signature__"] = signature(function).replace(parameters=parameters)
    function.__doc__ = str(function.__doc__).format(families=describe_families())
    return function


@contextmanager
def naming_flags(command_name: str, options: Json) -> Iterator[None]:
    """Print a refusal with the command's flags in place of fields. A field that `--set` gives keeps its name."""
    flags = {option.name: _format_flag(option.name) for option in COMMAND_OPTIONS[command_name]}
    flags |= {field: names[0] for field, names in RENAMED_FIELDS.items() if field in options}
    overridden = {item.partition("=")[0].strip().removeprefix("params.") for item in options.get("overrides", ())}

    def rename(match: re.Match[str]) -> str:
        field = match[1]
        if field not in flags or field in overridden:
            return match[0]
        return match[0].removesuffix(field).removesuffix("params.") + flags[field]

    try:
        yield
    except MusterError as error:
        fail(SUBJECT.sub(rename, format_api_error(error.status, error.detail, error.errors)))
    except ValueError as error:
        fail(SUBJECT.sub(rename, f"error: {error}"))


@command
@declare_options
def finetune(
    model: Annotated[
        str, typer.Argument(help="Hugging Face model id, or a model or adapter folder that exists on every node")
    ],
    data: Annotated[
        list[str],
        typer.Argument(
            help="JSON Lines, JSON, CSV, Parquet or text files, dataset folders, "
            "or Hugging Face dataset ids as OWNER/NAME"
        ),
    ],
    *,
    team: Team = None,
    priority: Priority = None,
    max_runtime: MaxRuntime = None,
    dry_run: Annotated[
        bool,
        typer.Option(
            "--dry-run",
            help="show one sample with its loss mask, and test any rewards; the full installation needs no service",
        ),
    ] = False,
    detach: Detach = False,
    overrides: Changes = None,
    as_json: AsJson = False,
    **options: Any,
) -> None:
    """Fine-tune a {families} model, and follow the job until it ends. Ctrl-C detaches."""
    options = collect_options(options, team=team, priority=priority, max_runtime=max_runtime, overrides=overrides)
    options |= {**locate_models(model, options.get("adapter")), **locate_teacher(options), "data": data}
    if "template" in options:
        options["template"] = read_template(options["template"])
    if "system" in options:
        options["system"] = read_system(options["system"])
    if dry_run:
        with naming_flags(FINETUNE, options):
            result = _create_preview(options)
        show_preview(result, as_json, _show_sample)
        if errors := (result["preview"].get("reward_test") or {}).get("errors"):
            fail("\n".join(f"error: {sanitize(error['text'])}" for error in errors))
        return
    with connect() as client:
        with naming_flags(FINETUNE, options), upload_bar() as progress:
            submission = client.finetune(**options, progress=progress)
        report_submission(client, submission, as_json, not detach)
    if not detach:
        suggest_export(submission["id"])
    if not detach and IS_FULL:
        err.print(f"chat with it: muster chat {submission['id']}")


def collect_options(declared: Json, **others: Any) -> Json:
    """Return the options that were given. The values of a repeated flag are joined with commas."""
    joined = {key: ",".join(value) if isinstance(value, list) else value for key, value in declared.items()}
    return {key: value for key, value in (joined | others).items() if value is not None}


def suggest_export(job: str) -> None:
    """Print the command that downloads a finished job's model."""
    err.print(f"export the model with: muster export {job} my-model --format hf", soft_wrap=True)


def _create_preview(options: Json) -> Json:
    """Return the `spec`, `preview` and `warnings`. The light client has no tokenizer, so it asks the service."""
    if IS_FULL:
        from api.cli.full.preview import preview_locally

        return preview_locally(options)
    with connect() as client, upload_bar() as progress:
        return select_preview(client.finetune(**options, dry_run=True, progress=progress))


def select_preview(dry_run: Json) -> Json:
    """Return the fields of the service's dry run that a local one has too."""
    spec = {name: value for name, value in dry_run["spec"].items() if name != "bundle"}
    return {"spec": spec, "preview": dry_run["preview"], "warnings": dry_run["warnings"]}


def show_preview(dry_run: Json, as_json: bool, show_data: Callable[[Json], None]) -> None:
    """Print a dry run's spec, what `show_data` makes of its `preview`, and its notes."""
    if as_json:
        print(json.dumps({"id": None, **dry_run}))
        return
    preview = dry_run["preview"]
    print("# job.yaml for the folder that `muster example finetune` creates")
    print(yaml.safe_dump(dry_run["spec"], allow_unicode=True, sort_keys=False))
    show_data(preview)
    print(f"\nmodel revision: {preview['revision']}" if preview["revision"] else "")
    notes = [*(note["text"] for note in preview["notes"]), *dry_run["warnings"]]
    print(*map(sanitize, dict.fromkeys(notes)), sep="\n")


def _show_sample(preview: Json) -> None:
    is_prompt = preview["sample"] and not any(span["is_trained"] for span in preview["sample"])
    print("First prompt." if is_prompt else "First sample. The loss covers only the lines marked train.")
    for line, is_trained in format_sample(preview["sample"]):
        out.print(line, style="green" if is_trained else None, soft_wrap=True, highlight=False)
    scored = [each for each in (preview.get("reward_test") or {}).get("completions", ()) if each["rewards"]]
    if scored:
        print("\nRewards of sample completions.")
    for completion in scored:
        rewards = ", ".join(f"{name}: {reward}" for name, reward in completion["rewards"].items())
        print(sanitize(f"{rewards} | {SHORT_TEXT.repr(completion['text'])}"))


def format_sample(spans: Sequence[Json]) -> Iterator[tuple[str, bool]]:
    """Yield labelled lines. A line also ends where the mask changes, so real line breaks are shown as escapes."""
    for span in spans:
        text = span["text"].replace("\r", "\\r").replace("\n", "\\n\n")
        for line in filter(None, text.split("\n")):
            yield f"{'train' if span['is_trained'] else 'masked':<6} | {sanitize(line)}", span["is_trained"]
