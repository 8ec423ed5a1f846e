"""Accelerator datasheet values, from devices.json or a user's file."""

import json
from collections.abc import Mapping
from dataclasses import MISSING, dataclass, fields
from functools import cache
from importlib.resources import files
from typing import Any, Self

from workers.common.wire.devices import PEAK_FLOPS


@dataclass(frozen=True, slots=True)
class DeviceSpec:
    """An accelerator's half-precision FLOP/s, memory in bytes, and memory bandwidth in bytes/s."""

    flops: float
    memory: float
    bandwidth: float
    near: float
    """Unidirectional intra-node bandwidth, in bytes/s."""
    each: int
    """Devices per node."""
    mesh: bool = False
    """Whether the node is a point-to-point mesh, where a subset of the devices gets only its share of `near`."""
    source: str = ""

    @property
    def is_npu(self) -> bool:
        """Whether it is the Ascend device of devices.json, possibly with another amount of memory."""
        return self.source == devices()["910B"].source

    @classmethod
    def of_fields(cls, raw: object) -> Self:
        """Validate a device description. Raises ValueError with a message meant to follow the file name."""
        known = {field.name: field for field in fields(cls)}
        wanted = [name for name, field in known.items() if field.default is MISSING]
        if not isinstance(raw, Mapping) or not set(wanted) <= set(raw) <= set(known):
            raise ValueError(
                f"must have the fields {', '.join(wanted)}, and may have mesh and source; it has {_format_keys(raw)}"
            )
        for name in wanted:
            is_count = name == "each"
            is_valid = _is_number(raw[name])
            if is_valid and is_count:
                is_valid = raw[name] == int(raw[name])
            if not is_valid:
                kind = "an integer" if is_count else "a number"
                raise ValueError(f"has {name}: {raw[name]!r}, which must be {kind} above 0, without a unit")
        if not isinstance(raw.get("mesh", False), bool):
            raise ValueError(f"has mesh: {raw['mesh']!r}, which must be true or false")
        return cls(**raw)


def _format_keys(raw: object) -> str:
    keys = ", ".join(map(str, raw)) if isinstance(raw, Mapping) else ""
    return keys or "none"


def _is_number(value: Any) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool) and 0 < value < float("inf")


@cache
def devices() -> dict[str, DeviceSpec]:
    """Return the known devices by name."""
    text = files(__package__).joinpath("devices.json").read_text(encoding="utf-8")
    known = json.loads(text)
    for raw in known.values():
        raw["flops"] = PEAK_FLOPS[raw.pop("model")]
    return {name: DeviceSpec.of_fields(raw) for name, raw in known.items()}
