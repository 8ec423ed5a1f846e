"""Queries for the metrics that a job with a mixture reports for each source, such as `source_share/NAME`."""

from collections.abc import Collection, Iterable, Mapping
from typing import Any

from sqlalchemy import Connection

from service.store.repository import Rows
from service.store.telemetry.metrics import find_latest, split_non_finite
from workers.numerics.metrics import EVALUATION_PREFIX, SOURCE_EPOCHS, SOURCE_SHARE, SOURCE_TOKENS

FIELDS = {"share": SOURCE_SHARE, "epochs": SOURCE_EPOCHS, "tokens": SOURCE_TOKENS}


def group_by_source(names: Collection[str]) -> dict[str, dict[str, str]]:
    """Return the metric names of each source, by their prefix up to and including the slash before the source."""
    shared = [name.removeprefix(SOURCE_SHARE) for name in names if name.startswith(SOURCE_SHARE)]
    groups: dict[str, dict[str, str]] = {source: {} for source in shared if source}
    for name in names:
        if name.startswith((EVALUATION_PREFIX, *FIELDS.values())):
            # Both the name of an evaluation's metric and that of a source may contain slashes.
            starts = (index + 1 for index, character in enumerate(name) if character == "/")
            if start := next((each for each in starts if name[each:] in groups), None):
                groups[name[start:]][name[:start]] = name
    return groups


def list_other_sources_metrics(names: Collection[str], sources: Iterable[str]) -> set[str]:
    """Return the metrics of all sources but these."""
    groups = group_by_source(names)
    return {name for source in groups.keys() - set(sources) for name in groups[source].values()}


def find_sources(connection: Connection, job: str) -> Rows:
    """Return each source's latest share, epochs, tokens and evaluation metrics, the largest share first."""
    latest = find_latest(connection, job)
    rows = [
        _describe_source(source, {prefix: latest[name] for prefix, name in names.items()})
        for source, names in group_by_source(latest).items()
    ]
    return sorted(rows, key=lambda row: (-(row["share"] or 0), row["name"]))


def _describe_source(source: str, latest: Mapping[str, tuple[int, float]]) -> dict[str, Any]:
    """`latest` has the last step and value of each of the source's metrics, by prefix."""
    values = {prefix: value for prefix, (_, value) in latest.items()}
    numbers, _ = split_non_finite(values)
    evaluated = {prefix[:-1]: value for prefix, value in values.items() if prefix.startswith(EVALUATION_PREFIX)}
    evaluation, non_finite = split_non_finite(evaluated)
    row: dict[str, Any] = {"name": source, "step": latest[SOURCE_SHARE][0]}
    row |= {field: numbers.get(prefix) for field, prefix in FIELDS.items()}
    if row["tokens"] is not None:
        row["tokens"] = int(row["tokens"])
    return row | {"evaluation": evaluation, "non_finite": non_finite}
