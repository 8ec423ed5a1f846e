"""Job spec loading and rank configuration for local runs, validated against the service's schema.

An error that matters only to the service is a warning here, so that a job file can be debugged as it is.
"""

import math
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from pydantic import ValidationError

from workers.common.jobfolder import jobfile
from workers.common.jobfolder.aliases import AliasError, resolve_aliases
from workers.common.jobfolder.bundle import BundleError
from workers.common.jobfolder.command import is_plain_script
from workers.common.jobfolder.data_files import parse_data_field
from workers.common.messages.reason import Json, Reason
from workers.common.spec.errors import CROSS_FIELD, field_error, format_errors
from workers.common.spec.model import JobFields, find_conflicts
from workers.common.spec.secret_names import check_clashes
from workers.common.spec.validation import PLACEHOLDERS, check_labels, check_resources, convert_error, keep_valid_fields
from workers.common.spec.work import build_work
from workers.common.wire.devices import VISIBLE_VARIABLES, DeviceKind
from workers.common.wire.hub_access import read_hub_access
from workers.common.wire.protocol import Work

SERVICE_FIELDS = {
    "name",
    "bundle",
    "labels",
    "budgets",
    "backoff",
    "limits",
    "scaling",
    "start_from",
    "track",
    "resume",
    "balance",
    "goal",
    "resources.cpu",
    "resources.memory",
    "resources.custom",
}
"""Fields that a local run does not read."""
RESTRICTED_FIELDS = {"program", "params", "environment", "python"}
"""Fields whose validators enforce limits of the service, such as reserved names and storable values."""


class LocalFailed(Exception):
    """A local run failed. The first line of the message is the cause."""


class LocalRefused(LocalFailed):
    """A local run could not start because of its spec or options."""


def read_spec(path: Path, changes: Iterable[str] = ()) -> dict[str, Any]:
    """Read a job file or folder, apply KEY=VALUE overrides and resolve aliases. Raises LocalRefused."""
    try:
        return resolve_aliases(jobfile.changed(jobfile.read_spec(path)[0], changes))
    except ValueError as error:
        raise LocalRefused(str(error)) from error


def validate(fields: Json, warn: Callable[[str], None] = lambda text: None) -> JobFields:
    """Validate a spec for a local run, and pass errors that affect only the service to `warn`. Raises LocalRefused."""
    if is_plain_script(fields):
        raise LocalRefused(f"invalid job spec: script: {Reason.of('local_plain_script')}")
    fields = fields | {name: fields.get(name) or PLACEHOLDERS[name] for name in ("name", "bundle")}
    data = fields.pop("data", None)  # paths, which `work_of` resolves
    if fields.get("goal") == "plan":  # a local run always trains
        del fields["goal"]
    try:
        spec, warnings = _validate_fields(resolve_aliases(fields))
    except AliasError as error:
        raise LocalRefused(str(error)) from error
    errors = [*check_resources(spec.resources), *check_clashes(spec.secrets, spec.environment)]
    for names, text in find_conflicts(spec):
        # The command line sets the rank count.
        is_tolerated = "ranks" in names or "resume" in names
        findings = warnings if is_tolerated else errors
        findings.append(field_error(CROSS_FIELD, None, text))
    _refuse(errors)
    warnings += check_labels(spec.labels)
    if warnings:
        warn(f"`muster submit` would reject this spec: {format_errors(warnings)}")
    if "every_seconds" not in spec.checkpoint.model_fields_set:  # a local run never restarts
        spec = _replace(spec, ("checkpoint", "every_seconds"), 0)
    return spec.model_copy(update={"data": data or {}})


