"""Selectable columns of a job listing, such as `metrics.loss` and `params.optimizer.lr`, and their sort order.

Values are extracted in Python. SQLite and PostgreSQL differ in JSON paths, in collation and in the order of mixed
types, and SQLite cannot parse the NaNs that earlier releases stored.
"""

import json
import math
from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from typing import Any

from service.store.tables import jobs
from workers.common.spec.model import fill_execution

Row = Mapping[Any, Any]
SOURCES = {
    "metrics": (jobs.c.metrics, jobs.c.result),
    **dict.fromkeys(("params", "labels", "spec"), (jobs.c.spec,)),
}
"""The database columns behind each prefix."""
MAX_CHARACTERS = 200
"""Maximum length of a column name, and the length up to which text is compared. A cursor holds both."""
MAX_SUGGESTIONS = 200
"""Maximum number of suggested columns per prefix."""
NUMBER, TEXT, NAN, MISSING = range(4)
"""Kinds of values, in the order that they have in both sort directions."""


def is_column(name: str) -> bool:
    """Return whether a name has the form of a column."""
    prefix, _, path = name.partition(".")
    return prefix in SOURCES and bool(path) and len(name) <= MAX_CHARACTERS


def read_column(row: Row, name: str) -> Any:
    """Return a column's value in a row of `jobs`, or None if it is missing."""
    prefix, _, path = name.partition(".")
    value = _find_value(_read_section(row, prefix), path)
    return float(value) if prefix == "metrics" and value is not None else value


def encode_columns(row: Row, names: Sequence[str]) -> dict[str, Any]:
    """Return the values of columns for JSON, with non-finite numbers as text."""
    values = {name: read_column(row, name) for name in names}
    floats = {name: value for name, value in values.items() if isinstance(value, float)}
    return values | {name: str(value) for name, value in floats.items() if not math.isfinite(value)}


def classify_value(value: Any) -> tuple[int, float | str]:
    """Return a value's kind, and a key that is comparable within that kind."""
    if value is None:
        return MISSING, 0
    if isinstance(value, int | float):
        return (NAN, 0) if math.isnan(value) else (NUMBER, value)
    return TEXT, (value if isinstance(value, str) else json.dumps(value))[:MAX_CHARACTERS]


def suggest_columns(rows: Sequence[Row]) -> list[str]:
    """Return these jobs' metrics, parameters and labels, and the numeric spec fields in which they differ."""
    names = []
    for prefix in ("metrics", "params", "labels"):
        found = {name for row in rows for name in islice(_list_paths(_read_section(row, prefix)), MAX_SUGGESTIONS)}
        names += [f"{prefix}.{name}" for name in sorted(found)[:MAX_SUGGESTIONS]]
    specs = [row["spec"] for row in rows]
    numeric = sorted({name for spec in specs for name, value in spec.items() if type(value) in (int, float)})
    names += [f"spec.{name}" for name in numeric if any(spec.get(name) != specs[0].get(name) for spec in specs)]
    return list(filter(is_column, names))


def _read_section(row: Row, prefix: str) -> Any:
    if prefix != "metrics":
        return fill_execution(row["spec"]) if prefix == "spec" else row["spec"].get(prefix, {})
    # A job may end without the controller having seen its last report.
    final = (row["result"] or {}).get("evaluation", {})
    return row["metrics"] | {name: value for name, value in final.items() if value is not None}


def _find_value(section: Any, path: str) -> Any:
    """Look up a dotted path. Keys may contain dots themselves."""
    if not isinstance(section, dict):
        return None
    if path in section:
        return section[path]
    dots = [index for index, character in enumerate(path) if character == "."]
    found = (_find_value(section.get(path[:dot]), path[dot + 1 :]) for dot in dots)
    return next((value for value in found if value is not None), None)


def _list_paths(section: Row) -> Iterator[str]:
    for key, value in section.items():
        if isinstance(value, dict):
            yield from (f"{key}.{path}" for path in _list_paths(value))
        else:
            yield key
