"""Storage of per-rank profiler traces and their merging into one Chrome trace.

Each rank stores two comma-separated event lists: Muster's activities and MindSpore's operators. Uses only the standard
library.
"""

from collections.abc import Iterator

from workers.common.storage.checkpoints.lineage import folder
from workers.common.storage.interface import Storage

# The two kinds of trace per rank.
MUSTER = "muster"
MINDSPORE = "mindspore"


def _folder(job: str, number: int) -> str:
    return f"{folder(job)}/profiles/{number:08d}"


def put_part(storage: Storage, job: str, number: int, host: int, parts: dict[str, bytes]) -> None:
    """Store one rank's traces for a profile."""
    for kind, events in parts.items():
        if events:
            storage.put(f"{_folder(job, number)}/{host}.{kind}", events)


def parts_of(storage: Storage, job: str, number: int, *, has_operators: bool) -> list[str]:
    """Return the keys of a profile's parts."""
    names = storage.list(_folder(job, number))
    return [name for name in names if has_operators or name.endswith(f".{MUSTER}")]


def timeline(storage: Storage, parts: list[str]) -> Iterator[bytes]:
    """Yield the parts as one document."""
    yield b'{"displayTimeUnit":"ms","traceEvents":['
    for place, part in enumerate(parts):
        yield (b",\n" if place else b"") + (storage.read(part) or b"{}")
    yield b"]}"
