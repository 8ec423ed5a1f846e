"""Partial validation of a submitted job spec, so that one response lists its errors together.

Invalid fields are dropped until the rest validates. Checks that depend on a dropped field are skipped.
"""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from typing import Annotated, Self, get_args

from pydantic import GetPydanticSchema, ValidationError
from pydantic_core import ErrorDetails, core_schema

from workers.common.jobfolder.aliases import AliasError, resolve_aliases
from workers.common.jobfolder.names import describe_unknown_field, did_you_mean, suggest_field
from workers.common.messages.reason import MESSAGES, Json, Reason
from workers.common.spec.coercion import expand_command
from workers.common.spec.errors import CROSS_FIELD, MAX_ERRORS, field_error, to_json_scalar
from workers.common.spec.model import PROGRAM_FIELDS, JobFields, JobSpec, Resources, find_conflicts

PLACEHOLDERS = {"name": "unread", "program": "unread:unread", "bundle": "0" * 64, "shard_batch": 1}
"""Substitutes for required fields that are missing or invalid."""
FIELDS = {
    name: [inner for kind in (hint, *get_args(hint)) for inner in getattr(kind, "model_fields", ())]
    for name, hint in JobFields.__annotations__.items()
}
"""Each top-level spec field, with the names of its nested fields."""
MAX_LABELS = 1000
SentSpec = Annotated[
    Json,
    GetPydanticSchema(
        lambda _, build: core_schema.no_info_wrap_validator_function(
            lambda sent, validate: sent if isinstance(sent, dict) else validate(sent), build(JobSpec)
        )
    ),
]
"""A request body that OpenAPI presents as a JobSpec. The route validates it with `SpecDraft.of`, off the event loop."""


def convert_error(item: ErrorDetails, known: Collection[str] | None = None) -> Json:
    """Convert a pydantic error to {field, value, problem}. `known` defaults to the fields of a job spec."""
    if isinstance(cause := item.get("ctx", {}).get("error"), AliasError):
        return field_error(cause.field, to_json_scalar(cause.value), cause.problem)
    place = _error_path(item)
    text = describe_value_error(item)
    if item["type"] == "json_invalid":
        text = Reason.of("body_not_json", why=item["ctx"]["error"], offset=place[-1])
        place = place[:-1]
    if item["type"] == "extra_forbidden":
        text = _describe_unknown_field(place, known)
    return field_error(".".join(place) or CROSS_FIELD, to_json_scalar(item.get("input")), text)


def describe_value_error(item: ErrorDetails) -> Reason:
    """Return pydantic's message with the code of the validator that raised it, or else with that of its error type."""
    text = item["msg"].removeprefix("Value error, ")
    context = item.get("ctx", {})
    if isinstance(cause := context.get("error"), ValueError):
        return Reason.from_error(cause).with_text(text)
    code = f"value_{item['type']}"
    return Reason.of(code, **context).with_text(text) if code in MESSAGES else Reason(text)


def _describe_unknown_field(place: Sequence[str], known: Collection[str] | None) -> Reason:
    if known is not None:
        return Reason.of("field_unknown", hint=did_you_mean(place[-1], known), names=", ".join(known))
    text = describe_unknown_field(place, FIELDS)
    return text.with_text(f"{text} All fields are in docs/reference/job-spec.md") if text.endswith("?") else text


def check_resources(resources: Resources) -> Iterator[Json]:
    """Yield errors for unsupported devices. The model accepts them so that stored specs still load."""
    if resources.gpu and resources.npu:
        yield field_error("resources.gpu", resources.gpu, Reason.of("resource_mixed_devices"))
    for kind, amount in (("npu", resources.npu), ("gpu", resources.gpu)):
        if amount > 1:
            text = Reason.of("resource_many_devices", kind=kind.upper())
            yield field_error(f"resources.{kind}", amount, text)


