"""Can every message and every database carry a value that a user gave?

Pure: a value in, a refusal with its remedy out. It must not know in which field the value stands.
"""

import json
from typing import Any

MAX_NESTING = 64
MAX_JSON_BYTES = 1 << 20
"""Size limit of `labels` and `params`, which are sent to every rank and included in job responses."""


def _flatten(value: Any) -> tuple[int, list[Any]]:
    """Return the nesting depth, counted to at most MAX_NESTING + 1, and the scalar leaves."""
    level, depth, leaves = [value], 0, []
    while level and depth <= MAX_NESTING:
        inner = [item for item in level if isinstance(item, dict | list)]
        leaves += [item for item in level if not isinstance(item, dict | list)]
        level = [leaf for item in inner for leaf in (item.values() if isinstance(item, dict) else item)]
        depth += bool(inner)
    return depth, leaves


def check_storable(value: Any) -> None:
    """Raise ValueError unless the value can be stored as UTF-8 JSON in a database column."""
    depth, leaves = _flatten(value)
    if depth > MAX_NESTING:
        raise ValueError(f"is nested deeper than {MAX_NESTING}; flatten it")
    if any(isinstance(leaf, int) and not -(1 << 63) <= leaf < 1 << 63 for leaf in leaves):
        raise ValueError("holds an integer beyond 64 bits, which no message carries; write it as text")
    try:
        text = json.dumps(value, allow_nan=False, ensure_ascii=False, default=lambda part: None).encode()
    except ValueError as error:  # NaN, infinity, a lone surrogate, an integer of thousands of digits
        raise ValueError(f"cannot be stored as JSON in UTF-8 ({error}); leave that value out") from error
    if len(text) > MAX_JSON_BYTES:
        raise ValueError(f"has {len(text)} bytes as JSON, above {MAX_JSON_BYTES}; put data into the code folder")
    if b"\\u0000" in text:
        raise ValueError("holds a NUL character, which no database column takes; leave it out")
