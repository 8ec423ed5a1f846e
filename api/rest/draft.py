"""What is wrong with a spec that somebody sent, and what of it can be judged all the same?

Who sends one learns of all its mistakes in one answer, and of none that is only the trace of another. Pure: it must not
know what is stored or installed.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import reduce
from typing import Any, Self

from pydantic import GetCoreSchemaHandler, ValidationError
from pydantic_core import CoreSchema, ErrorDetails, core_schema

from api.rest.hints import FIELDS
from api.rest.mistakes import WHOLE, mistake
from api.rest.problems import field_errors
from service.control.spec.coercion import expand_command
from service.control.spec.model import OF_PROGRAMS, JobFields, JobSpec, misfits
from workers.jobfolder.aliases import resolve_aliases
from workers.jobfolder.names import meant_by

Json = dict[str, Any]
STAND_INS = {"name": "unread", "program": "unread:unread", "bundle": "0" * 64, "shard_batch": 1}
"""For fields that have no default, while nobody can say what they are."""


@dataclass(frozen=True, slots=True)
class Draft:
    """A spec as it was sent.

    `fields`: a JobSpec when nothing is wrong; else what can be read, with defaults and stand-ins for the rest.
    `unread`: the paths of that rest, and of fields that were meant by a misspelt name.
    `errors`: one {field, value, problem} for each mistake.
    """

    fields: JobFields
    unread: frozenset[str] = frozenset()
    errors: tuple[Json, ...] = ()

    @classmethod
    def of(cls, sent: Any) -> Self:
        """Read a spec. ValidationError when it has no fields at all."""
        sent = resolve_aliases(sent) if isinstance(sent, dict) else sent
        try:
            return cls(JobSpec.model_validate(sent))
        except ValidationError as error:
            if not isinstance(sent, dict):
                raise
            return cls._partly(expand_command(sent), error)

    @classmethod
    def _partly(cls, sent: Json, error: ValidationError) -> Self:
        wrong = {_place(item): item["type"] for item in error.errors() if item["loc"]}
        unknown = [place for place, kind in wrong.items() if kind == "extra_forbidden"]
        meant = {path for place in unknown if (path := meant_by(place, FIELDS))}
        fields = _readable(sent, error)
        draft = cls(fields, frozenset(meant.union(".".join(place[:2]) for place in wrong)))
        # A field that is missing since its name was misspelt is no second mistake.
        traces = {path for path in meant if wrong.get(tuple(path.split("."))) == "missing"}
        told = zip(error.errors(), field_errors(error), strict=True)
        alone = [each for item, each in told if item["loc"] and each["field"] not in traces]
        together = [mistake(WHOLE, None, text) for rests_on, text in misfits(fields) if draft.knows(*rests_on)]
        return cls(fields, draft.unread, (*alone, *together))

    def knows(self, *paths: str) -> bool:
        """Say whether all of these fields are what was sent, or were left out on purpose."""
        return not any(_is_within(one, other) or _is_within(other, one) for one in paths for other in self.unread)

    @classmethod
    def __get_pydantic_core_schema__(cls, _source: Any, handler: GetCoreSchemaHandler) -> CoreSchema:
        """In the API's contract a draft is a job's spec."""
        return core_schema.no_info_wrap_validator_function(lambda sent, _: cls.of(sent), handler(JobSpec))


def _place(item: ErrorDetails) -> tuple[str, ...]:
    return tuple(str(name) for name in item["loc"])


def _readable(sent: Json, error: ValidationError) -> JobFields:
    """Return a spec without what is wrong in it; a part that lacks what it needs then goes as a whole."""
    rest = reduce(_without, dict.fromkeys(_place(item)[:2] for item in error.errors()), sent)
    try:
        return JobFields.model_validate(STAND_INS | (OF_PROGRAMS if rest.get("script") else {}) | rest)
    except ValidationError as left:
        return _readable(rest, left)


def _without(fields: Json, place: Sequence[str]) -> Json:
    """Return a spec's fields without one, or without one of a part; the part itself when that is not there."""
    if not place:
        return fields  # it is about several fields, each of them right in itself
    name, *inner = place
    part = fields.get(name)
    if inner and isinstance(part, dict) and part.get(inner[0]) is not None:
        return fields | {name: {key: value for key, value in part.items() if key != inner[0]}}
    return {key: value for key, value in fields.items() if key != name}


def _is_within(path: str, outer: str) -> bool:
    return f"{path}.".startswith(f"{outer}.")
