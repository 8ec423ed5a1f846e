"""Which name did a user mean by one that there is not, as a misspelt field of a job?

Pure, and the same for a service, a terminal and a local run, which has no service. It must not judge values.
"""

from collections.abc import Iterable, Mapping, Sequence
from difflib import get_close_matches

from workers.jobfolder.aliases import ALIASES

Fields = Mapping[str, Sequence[str]]
"""The fields of a job, each with the names of those within it."""
ELSEWHERE = {"batch_size": "shard_batch", "batch": "shard_batch", "env": "environment", "workers": "ranks"}
"""What other tools call a field whose own name is not alike."""
WITHIN, OUTSIDE, ANYWHERE = 0.6, 0.7, 0.85
"""How near a name must be: within a part all are Muster's; outside it may be the program's own."""


def did_you_mean(name: str, there: Iterable[str]) -> str:
    """Return a question with the nearest of the names there are, to stand before their list; "" if none is near."""
    near = get_close_matches(name, list(there), n=1, cutoff=WITHIN)
    return f"did you mean {near[0]}? " if near else ""


def unknown(place: Sequence[str], fields: Fields) -> str:
    """Say what a field that is none, by the names that lead to it, may have been meant to be."""
    *outer, name = place
    if found := meant_by(place, fields):
        return f"there is no such field; did you mean {found}?"
    if here := _within(outer, fields):
        return f"there is no such field; those of {outer[0]} are {', '.join(here)}"
    return f"there is no such field; is it one of the program's own, params.{name}?"


def meant_by(place: Sequence[str], fields: Fields) -> str | None:
    """Return the path of the field that was meant by one that is none; None when no name is alike."""
    *outer, name = place
    if near := get_close_matches(name, _within(outer, fields), n=1, cutoff=WITHIN):
        return ".".join([*outer, *near])
    if not outer and (near := get_close_matches(name, ALIASES, n=1, cutoff=0.75)):
        return near[0]
    return ELSEWHERE.get(name) or _anywhere(name, fields)


def _within(outer: Sequence[str], fields: Fields) -> Sequence[str]:
    """Return the fields of the part to which these names lead; none for the spec itself."""
    return fields.get(outer[0], ()) if outer else ()


def _anywhere(name: str, fields: Fields) -> str | None:
    """Return the path of the field with the nearest name, the outer ones first."""
    paths = {inner: f"{outer}.{inner}" for outer, names in reversed([*fields.items()]) for inner in names}
    paths |= {field: field for field in fields}
    near = get_close_matches(name, fields, n=1, cutoff=OUTSIDE) or get_close_matches(name, paths, n=1, cutoff=ANYWHERE)
    return paths[near[0]] if near else None
