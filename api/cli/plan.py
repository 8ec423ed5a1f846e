"""Which layout suits a model? `muster plan` asks the planner, for a program here, or a model on other devices."""

import os
import re
import sys
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Any

import msgspec
import typer

from api.cli.on_devices import cluster_of, describe_model, on_devices, read_model, room_of
from api.cli.plan_table import show_plan
from api.cli.shell import AsJson, command, connect
from service.control.spec import coercion as meant
from service.planning.devices import devices
from service.planning.layouts import choices, listed
from service.planning.plan import SEARCHES
from service.planning.spread import RECOMPUTE
from service.settings import ROOT
from workers.jobfolder.aliases import LAYOUT_ALIASES
from workers.profiling.process import measure
from workers.wire.costs import Survey

Json = dict[str, Any]
JOB = re.compile(r"[a-z0-9]{10}")
ON_DEVICES = "batch", "network", "length", "flash", "recompute", "search", "approximate"
HERE = "cores", "speeds"
"""Parameters that go with --device; those of programs that are measured here."""


@command
def plan(
    context: typer.Context,
    model: Annotated[
        Path,
        typer.Argument(help="a folder with job.yaml, or a job's id; with --device a transformer's config.json"),
    ],
    ranks: Annotated[int, typer.Option(min=1, help="over how many ranks, or devices")],
    memory: Annotated[str, typer.Option(help="what a rank may take, as 2GB")] = "",
    changes: Annotated[
        list[str] | None,
        typer.Option("--set", metavar="KEY=VALUE", help="change a field of job.yaml, or of config.json"),
    ] = None,
    device: Annotated[
        str, typer.Option(help=f"the accelerator: {', '.join(devices())}, or a file that tells of it")
    ] = "",
    batch: Annotated[int, typer.Option(min=1, help="with --device: samples of a step")] = 512,
    network: Annotated[float, typer.Option(min=1, help="with --device: Gbit/s from node to node")] = 800,
    length: Annotated[
        int, typer.Option(min=0, help="with --device: tokens of a sample (0: all that the model takes)")
    ] = 0,
    flash: Annotated[
        bool, typer.Option("--flash", help="with --device: attention keeps no scores (flash attention)")
    ] = False,
    recompute: Annotated[
        str, typer.Option(help=f"with --device: only {', '.join(RECOMPUTE)} (default: the best)")
    ] = "",
    search: Annotated[str, typer.Option(help=f"with --device: {', '.join(SEARCHES)}")] = "dynamic",
    approximate: Annotated[
        bool, typer.Option("--approximate", help="with --device: plan an untested model as a dense GPT or Llama")
    ] = False,
    cores: Annotated[int, typer.Option(min=0, help="that the ranks share; default: this machine's")] = 0,
    speeds: Annotated[
        str, typer.Option(help="how fast each rank is beside the others, copy by copy, as 2-2-1-1; default: all alike")
    ] = "",
    as_json: AsJson = False,
) -> None:
    """Say how long a step would take in each layout, and what memory, the fastest that fits first."""
    limit, told = _read(meant.limit, "--memory", memory), ""
    if device:
        _refuse(context, HERE, "with --device")
        parsed = read_model(model, changes or (), length, approximate=approximate)
        cluster = cluster_of(device, network, limit)
        layouts = on_devices(replace(parsed.model, flash=flash), cluster, ranks, batch, search, recompute)
        labels = {"approximate": bool(parsed.untested), "language_model_only": parsed.is_multimodal}
        found, limit, told = [layout | labels for layout in layouts], room_of(cluster), describe_model(parsed)
    elif not model.exists() and JOB.fullmatch(str(model)):
        _refuse(context, (*ON_DEVICES, *HERE, "changes"), "for a job, which is planned as it was measured")
        found = [dict(each) for each in connect().rows(str(model), "layouts", ranks=ranks, memory=memory)]
    elif model.name == "config.json":
        raise ValueError(f"{model} is a model's config; name its devices: --device A100")
    else:
        _refuse(context, ON_DEVICES, "without --device")
        each = _speeds(speeds, ranks)
        survey = _measured(model, changes or (), cores)
        found, told = listed(choices(survey, ranks, each), limit), _describe_obstacle(survey)
    if not found:
        raise ValueError(f"{ranks} ranks have no layout with a shard for each copy; raise shards, or take fewer ranks")
    show_plan(found, limit, told, as_json)


def _describe_obstacle(survey: Survey) -> str:
    """Return which layouts the program rules out, and why."""
    if survey.sharding_obstacle:
        return f"Only data parallelism is listed: {survey.sharding_obstacle}"
    return f"Tensor parallelism is not listed: {survey.tensor_obstacle}" if survey.tensor_obstacle else ""


def _read(read: Callable[[str], Any], option: str, value: str) -> Any:
    """Return what an option's value means. ValueError when it means nothing."""
    try:
        return read(value)
    except ValueError as error:
        raise ValueError(f"{option} is {value!r}: {error}") from error


def _refuse(context: typer.Context, idle: Collection[str], where: str) -> None:
    """ValueError for an option that was typed, and would change nothing."""
    for option in context.command.params:
        source = context.get_parameter_source(option.name or "")
        if option.name in idle and source is not None and source.name == "COMMANDLINE":
            raise ValueError(f"{option.opts[0]} changes nothing {where}; leave it out")


def _speeds(text: str, ranks: int) -> tuple[int, ...]:
    """Return the speed of each rank; empty if all are alike."""
    found = tuple(map(int, _read(meant.speeds, "--speeds", text).split("-"))) if text else ()
    if text and len(found) != ranks:
        raise ValueError(f"--speeds has {len(found)} numbers; give one for each of the {ranks} ranks")
    return found


def _measured(folder: Path, changes: Sequence[str], cores: int) -> Survey:
    """Measure a program's cells on this machine. `cores`: of the machines that are planned for, if not of this one."""
    if fixed := next((change for change in changes if change.startswith(("layout", *LAYOUT_ALIASES))), None):
        raise ValueError(f"--set {fixed} changes nothing, as all layouts are listed; leave it out")
    words = [str(folder), *(f"--set={change}" for change in changes)]
    survey = measure(sys.executable, words, os.environ | {"PYTHONPATH": str(ROOT)})
    if isinstance(survey, str):
        raise ValueError(survey)
    return msgspec.structs.replace(survey, cores=cores or survey.cores)