def check_labels(labels: Collection[str]) -> Iterator[Json]:
    """Yield an error for too many labels. The model accepts them so that stored specs still load."""
    if len(labels) > MAX_LABELS:
        yield field_error("labels", None, Reason.of("label_count", count=len(labels), most=MAX_LABELS))


@dataclass(frozen=True, slots=True)
class SpecDraft:
    """A submitted spec that may be invalid.

    `fields` is a JobSpec if the spec is valid. Otherwise it holds the valid fields, with defaults and placeholders for
    the rest. `unread` lists the paths of invalid or misspelled fields, and `errors` has a {field, value, problem} for
    each of the first errors.
    """

    fields: JobFields
    unread: frozenset[str] = frozenset()
    errors: tuple[Json, ...] = ()

    @classmethod
    def of(cls, sent: Json) -> Self:
        """Validate a spec. Raises AliasError for an invalid alias."""
        sent = resolve_aliases(sent)
        try:
            return cls(JobSpec.model_validate(sent))
        except ValidationError as error:
            return cls._from_invalid(expand_command(sent), error)

    @classmethod
    def _from_invalid(cls, sent: Json, error: ValidationError) -> Self:
        # The errors are listed only once, because pydantic holds the GIL while it builds them.
        items = [item for item in error.errors(include_url=False) if item["loc"]]
        # Suggestions are slow, so they are made only for errors that may be reported.
        first = items[: 2 * MAX_ERRORS]
        rest = items[2 * MAX_ERRORS :]
        error_types = {_error_path(item): item["type"] for item in first}
        unknown = [place for place, kind in error_types.items() if kind == "extra_forbidden"]
        intended = {path for place in unknown if (path := suggest_field(place, FIELDS))}
        fields = keep_valid_fields(sent, items)
        unreported = FIELDS.keys() & {item["loc"][0] for item in rest}
        draft = cls(fields, frozenset(intended.union(unreported, (".".join(place[:2]) for place in error_types))))
        # Do not report a misspelled field a second time as missing.
        misspelled = {path for path in intended if error_types.get(tuple(path.split("."))) == "missing"}
        field_errors = [each for each in map(convert_error, first) if each["field"] not in misspelled]
        conflicts = [
            field_error(CROSS_FIELD, None, text) for involved, text in find_conflicts(fields) if draft.knows(*involved)
        ]
        return cls(fields, draft.unread, (*field_errors, *conflicts))

    def knows(self, *paths: str) -> bool:
        """Return whether each of these fields is valid or was deliberately omitted."""
        return not any(_is_within(one, other) or _is_within(other, one) for one in paths for other in self.unread)


def _error_path(item: ErrorDetails) -> tuple[str, ...]:
    return tuple(str(name) for name in item["loc"])


def keep_valid_fields(sent: Json, errors: Sequence[ErrorDetails]) -> JobFields:
    """Drop invalid fields until the rest validates. A section that loses a required field is dropped too."""
    rest = {name: dict(part) if isinstance(part, dict) else part for name, part in sent.items()}
    for place in dict.fromkeys(_error_path(item)[:2] for item in errors if item["loc"]):
        _drop_field(rest, *place)
    try:
        return JobFields.model_validate(PLACEHOLDERS | (PROGRAM_FIELDS if rest.get("script") else {}) | rest)
    except ValidationError as left:
        items = left.errors(include_url=False)
    if not any(item["loc"] and item["loc"][0] in rest for item in items):
        # Only a placeholder is invalid, as beside a blank script, so dropping the named fields would never end.
        rest = {name: part for name, part in rest.items() if name != "script"} if "script" in rest else {}
    return keep_valid_fields(rest, items)


def _drop_field(fields: Json, name: str, inner: str | None = None) -> None:
    """Remove a field of a section, or the whole section if that field is absent."""
    part = fields.get(name)
    if isinstance(part, dict) and part.get(inner) is not None:
        del part[inner]
    else:
        fields.pop(name, None)


def _is_within(path: str, outer: str) -> bool:
    return f"{path}.".startswith(f"{outer}.")
