"""Deterministic Ray actor names, which let a new controller find its predecessor's hosts."""

import re
from dataclasses import dataclass

NAMESPACE = "muster"
PATTERN = re.compile(r"job-(?P<job>[a-z0-9]+)-h(?P<number>[0-9]+)")


@dataclass(frozen=True, slots=True, order=True)
class HostName:
    """A job's host by its number, which never repeats within the job."""

    job: str
    number: int

    def __str__(self) -> str:
        """Return the actor's name."""
        return f"job-{self.job}-h{self.number}"


def parse(name: str) -> HostName | None:
    """Parse an actor name. Return None if the actor is not a host."""
    match = PATTERN.fullmatch(name)
    return HostName(match["job"], int(match["number"])) if match else None
