"""The `muster plan` command: compares parallel layouts for a program, a profiled job or a model config."""

import os
import re
import sys
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Any

import msgspec
import typer

from api.cli.on_devices import describe_model, load_cluster, plan_on_devices, read_model, usable_memory
from api.cli.plan_table import show_plan
from api.cli.shell import AsJson, command, connect
from service.planning.devices import devices
from service.planning.layouts import choices, listed
from service.planning.plan import SEARCHES
from service.planning.spread import RECOMPUTE
from service.settings import ROOT
from workers.jobfolder.aliases import LAYOUT_ALIASES
from workers.profiling.process import measure
from workers.spec.coercion import normalize_speeds, parse_memory_limit
from workers.wire.costs import Survey

Json = dict[str, Any]
JOB = re.compile(r"[a-z0-9]{10}")
DEVICE_OPTIONS = "batch", "network", "length", "flash", "recompute", "search", "approximate"
LOCAL_OPTIONS = "cores", "speeds"


@command
def plan(
    context: typer.Context,
    model: Annotated[
        Path,
        typer.Argument(help="a folder with job.yaml, or a job's id; with --device a transformer's config.json"),
    ],
    ranks: Annotated[int, typer.Option(min=1, help="number of ranks or devices")],
    memory: Annotated[str, typer.Option(help="memory limit per rank, such as 2GB")] = "",
    changes: Annotated[
        list[str] | None,
        typer.Option("--set", metavar="KEY=VALUE", help="override a field of job.yaml or config.json"),
    ] = None,
    device: Annotated[
        str, typer.Option(help=f"the accelerator: {', '.join(devices())}, or a YAML or JSON description")
    ] = "",
    batch: Annotated[int, typer.Option(min=1, help="with --device: global batch size")] = 512,
    network: Annotated[float, typer.Option(min=1, help="with --device: inter-node bandwidth in Gbit/s")] = 800,
    length: Annotated[int, typer.Option(min=0, help="with --device: sequence length (0: the model's maximum)")] = 0,
    flash: Annotated[bool, typer.Option("--flash", help="with --device: assume flash attention")] = False,
    recompute: Annotated[
        str, typer.Option(help=f"with --device: recomputation, one of {', '.join(RECOMPUTE)} (default: the best)")
    ] = "",
    search: Annotated[
        str, typer.Option(help=f"with --device: {', '.join(SEARCHES)}; non-default searches are for comparison")
    ] = "dynamic",
    approximate: Annotated[
        bool, typer.Option("--approximate", help="with --device: plan an untested model as a dense GPT or Llama")
    ] = False,
    cores: Annotated[int, typer.Option(min=0, help="CPU cores shared by the ranks (default: this machine's)")] = 0,
    speeds: Annotated[
        str, typer.Option(help="relative rank speeds, ordered by model copy, such as 2-2-1-1 (default: equal)")
    ] = "",
    as_json: AsJson = False,
) -> None:
    """Estimate step time and memory for each parallel layout. The fastest layout that fits is listed first."""
    limit, note = _parse_option(parse_memory_limit, "--memory", memory), ""
    if device:
        _reject_options(context, LOCAL_OPTIONS, "with --device")
        parsed = read_model(model, changes or (), length, approximate=approximate)
        cluster = load_cluster(device, network, limit)
        layouts = plan_on_devices(replace(parsed.model, flash=flash), cluster, ranks, batch, search, recompute)
        labels = {"approximate": bool(parsed.untested), "language_model_only": parsed.is_multimodal}
        candidates = [layout | labels for layout in layouts]
        limit, note = usable_memory(cluster), describe_model(parsed)
    elif not model.exists() and JOB.fullmatch(str(model)):
        _reject_options(
            context, (*DEVICE_OPTIONS, *LOCAL_OPTIONS, "changes"), "for a job, which is planned from its stored profile"
        )
        candidates = [dict(each) for each in connect().rows(str(model), "layouts", ranks=ranks, memory=memory)]
    elif model.name == "config.json":
        raise ValueError(f"{model} is a model config; specify the accelerator, for example --device A100")
    else:
        _reject_options(context, DEVICE_OPTIONS, "without --device")
        each = _parse_speeds(speeds, ranks)
        survey = _profile_program(model, changes or (), cores)
        limit = limit or survey.limit
        candidates, note = listed(choices(survey, ranks, each, limit=limit), limit), _describe_obstacle(survey)
    if not candidates:
        raise ValueError(f"no layout on {ranks} ranks gives each replica a micro-batch; raise shards or lower --ranks")
    show_plan(candidates, limit, note, as_json)


def _describe_obstacle(survey: Survey) -> str:
    """Return which layouts the program rules out, and why."""
    if survey.sharding_obstacle:
        return f"Only data parallelism is listed: {survey.sharding_obstacle}"
    return f"Tensor parallelism is not listed: {survey.tensor_obstacle}" if survey.tensor_obstacle else ""


def _parse_option(read: Callable[[str], Any], option: str, value: str) -> Any:
    """Parse an option's value, and name the option in any ValueError."""
    try:
        return read(value)
    except ValueError as error:
        raise ValueError(f"{option} is {value!r}: {error}") from error


def _reject_options(context: typer.Context, idle: Collection[str], where: str) -> None:
    """Raise ValueError if one of the `idle` options, which have no effect in this mode, was given."""
    for option in context.command.params:
        source = context.get_parameter_source(option.name or "")
        if option.name in idle and source is not None and source.name == "COMMANDLINE":
            raise ValueError(f"{option.opts[0]} has no effect {where}; remove it")


def _parse_speeds(text: str, ranks: int) -> tuple[int, ...]:
    """Return each rank's relative speed, or () for equal speeds."""
    speeds = tuple(map(int, _parse_option(normalize_speeds, "--speeds", text).split("-"))) if text else ()
    if text and len(speeds) != ranks:
        raise ValueError(f"--speeds has {len(speeds)} numbers; give one for each of the {ranks} ranks")
    return speeds


def _profile_program(folder: Path, changes: Sequence[str], cores: int) -> Survey:
    """Profile a program's cells on this machine. A nonzero `cores` overrides the measured core count."""
    if fixed := next((change for change in changes if change.startswith(("layout", *LAYOUT_ALIASES))), None):
        raise ValueError(f"--set {fixed} has no effect, because all layouts are listed; remove it")
    arguments = [str(folder), *(f"--set={change}" for change in changes)]
    survey = measure(sys.executable, arguments, os.environ | {"PYTHONPATH": str(ROOT)})
    if isinstance(survey, str):
        raise ValueError(survey)
    return msgspec.structs.replace(survey, cores=cores or survey.cores)
