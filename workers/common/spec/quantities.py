"""Parsing of numbers, durations and sizes, and formatting of resource amounts in the syntax of `--quota`.

A coercion returns the canonical value, or its input unchanged for the field's type to reject. The light client imports
this module, so it needs no pydantic.
"""

import re
from collections.abc import Mapping
from decimal import Decimal, InvalidOperation
from typing import Any

from workers.common.jobfolder.aliases import MAX_QUANTITY_CHARACTERS, parse_duration
from workers.common.messages.reason import Reason

SIZE = r"[0-9]+(\.[0-9]+)? ?([kKmMgGtT][iI]?)?[bB]?"
POWERS = {"k": 1, "m": 2, "g": 3, "t": 4}
MIN_MEMORY_BYTES = 1 << 20
"""A smaller size probably lacks its unit."""
STANDARD_RESOURCES = {"npu": "NPU", "gpu": "GPU", "cpu": "CPU", "memory": "memory"}
"""Ray resource names by the name that users write. Any other name is a custom resource."""
BYTE_UNITS = {"TiB": 1 << 40, "GiB": 1 << 30, "MiB": 1 << 20}


def to_float(value: Any) -> Any:
    """Convert a numeric string to a float."""
    found = _parse_decimal(value) if isinstance(value, str) else None
    return value if found is None else float(found)


def to_seconds(value: Any) -> Any:
    """Convert a number or a duration such as `2h` to seconds. Raises ValueError for any other string."""
    if isinstance(parsed := to_float(parse_duration(value)), str):
        raise ValueError(Reason.of("duration_invalid"))
    return parsed


def to_int(value: Any) -> Any:
    """Convert a string or float with an integral value to an int."""
    found = _parse_decimal(value) if isinstance(value, str | float) else None
    return value if found is None or found % 1 else int(found)


def _parse_decimal(value: str | float) -> Decimal | None:
    """Return the exact value, or None unless it is a finite number below 10^20. Raises ValueError for a comma."""
    if isinstance(value, str) and "," in value:
        raise ValueError(Reason.of("number_has_comma"))
    try:
        found = Decimal(value)
    except InvalidOperation:
        return None
    return found if found.is_finite() and found.adjusted() < 20 else None


def to_bytes(value: Any) -> Any:
    """Convert a size with a unit to bytes: 1 GB is 10^9 bytes, 1 GiB is 2^30."""
    if not isinstance(value, str) or len(value) > MAX_QUANTITY_CHARACTERS or not re.fullmatch(SIZE, value.strip()):
        return to_int(value)
    amount, unit = re.fullmatch(r"([0-9.]+)(.*)", value.strip().lower()).groups()  # type: ignore[union-attr]
    unit = unit.strip().removesuffix("b")
    base = 1024 if unit.endswith("i") else 1000
    return int(Decimal(amount) * base ** POWERS.get(unit[:1], 0))


def parse_memory_limit(value: str) -> int:
    """Return a memory limit in bytes, or 0 for "". Raises ValueError for an invalid size or a missing unit."""
    found = to_bytes(value or 0)
    lacks_unit = isinstance(found, int) and 0 < found < MIN_MEMORY_BYTES and value.isdecimal()
    if not isinstance(found, int) or found < 0 or lacks_unit:
        raise ValueError(Reason.of("size_needs_unit"))
    return found


def format_resource(resource: str) -> str:
    """Return the name that users write for a Ray resource."""
    return resource.lower() if resource in STANDARD_RESOURCES.values() else resource


def format_amount(resource: str, amount: float) -> str:
    """Format one amount, such as npu=8 or memory=512GiB."""
    units = BYTE_UNITS.items() if resource == "memory" else ()
    unit, size = next(((unit, size) for unit, size in units if amount >= size), ("", 1))
    number = f"{amount / size:.{2 if unit else 4}f}".rstrip("0").removesuffix(".")
    return f"{format_resource(resource)}={number}{unit}"


def format_amounts(amounts: Mapping[str, float], separator: str = ",") -> str:
    """Format amounts, with the standard resources first."""
    names = dict.fromkeys([*STANDARD_RESOURCES.values(), *sorted(amounts)])
    return separator.join(format_amount(name, amounts[name]) for name in names if name in amounts)
