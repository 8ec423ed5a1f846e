"""`muster plan --device`: estimates layouts from a transformer's config and an accelerator's datasheet."""

import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from functools import reduce
from pathlib import Path

import yaml

from service.planning.accelerators import ClusterSpec
from service.planning.configs import ParsedModel, parse_config
from service.planning.devices import DeviceSpec, devices
from service.planning.host_path import HcclPath, HostPath
from service.planning.parallel_config import RECOMPUTE, enumerate_configs, list_sharded_configs
from service.planning.plan import (
    REACHED,
    SEARCHES,
    USABLE_MEMORY_SHARE,
    ParallelismPlan,
    count_buffers,
    estimate_after_loss,
    plan_accumulation,
    plan_configs,
    predict_step_seconds,
)
from service.planning.transformer import Transformer
from workers.common.jobfolder import yaml_text
from workers.common.jobfolder.jobfile import decode_text, with_field
from workers.common.messages.reason import Json

GBIT = 1e9 / 8
HOST_UNITS = {"pcie": 1e9, "copy": 1e9, "reduce": 1e9, "network": GBIT}
"""Bytes/s per unit of each `--host` value."""
TRANSPORTS = {"host": "through the host", "hccl": "with HCCL", "direct": "with direct links"}
NPU = "910B"
"""The device that HcclPath describes."""
FILES = (".json", ".yaml", ".yml")


def read_model(config: Path, changes: Sequence[str], length: int, *, approximate: bool) -> ParsedModel:
    """Read a `config.json`, or the one in a folder. `length` is the sequence length (0: the model's maximum)."""
    config = config / "config.json" if config.is_dir() else config
    try:
        fields = json.loads(decode_text(config.read_bytes()))
    except json.JSONDecodeError as error:
        rest = error.doc[error.pos :].partition("\n")[0][:40]
        unexpected = f"{rest!r}; JSON allows no comments or trailing commas" if rest else "the end of the file"
        raise ValueError(f"{config} is not valid JSON: {error}, found {unexpected}") from error
    except ValueError as error:
        raise ValueError(f"{config} {error}") from error
    if not isinstance(fields, dict):
        raise ValueError(f"{config} is not a JSON object; with --device it must be a transformer's config.json")
    return parse_config(fields, reduce(with_field, changes, Json()), length, approximate=approximate)


def choose_transport(device: str, transport: str) -> str:
    """Return the given transport, or else the one that a program uses on checked nodes with this device."""
    is_npu = device.upper() == NPU
    if transport == "hccl" and not is_npu and not device.endswith(FILES):
        raise ValueError(f"--transport is hccl, which connects NPUs, but --device is {device}; use host or direct")
    return transport or ("hccl" if is_npu else "host")


def describe_transports(host: HostPath, transport: str) -> str:
    """Return the meaning of the step times, and the assumed bandwidths."""
    values = ",".join(f"{name}={getattr(host, name) / unit:g}" for name, unit in HOST_UNITS.items())
    return (
        f"Ordered by the step time {TRANSPORTS[transport]}. Muster's programs communicate through the host "
        f"(assuming --host {values}), or with HCCL on NPUs that have passed `muster doctor` "
        f"(assuming {HcclPath().reduce / 1e9:g} GB/s per link). Scripts use the vendor's collectives on direct links."
    )


def parse_host_path(text: str) -> HostPath:
    """Parse bandwidths such as `pcie=12,network=25`. Omitted ones keep their defaults."""
    given = {}
    for item in filter(None, text.split(",")):
        name, _, value = (part.strip() for part in item.partition("="))
        if name not in HOST_UNITS:
            raise ValueError(f"{name!r} is unknown; choose from {', '.join(HOST_UNITS)}, as in pcie=12,network=25")
        try:
            given[name] = float(value) * HOST_UNITS[name]
        except ValueError:
            given[name] = math.nan
        if not 1 <= given[name] < math.inf:
            raise ValueError(f"{name} must be a number above 0, in {'Gbit/s' if name == 'network' else 'GB/s'}")
    return HostPath(**given)


def load_cluster(device: str, network: float, memory: int, host: HostPath) -> ClusterSpec:
    """Build a cluster from a device name or file. A nonzero `memory` overrides the device memory, in bytes."""
    if device.endswith(FILES):
        spec = _read_device(Path(device))
    elif device.upper() in devices():
        spec = devices()[device.upper()]
    else:
        raise ValueError(f"--device is {device!r}; choose from {', '.join(devices())}, or pass a .yaml file")
    return ClusterSpec(replace(spec, memory=memory) if memory else spec, network * GBIT, REACHED, host)


def usable_memory(cluster: ClusterSpec) -> int:
    """Return the device memory available to a plan, in bytes."""
    return int(USABLE_MEMORY_SHARE * cluster.device.memory)


def _read_device(path: Path) -> DeviceSpec:
    try:
        return DeviceSpec.of_fields(yaml_text.load(path.read_text(encoding="utf-8")))
    except yaml.YAMLError as error:
        raise ValueError(f"{path} is neither YAML nor JSON: {error}") from error
    except ValueError as error:
        raise ValueError(f"{path} {error}") from error


def plan_on_devices(
    model: Transformer, cluster: ClusterSpec, count: int, batch: int, search: str, recompute: str, transport: str
) -> list[Json]:
    """Return all candidate layouts as output rows, optimized and ordered for `transport`."""
    _check_choice("--transport", transport, TRANSPORTS)
    _check_choice("--search", search, SEARCHES)
    if recompute:
        _check_choice("--recompute", recompute, dict.fromkeys(RECOMPUTE))
    ways = tuple(way for way in RECOMPUTE if recompute in ("", way))
    clusters = {"direct": replace(cluster, host=None), "host": cluster}
    if transport == "hccl" or cluster.device.is_npu:
        clusters["hccl"] = replace(cluster, host=HcclPath())
    found = [
        each
        for parallel in enumerate_configs(model, count, batch)
        for each in list_sharded_configs(parallel, cluster.device.each)
    ]
    candidates = plan_configs(model, clusters[transport], found, SEARCHES[search], ways)
    if not candidates:
        raise ValueError(
            f"no layout on {count} devices divides the model and a batch of {batch} evenly; change --ranks or --batch"
        )
    return [_plan_row(each, model, clusters, transport) for each in candidates]


def _check_choice(option: str, value: str, known: Mapping[str, object]) -> None:
    if value not in known:
        raise ValueError(f"{option} is {value!r}; choose from {', '.join(known)}")


def _plan_row(plan: ParallelismPlan, model: Transformer, clusters: Mapping[str, ClusterSpec], transport: str) -> Json:
    seconds = {
        name: predict_step_seconds(model, plan.parallel, plan.assignment, cluster) for name, cluster in clusters.items()
    }
    parallel = {
        "shards" if name == "micro_batch_count" else name: value for name, value in asdict(plan.parallel).items()
    }
    return {
        **parallel,
        **asdict(plan.assignment),
        "seconds": seconds["direct"],
        "host_seconds": seconds["host"],
        "hccl_seconds": seconds.get("hccl"),
        "memory": plan.needs.total,
        "memory_after_loss": estimate_after_loss(model, plan, clusters[transport]),
        "gradient_buffers": count_buffers(model, plan.parallel, clusters[transport]),
        "accumulation_group_size": plan_accumulation(model, plan.parallel, clusters[transport]).group_size,
        "needs": asdict(plan.needs),
        "fits": plan.fits,
    }
