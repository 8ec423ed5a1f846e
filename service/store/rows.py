"""Conversion between database rows and the job state dataclasses.

Fields and columns have the same names, except for HOST_COLUMNS. Only enums, tuples, layouts and the spec are converted.
A message uses two columns: one for its text, and one for its code and arguments.
"""

from dataclasses import asdict, astuple, fields, replace
from datetime import datetime
from functools import lru_cache
from typing import Any

from service.control.state.job import (
    Exclusion,
    Generation,
    GenerationState,
    Host,
    HostState,
    Job,
    Phase,
    StepTime,
    Suspicion,
)
from workers.common.messages.reason import Reason, parts_of
from workers.common.spec.model import JobSpec, Layout

Row = dict[str, Any]
NOT_CONTROLLER_FIELDS = ("id", "spec", "created", "owner", "team", "full_spec", "is_pinned_by_user")
HOST_COLUMNS = {"mesh_position": "seat", "next_mesh_position": "next_seat"}
LAYOUT_FIELDS = tuple(Layout.model_fields)
_build_layout = lru_cache(maxsize=256)(Layout.model_construct)  # thousands of generations share a few layouts
STORED_DEFAULTS = {"conformance": "off", "execution": "graph"}
"""What a missing field means in a stored spec. An upgrade must not add a check that can fail a job."""
STORED_PROGRAM_DEFAULTS = STORED_DEFAULTS | {"transport": "host"}
"""Nor may it change how a program's ranks communicate."""


def _dump_fields(record: Job | Generation | Host | Exclusion) -> Row:
    values = ((field.name, getattr(record, field.name)) for field in fields(record))
    return {name: value.model_dump(mode="json") if isinstance(value, Layout) else value for name, value in values}


def layout_from(column: Row | None) -> Layout | None:
    """Deserialize a layout column without validation, so that a row of another release cannot break job listings."""
    return None if column is None else _build_layout(**{key: column[key] for key in LAYOUT_FIELDS if key in column})


def columns_of(name: str, text: str) -> Row:
    """Serialize a message into its two columns."""
    return {name: str(text), f"{name}_parts": parts_of(text)}


def message_from(row: Any, name: str) -> Reason:
    """Deserialize a message from its two columns."""
    return Reason(row[name], row[f"{name}_parts"])


def spec_in_layout(row: Any) -> Row:
    """Return a job row's spec with its current full (not degraded) layout.

    The micro-batch count is preserved, because its default may depend on the initial layout.
    """
    spec: Row = row["spec"]
    layout = row["whole_layout"] or row["layout"]
    if layout is None or layout_from(layout) == layout_from(spec.get("layout")):  # an older spec lacks new fields
        return dict(spec)
    return spec | {"layout": layout, "shards": JobSpec.model_validate(spec).micro_batch_count}


def job_from(row: Any) -> Job:
    """Return the job of a row of `jobs`."""
    values = {field.name: row[field.name] for field in fields(Job) if field.name != "full_spec"}
    defaults = STORED_DEFAULTS if row["spec"].get("script") else STORED_PROGRAM_DEFAULTS
    values |= {"spec": JobSpec.model_validate(defaults | spec_in_layout(row)), "phase": Phase(row["phase"])}
    values |= {name: message_from(row, name) for name in ("reason", "trouble")}
    values["desired_leaving"] = tuple(row["desired_leaving"])
    values["step_times"] = tuple(StepTime(*item) for item in row["step_times"])
    values["exclusions"] = tuple(map(exclusion_from, row["exclusions"]))
    values["suspicions"] = suspicions_from(row["suspicions"])
    values["ending"] = Phase(row["ending"]) if row["ending"] else None
    for name in ("desired_layout", "refused_layout"):
        values[name] = None if row[name] is None else Layout.model_validate(row[name])
    job = Job(**values)
    if row["whole_layout"] is None:
        return job
    return replace(job.degrade_to(Layout.model_validate(row["layout"])), probe=job.probe, aim=job.aim)


def row_of_job(job: Job) -> Row:
    """Return the job columns that the controller owns. The API writes the spec and the desired state."""
    values = _dump_fields(job)
    for name in [name for name in values if name.startswith("desired_") or name in NOT_CONTROLLER_FIELDS]:
        del values[name]
    full_layout = None if job.full_spec is None else job.full_spec.layout.model_dump(mode="json")
    values |= {"layout": job.spec.layout.model_dump(mode="json"), "whole_layout": full_layout}
    values |= columns_of("reason", job.reason) | {"step_times": [astuple(item) for item in job.step_times]}
    values["exclusions"] = list(map(_dump_exclusion, job.exclusions))
    values["suspicions"] = list(map(asdict, job.suspicions))
    return values | {"phase": job.phase.value, "ending": job.ending.value if job.ending else None}


def _dump_exclusion(exclusion: Exclusion) -> Row:
    converted = {"nodes": list(exclusion.nodes), "since": exclusion.since.isoformat()}
    return _dump_fields(exclusion) | converted | columns_of("why", exclusion.why)


def suspicions_from(column: list[Row]) -> tuple[Suspicion, ...]:
    """Deserialize a job's suspicions."""
    return tuple(Suspicion(**(item | {"nodes": tuple(item["nodes"])})) for item in column)


def exclusion_from(item: Row) -> Exclusion:
    """Deserialize one of a job's exclusions."""
    values = {field.name: item[field.name] for field in fields(Exclusion)}
    values |= {"nodes": tuple(item["nodes"]), "since": datetime.fromisoformat(item["since"])}
    return Exclusion(**(values | {"why": message_from(item, "why")}))


def generation_from(row: Any) -> Generation:
    """Return the generation of a row."""
    values = {field.name: row[field.name] for field in fields(Generation)}
    values |= {name: tuple(row[name]) for name in ("hosts", "addresses", "leaving", "shares")}
    values |= {"state": GenerationState(row["state"]), **{name: message_from(row, name) for name in ("why", "cause")}}
    values |= {name: layout_from(row[name]) for name in ("layout", "smaller")}
    return Generation(**values)


def row_of_generation(job: str, generation: Generation) -> Row:
    """Return the row of a generation."""
    values = _dump_fields(generation) | {"state": generation.state.value, "job": job}
    return values | columns_of("why", generation.why) | columns_of("cause", generation.cause)


def host_from(row: Any) -> Host:
    """Return the host of a row."""
    values = {field.name: row[HOST_COLUMNS.get(field.name, field.name)] for field in fields(Host)}
    values["next_layout"] = layout_from(row["next_layout"])
    return Host(**(values | {"state": HostState(row["state"]), "leaves": message_from(row, "leaves")}))


def row_of_host(job: str, host: Host) -> Row:
    """Return the row of a host."""
    values = {HOST_COLUMNS.get(name, name): value for name, value in _dump_fields(host).items()}
    return values | columns_of("leaves", host.leaves) | {"state": host.state.value, "job": job}
