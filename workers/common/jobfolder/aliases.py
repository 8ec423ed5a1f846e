"""Aliases for job spec fields, as Megatron and DeepSpeed name them, and durations with units.

Aliases are input only. They are resolved before validation, so stored specs and responses use the canonical names.
"""

import re
from collections.abc import Collection
from contextlib import suppress
from decimal import Decimal
from typing import Any

from workers.common.messages.reason import Json, Reason

LAYOUT_FIELDS = ("choice", "tensor", "stages", "schedule", "optimizer", "weights", "min", "speeds")
"""The fields of the spec's `layout`, for the light client, which does not have the spec model."""
LAYOUT_ALIASES = {"tensor_parallel": "tensor", "pipeline_parallel": "stages", "weight_sharding": "weights"}
"""Accepted both at the top level and inside `layout`."""
MICRO_BATCH = "micro_batch_size"
GLOBAL_BATCH = "global_batch_size"
ALIASES = (*LAYOUT_ALIASES, MICRO_BATCH, GLOBAL_BATCH)
UNIT_SECONDS = {"ms": 0.001, "s": 1, "min": 60, "m": 60, "h": 3600, "d": 86400}
DURATION_TERM = rf"([0-9]{{1,12}}(?:\.[0-9]+)?) ?({'|'.join(UNIT_SECONDS)}) ?"
DURATION = f"({DURATION_TERM})+"
MAX_MICRO_BATCHES = 1 << 16
"""The limit of `shards`, for the error of a user who has set `global_batch_size` instead."""
MAX_QUANTITY_CHARACTERS = 100
"""A longer string is not read as a duration or a size."""


class AliasError(ValueError):
    """An alias has an invalid value or contradicts another field."""

    def __init__(self, field: str, value: Any, problem: Reason) -> None:
        super().__init__(f"{field} is {value!r}: {problem}")
        self.field = field
        self.value = value
        self.problem = problem

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.field, self.value, self.problem)


def parse_duration(value: Any) -> Any:
    """Convert a duration such as `90s`, `2h` or `1h30m` to seconds. Other values are returned unchanged."""
    if not isinstance(value, str) or len(value) > MAX_QUANTITY_CHARACTERS or not re.fullmatch(DURATION, value.strip()):
        return value
    terms = re.findall(DURATION_TERM, value)
    return float(sum(Decimal(amount) * Decimal(str(UNIT_SECONDS[unit])) for amount, unit in terms))


def resolve_aliases(fields: Json) -> Json:
    """Return the spec with canonical field names only. Raises AliasError."""
    fields = rename_aliases(fields)
    if (value := fields.pop(GLOBAL_BATCH, None)) is None:
        return fields
    total = _parse_size(GLOBAL_BATCH, value)
    if fields.get("script"):
        raise AliasError(GLOBAL_BATCH, total, Reason.of("batch_set_by_script"))
    size, count = (fields.get(name) for name in ("shard_batch", "shards"))
    if size is None and count is None:
        raise AliasError(GLOBAL_BATCH, total, Reason.of("batch_needs_micro_batch"))
    if size is None:
        return fields | {"shard_batch": _divide_batch(total, _parse_size("shards", count), "batch_not_shards_multiple")}
    micro_batch_count = _divide_batch(total, _parse_size("shard_batch", size), "batch_not_size_multiple")
    if count is not None and _parse_size("shards", count) != micro_batch_count:
        raise AliasError(GLOBAL_BATCH, total, Reason.of("batch_shards_conflict", shards=count, size=size))
    if micro_batch_count > MAX_MICRO_BATCHES:
        problem = Reason.of("batch_too_many_micro_batches", count=micro_batch_count, most=MAX_MICRO_BATCHES)
        raise AliasError(GLOBAL_BATCH, total, problem)
    return fields | {"shards": micro_batch_count}


def rename_aliases(fields: Json) -> Json:
    """Return a copy of the spec with all aliases renamed, except `global_batch_size`. Raises AliasError."""
    fields = _rename(fields, MICRO_BATCH, "shard_batch")
    outer = {alias: fields.pop(alias) for alias in LAYOUT_ALIASES if alias in fields}
    layout = _expand_layout(fields.get("layout")) if outer else fields.get("layout")
    if isinstance(layout, dict):  # anything else is left to validation
        fields["layout"] = rename_layout_aliases(rename_layout_aliases(layout) | outer)
    return fields


def rename_layout_aliases(layout: Json) -> Json:
    """Return a layout with canonical field names. Raises AliasError."""
    for alias, name in LAYOUT_ALIASES.items():
        layout = _rename(layout, alias, name, "layout.")
    return layout


def override_fields(spec: Json, overrides: Json) -> Json:
    """Replace top-level fields of a renamed spec. A parallelism alias keeps the rest of the layout."""
    renamed = rename_aliases(overrides)
    layout = _expand_layout(spec.get("layout"))
    if "layout" in renamed and "layout" not in overrides and isinstance(layout, dict):
        renamed["layout"] = layout | renamed["layout"]
    return spec | renamed


def drop_derived_batch_field(spec: Json, overridden: Collection[str]) -> Json:
    """Remove the batch field that an override makes stale, because any two of the three determine the third."""
    names = ("shards", GLOBAL_BATCH, "shard_batch")
    explicit = {"shard_batch" if name == MICRO_BATCH else name for name in overridden}
    if explicit.isdisjoint(names) or any(spec.get(name) is None for name in names):
        return spec
    stale = next((name for name in names if name not in explicit), None)
    return {name: value for name, value in spec.items() if name != stale}


def _expand_layout(layout: Any) -> Any:
    if isinstance(layout, str) and layout.strip().lower() == "auto":
        return {"choice": "auto"}
    return {} if layout is None else layout


def _rename(fields: Json, alias: str, name: str, prefix: str = "") -> Json:
    rest = {key: value for key, value in fields.items() if key != alias}
    if fields.get(alias) is None:
        return ({name: None} | rest) if alias in fields else rest
    value = _parse_size(alias, fields[alias])
    if rest.get(name) is not None and _parse_size(prefix + name, rest[name]) != value:
        raise AliasError(alias, value, Reason.of("alias_conflict", field=prefix + name, value=rest[name]))
    return rest | {name: value}


def _parse_size(field: str, value: Any) -> int:
    with suppress(TypeError, ValueError, OverflowError):
        if not isinstance(value, bool) and 0 < float(value) < 1 << 31 and float(value).is_integer():
            return int(float(value))
    raise AliasError(field, value, Reason.of("size_not_positive"))


def _divide_batch(total: int, divisor: int, code: str) -> int:
    if total % divisor:
        raise AliasError(GLOBAL_BATCH, total, Reason.of(code, size=divisor))
    return total // divisor