def _validate_fields(fields: Json) -> tuple[JobFields, list[Json]]:
    """Return the spec and the field errors that a local run tolerates. Raises LocalRefused for the others."""
    try:
        return JobFields.model_validate(fields), []
    except ValidationError as error:
        items = error.errors()
    spec = keep_valid_fields(fields, items)
    tolerated = set()
    for item in items:
        path = item["loc"][:2]
        kind = item["type"]
        value = item["input"]
        name = ".".join(map(str, path))
        exceeds_limit = kind.startswith("less_than") and name != "redundancy"
        # A fraction of a device may be finer than Ray can count.
        is_fraction = name in ("resources.npu", "resources.gpu") and isinstance(value, float)
        is_restricted = name in RESTRICTED_FIELDS or is_fraction
        violates_restriction = kind == "value_error" and is_restricted
        if SERVICE_FIELDS & {name, path[0]}:
            tolerated.add(path)
        elif exceeds_limit or violates_restriction:
            spec = _replace(spec, path, jobfile.as_text(value) if name in ("environment", "python") else value)
            tolerated.add(path)
    fatal = [item for item in items if item["loc"][:2] not in tolerated or item["type"] == "extra_forbidden"]
    _refuse([convert_error(item) for item in fatal])
    return spec, [convert_error(item) for item in items]


def _replace(section: Any, path: Sequence[Any], value: Any) -> Any:
    """Return a copy of a spec section with a new value at `path`, without validation."""
    name, *inner = path
    return section.model_copy(update={name: _replace(getattr(section, name), inner, value) if inner else value})


def _refuse(errors: Sequence[Json]) -> None:
    if errors:
        raise LocalRefused(f"invalid job spec: {format_errors(errors)}")


def checked(fields: Json, ranks: int) -> JobFields:
    """Validate a spec for a run on `ranks` ranks. Raises LocalRefused."""
    spec = validate(fields)
    each = spec.layout.ranks
    most = (
        min(math.ceil(spec.micro_batch_count / spec.layout.weights), spec.accumulation_group_count)
        * spec.layout.network
    )
    if ranks % each:
        raise LocalRefused(f"ranks is {ranks}, but the layout needs {each} per replica; use a multiple of {each}")
    if not each <= ranks <= most:
        unit = "accumulation group" if spec.accumulation_group_size > 1 else "micro-batch"
        raise LocalRefused(f"ranks is {ranks}, outside [{each}, {most}]: each rank needs at least one {unit}")
    return spec


def ranks_of(fields: Json) -> int:
    """Return the number of ranks per replica. Raises LocalRefused."""
    return validate(fields).layout.ranks


def assign_device(kind: DeviceKind, rank: int, share: float, outer: Mapping[str, str]) -> dict[str, str]:
    """Return the variable that gives a rank its share of an accelerator, as Ray does in the service.

    Raises LocalRefused if `outer` lists too few visible devices.
    """
    if kind == "cpu":
        return {}
    variable = VISIBLE_VARIABLES[kind]
    number = rank // max(1, int(1 / share))
    if variable not in outer:
        return {variable: str(number)}
    visible = [each for each in outer[variable].split(",") if each]
    if number >= len(visible):
        raise LocalRefused(
            f"rank {rank} has no {kind.upper()}: {variable} lists {len(visible)}; "
            f"use fewer ranks, or let ranks share one: resources.{kind}=0.5"
        )
    return {variable: visible[number]}


def read_secrets(spec: JobFields) -> dict[str, str]:
    """Return the values of the spec's secrets from this process's environment. Raises LocalRefused."""
    problem = Reason.of("secret_not_exported")
    _refuse([field_error("secrets", name, problem) for name in spec.secrets if not os.environ.get(name)])
    return {name: os.environ[name] for name in spec.secrets}


def work_of(spec: JobFields, folder: Path, host: int, storage: str) -> Work:
    """Build the startup message for one local rank."""
    mesh_position = host % spec.layout.ranks
    hub = read_hub_access(os.environ)
    files = {"code": str(folder), "data": {}, "data_paths": _locate_data(spec, folder)}
    return build_work(spec, "local", host, storage, listen="127.0.0.1", mesh_position=mesh_position, hub=hub, **files)


def _locate_data(spec: JobFields, folder: Path) -> dict[str, str]:
    """Return the paths in `data`. For an entry that is a digest, the code folder must have a file of its name."""
    try:
        return {name: str(path) for name, path in parse_data_field(spec.data, folder)[0].items()}
    except BundleError as error:
        raise LocalRefused(str(error)) from error
