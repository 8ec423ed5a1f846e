"""The `muster plan` command: compares parallel layouts for a program, a profiled job or a model config."""

import math
import re
from collections.abc import Collection, Sequence
from dataclasses import replace
from itertools import groupby
from pathlib import Path
from typing import Annotated

import typer

from api.cli.parsers import parse_option
from api.cli.shell import AsJson, command, connect, err, out, print_json, show
from api.installation import require_full_installation
from workers.common.messages.reason import Json
from workers.common.spec.quantities import parse_memory_limit

JOB = re.compile(r"[a-z0-9]{10}")
DEVICE_OPTIONS = (
    *("batch", "network", "length", "flash", "recompute", "search", "approximate", "transport", "host"),
    *("lora", "rollout_batch_size"),
)
LOCAL_OPTIONS = "cores", "speeds"
DEFAULTS = {"tensor": 1, "weights": 1, "stages": 1, "schedule": "1f1b", "optimizer": 1, "runs": 1}
"""Layout values that the table omits."""
COLUMNS = "layout copies step_seconds memory_MiB fits"
DEVICE_COLUMNS = "layout copies host_step_s direct_step_s memory_MiB fits"
MAX_SHOWN = 20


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
        str, typer.Option(help="the accelerator: A100, H100, H200, 910B, or a YAML or JSON description")
    ] = "",
    batch: Annotated[int, typer.Option(min=1, help="with --device: global batch size")] = 512,
    network: Annotated[
        float, typer.Option(min=1, help="with --device: inter-node bandwidth of direct links in Gbit/s")
    ] = 800,
    transport: Annotated[
        str,
        typer.Option(
            help="with --device: order for host or hccl (programs; default: hccl on a 910B), or for direct (scripts)"
        ),
    ] = "",
    host: Annotated[
        str,
        typer.Option(
            help="with --device: host bandwidths pcie, copy, reduce (GB/s) and network (Gbit/s), as in pcie=12"
        ),
    ] = "",
    length: Annotated[int, typer.Option(min=0, help="with --device: sequence length (0: the model's maximum)")] = 0,
    flash: Annotated[bool, typer.Option("--flash", help="with --device: assume flash attention")] = False,
    lora: Annotated[int, typer.Option(min=0, help="with --device: LoRA rank (0: train all weights)")] = 0,
    rollout_batch_size: Annotated[
        int,
        typer.Option(
            min=0, help="with --device: for GRPO or distillation, count a key-value cache of this many sequences"
        ),
    ] = 0,
    recompute: Annotated[
        str, typer.Option(help="with --device: recomputation, one of none, selective, full (default: the best)")
    ] = "",
    search: Annotated[
        str, typer.Option(help="with --device: dynamic; exhaustive, greedy and genetic are for comparison")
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
    limit = parse_option(parse_memory_limit, "--memory", memory)
    note = ""
    limitations: list[str] = []
    if device:
        require_full_installation("`muster plan --device`")
        from api.cli.full import on_devices, plan_notes

        _reject_options(context, LOCAL_OPTIONS, "with --device")
        parsed = on_devices.read_model(model, changes or (), length, approximate=approximate)
        host_path = parse_option(on_devices.parse_host_path, "--host", host)
        cluster = on_devices.load_cluster(device, network, limit, host_path)
        transport = on_devices.choose_transport(device, transport)
        shape = replace(parsed.model, flash=flash, lora=lora, rollout_batch_size=rollout_batch_size)
        parsed = replace(parsed, model=shape)
        layouts = on_devices.plan_on_devices(shape, cluster, ranks, batch, search, recompute, transport)
        labels = {"approximate": bool(parsed.untested), "language_model_only": parsed.is_multimodal}
        candidates = [layout | labels for layout in layouts]
        limit = on_devices.usable_memory(cluster)
        note = "\n".join(plan_notes.describe_model(parsed, cluster))
        note += f"\n{on_devices.describe_transports(host_path, transport)}"
        limitations = [*plan_notes.list_limitations(parsed, cluster, layouts)]
        if not length and not any(layout["fits"] for layout in layouts):
            note += "\nNo layout fits at the model's maximum sequence length; set --length to the training length."
    elif not model.exists() and JOB.fullmatch(str(model)):
        _reject_options(
            context, (*DEVICE_OPTIONS, *LOCAL_OPTIONS, "changes"), "for a job, which is planned from its stored profile"
        )
        candidates = [dict(each) for each in connect().rows(str(model), "layouts", ranks=ranks, memory=memory)]
    elif model.name == "config.json":
        raise ValueError(f"{model} is a model config; specify the accelerator, for example --device A100")
    else:
        require_full_installation("`muster plan FOLDER`", "submit the folder with `--set goal=plan` and plan that job")
        from api.cli.full.on_cpus import plan_on_cpus

        _reject_options(context, DEVICE_OPTIONS, "without --device")
        candidates, limit, note = plan_on_cpus(model, changes or (), ranks, limit, cores, speeds)
    if not candidates:
        raise ValueError(f"no layout on {ranks} ranks gives each replica a micro-batch; raise shards or lower --ranks")
    _show_plan(candidates, limit, note, as_json)
    if limitations:
        (err if as_json else out).print("\n- ".join(["Limitations of Muster for this model:", *limitations]))


def _reject_options(context: typer.Context, unused: Collection[str], where: str) -> None:
    """Raise ValueError if one of the `unused` options, which have no effect in this mode, was given."""
    for option in context.command.params:
        source = context.get_parameter_source(option.name or "")
        is_given = source is not None and source.name == "COMMANDLINE"
        if is_given and option.name in unused:
            raise ValueError(f"{option.opts[0]} has no effect {where}; remove it")


def _show_plan(layouts: list[Json], limit: int, note: str, as_json: bool) -> None:
    """Print layouts, followed by `note`. `limit` is the memory limit per rank in bytes, or 0 for none."""
    if as_json:
        print_json(layouts)
        return
    columns = DEVICE_COLUMNS if "host_seconds" in layouts[0] else COLUMNS
    if layouts[0].get("hccl_seconds"):
        columns = columns.replace("host_step_s", "host_step_s hccl_step_s")
    show([_layout_row(choice, limit) for choice in layouts[:MAX_SHOWN]], columns)
    needs = ", ".join(f"{name} {size >> 20:,}" for name, size in layouts[0]["needs"].items())
    lines = [note, f"Memory of the first layout (MiB): {needs}"]
    first = layouts[0]
    if first.get("transport") == "hccl":
        lines.append("Step times and memory assume that the ranks communicate with HCCL.")
    weights = first.get("weights", 1)
    if weights > 1 and weights * first.get("optimizer", 1) == first["copies"]:
        lines.append("The first layout has one replica, so a failure repeats the steps since the last checkpoint.")
    if len(layouts) > MAX_SHOWN:
        lines.append(f"{MAX_SHOWN} of {len(layouts)} layouts; --json lists all")
    out.print("\n".join(filter(None, lines)))


def _layout_row(choice: Json, limit: int) -> Json:
    layout = {name: choice[name] for name, value in DEFAULTS.items() if choice.get(name, value) != value}
    if "samples" in choice:
        layout |= {"shard_batch": choice["samples"], "recompute": _format_stages(choice["recompute"])}
        if len(set(choice["layers"])) > 1:
            layout["layers"] = _format_stages(choice["layers"])
    written = ",".join(f"{name}={value}" for name, value in layout.items())
    excess_mib = math.ceil((choice["memory"] - limit) / (1 << 20))
    return {
        "layout": written or None,
        "copies": choice["copies"],
        "step_seconds": choice["seconds"],
        "host_step_s": choice.get("host_seconds"),
        "hccl_step_s": choice.get("hccl_seconds"),
        "direct_step_s": choice["seconds"],
        "memory_MiB": choice["memory"] >> 20,
        "fits": "yes" if choice["fits"] else f"{excess_mib} MiB over",
    }


def _format_stages(values: Sequence[object]) -> str:
    """Run-length encode per-stage values, as in 11+6*12+11."""
    groups = [(value, len(list(same))) for value, same in groupby(values)]
    if len(groups) == 1:
        return str(values[0])
    return "+".join(f"{count}*{value}" if count > 1 else str(value) for value, count in groups)
