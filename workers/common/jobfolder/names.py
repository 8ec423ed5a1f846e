"""Spelling suggestions for unknown field and option names, shared by the API, the CLI and local runs."""

from collections.abc import Iterable, Mapping, Sequence
from difflib import get_close_matches

from workers.common.jobfolder.aliases import ALIASES
from workers.common.messages.reason import Reason

Fields = Mapping[str, Sequence[str]]
"""Each top-level spec field, with the names of its nested fields."""
SYNONYMS = {"batch_size": "shard_batch", "batch": "shard_batch", "env": "environment", "workers": "ranks"}
SYNONYMS |= dict.fromkeys(("fsdp", "fsdp2", "hsdp", "zero", "zero3", "zero_3", "dp_shard"), "layout.weights")
SYNONYMS |= dict.fromkeys(("zero1", "zero_1", "optimizer_sharding"), "layout.optimizer")
SYNONYMS |= dict.fromkeys(("hccl", "comm_backend", "ddp_backend"), "transport")
"""Names from other tools that fuzzy matching would miss."""
# Similarity cutoffs. They are stricter outside a section, where a name may be a misplaced program parameter.
WITHIN = 0.6
OUTSIDE = 0.7
ANYWHERE = 0.85


def find_synonym(name: str) -> str | None:
    """Return the path of the spec field for another tool's name, in any spelling such as ZeRO-3."""
    return SYNONYMS.get(name.strip().lower().replace("-", "_"))


def did_you_mean(name: str, there: Iterable[str]) -> str:
    """Return "did you mean X? " for the closest candidate, or "" if none is close. Initials such as lr come first."""
    names = list(there)
    near = [each for each in names if "_" in each and name == "".join(word[:1] for word in each.split("_"))]
    is_sharding = find_synonym(name) == "layout.weights"
    near = near or [each for each in ("weights", "weight_sharding") if is_sharding and each in names]
    near = near or get_close_matches(name, names, n=1, cutoff=WITHIN)
    return Reason.of("did_you_mean", name=near[0]) if near else ""


def describe_unknown_field(place: Sequence[str], fields: Fields) -> Reason:
    """Return the error message for the unknown field at path `place`, with a suggestion."""
    *outer, name = place
    if found := suggest_field(place, fields):
        return Reason.of("field_misspelled", name=found)
    if here := _section_fields(outer, fields):
        return Reason.of("field_unknown_in_section", field=outer[0], names=", ".join(here))
    return Reason.of("field_maybe_parameter", name=name)


def suggest_field(place: Sequence[str], fields: Fields) -> str | None:
    """Return the path of the field most similar to an unknown one, or None."""
    *outer, name = place
    if near := get_close_matches(name, _section_fields(outer, fields), cutoff=WITHIN):
        return ".".join([*outer, next((each for each in near if each.startswith(name)), near[0])])
    synonym = find_synonym(name)
    if not outer and not synonym and (near := get_close_matches(name, ALIASES, n=1, cutoff=0.75)):
        return near[0]
    return synonym or _find_closest_field(name, fields)


def _section_fields(outer: Sequence[str], fields: Fields) -> Sequence[str]:
    """Return the field names of the section at `outer`, or () at the top level."""
    return fields.get(outer[0], ()) if outer else ()


def _find_closest_field(name: str, fields: Fields) -> str | None:
    """Return the path of the closest field in any section, preferring top-level fields."""
    paths = {inner: f"{outer}.{inner}" for outer, names in reversed([*fields.items()]) for inner in names}
    paths |= {field: field for field in fields}
    near = get_close_matches(name, fields, n=1, cutoff=OUTSIDE) or get_close_matches(name, paths, n=1, cutoff=ANYWHERE)
    return paths[near[0]] if near else None
