"""A lower bound of a recipe job's NPU memory, which names the options that fit before any weights are downloaded.

Each rank later checks its complete estimate (workers/memory).
"""

import math
from collections.abc import Iterable
from dataclasses import asdict, dataclass, replace
from typing import Any

from api.finetune.pack_memory import describe_packs
from api.finetune.report import Report
from service.planning.accumulation import STATE_SHARE
from service.planning.devices import devices
from service.planning.parallel_config import count_cache_bytes, count_startup_bytes
from service.planning.transformer import Transformer
from workers.common.messages.reason import Reason
from workers.common.spec.model import JobFields
from workers.recipes.finetune.parsing import read_params
from workers.recipes.finetune.settings import Params

WEIGHT_BYTES = 4
HALF_BYTES = 2
"""Per frozen or gathered weight, at the least."""
MOMENT_BYTES = 8
UPDATE_BYTES = 4 + MOMENT_BYTES
"""Per parameter: the gradient and the two moments of AdamW, which optimizer sharding divides."""
STARTUP_SHARE = 0.25
"""The fraction of an NPU's memory that the trace's bound takes with the suggested number of partitions."""


@dataclass(frozen=True, slots=True)
class Footprint:
    """Lower bounds of what a job keeps on its devices besides the training state, in bytes."""

    frozen: float = 0
    """The frozen weights of a whole replica, including a reference or a teacher."""
    cache: float = 0
    """A rank's key-value cache."""
    gathered: float = 0
    """The weights that a rank gathers for a rollout."""
    startup: float = 0
    """What the trace takes on each rank, in any layout."""
    pack_length: float = 0
    pack_base: float = 0
    pack_token: float = 0
    """These three are not lower bounds; see `describe_packs`."""


def find_npu_memory(nodes: Iterable[dict[str, Any]]) -> int | None:
    """Return the bytes of the largest NPU that these rows of nodes report."""
    npus = [device for node in nodes if node["is_alive"] for device in node["devices"] if device["kind"] == "npu"]
    return max(filter(None, (device["memory_total"] for device in npus)), default=None)


def describe_size(
    spec: JobFields, params: Params, model: Transformer | None, teacher: Transformer | None = None
) -> dict[str, Any]:
    """Return the fields of a report that `check_npu_memory` reads. `model` has the size of a rollout batch, if any."""
    if model is None:
        return {}
    layout = spec.layout
    is_partly_frozen = bool(params.uses_lora or params.frozen_layers)
    has_reference = params.objective == "dpo" or params.kl_beta > 0  # it shares the weights that are frozen anyway
    frozen = [model] if is_partly_frozen or has_reference else []
    frozen += [teacher] if teacher else []
    traced = [replace(each, lora=1) for each in frozen] + ([] if is_partly_frozen else [model])
    gathered = model.weights * (1 - 1 / layout.weights) / layout.model_parallel if model.rollout_batch_size else 0
    footprint = Footprint(
        frozen=HALF_BYTES * sum(each.weights for each in frozen),
        cache=model.layers / layout.stages * count_cache_bytes(model, layout.tensor),
        gathered=HALF_BYTES * gathered,
        startup=max(count_startup_bytes(each, params.parts) for each in traced),
        **describe_packs(spec, params, model),
    )
    return {"trained_parameters": None if is_partly_frozen else model.weights, "footprint": asdict(footprint)}


def find_memory_limit(spec: JobFields, npu_bytes: int | None) -> float:
    """Return the bytes of a rank's share of an NPU, by default of a 910B."""
    return (npu_bytes or devices()["910B"].memory) * spec.resources.npu


def check_npu_memory(spec: JobFields, report: Report, npu_bytes: int | None) -> tuple[str, Reason] | None:
    """Return the field to change and why, if a phase exceeds a rank's share of an NPU."""
    limit = find_memory_limit(spec, npu_bytes)
    if not limit:
        return None
    if why := _check_startup(spec, report, limit):
        return "parts", why
    if why := _check_state(spec, report, limit):
        return "weight_sharding", why
    if why := _check_rollouts(spec, report, limit):
        return "rollout_batch_size", why
    return None


def _check_startup(spec: JobFields, report: Report, limit: float) -> Reason | None:
    needs = Footprint(**report.footprint).startup
    if needs <= limit:
        return None
    parts = read_params(spec.params).parts << math.ceil(math.log2(needs / (STARTUP_SHARE * limit)))
    return Reason.of("finetune_npu_startup", needs=_format_size(needs), limit=_format_size(limit), value=parts)


def count_state(spec: JobFields, report: Report, update_bytes: int) -> float:
    """Return a rank's bytes of the weights, and of `update_bytes` for each parameter that it updates."""
    layout = spec.layout
    trained = (report.trained_parameters or 0) * (WEIGHT_BYTES + update_bytes / layout.optimizer)
    return (trained + Footprint(**report.footprint).frozen) / layout.model_parallel / layout.weights


def _check_state(spec: JobFields, report: Report, limit: float) -> Reason | None:
    layout = spec.layout
    needs = count_state(spec, report, UPDATE_BYTES)
    if needs <= limit:
        return None
    parameters = report.trained_parameters or 0
    frozen = Footprint(**report.footprint).frozen
    least = (parameters * (WEIGHT_BYTES + UPDATE_BYTES) + frozen) / layout.model_parallel / (STATE_SHARE * limit)
    weights = max(1 << math.ceil(math.log2(least)), spec.first_ranks // layout.model_parallel)
    sizes = {"needs": _format_size(needs), "limit": _format_size(limit)}
    remedy = {"ranks": weights * layout.model_parallel, "value": weights}
    if frozen:
        share = frozen / layout.model_parallel / layout.weights
        return Reason.of("finetune_npu_frozen", frozen=_format_size(share), **sizes, **remedy)
    code = "pretrain_npu_memory" if report.plan else "finetune_npu_memory"
    return Reason.of(code, parameters=f"{parameters:,}", **sizes, **remedy)


def _check_rollouts(spec: JobFields, report: Report, limit: float) -> Reason | None:
    """A rollout ends before any gradient exists."""
    footprint = Footprint(**report.footprint)
    needs = count_state(spec, report, MOMENT_BYTES) + footprint.cache + footprint.gathered
    if needs <= limit:
        return None
    sizes = {"needs": needs, "cache": footprint.cache, "limit": limit}
    return Reason.of("finetune_npu_rollouts", **{name: _format_size(size) for name, size in sizes.items()})


def _format_size(size: float) -> str:
    return f"{size / 1e9:.0f} GB"
