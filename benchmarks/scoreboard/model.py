"""The scoreboard's data types: a declared row, a request to a measurement, and a measured result."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path


@dataclass(frozen=True, slots=True)
class Ratio:
    """A multiple of the reference's median in the same run."""

    factor: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Row:
    """One figure on the scoreboard, with its goal and its regression limit."""

    name: str
    title: str
    unit: str
    measurement: str
    """The module of this package whose `measure(request)` yields the row's `Result`."""
    goal: float | Ratio
    """A float is in the row's unit. A missed goal fails nothing."""
    limit: Ratio
    """A median that is worse than this by more than `noise` is a regression."""
    noise: float = 0.0
    """In the row's unit."""
    is_higher_better: bool = False
    tolerance: float = 0.0
    """The relative uncertainty up to which the ratio is stable, for a row that uses `alternate_until_stable`."""


@dataclass(frozen=True, slots=True)
class Request:
    """The input of a measurement."""

    rows: Sequence[str]
    """The names of its selected rows. Results for other rows are dropped."""
    release: str
    """The name of the compared release, such as "Muster 0.6.0"."""
    commit: str
    """That release's commit."""
    scratch: Path
    """An empty folder, which is deleted afterwards."""


@dataclass(frozen=True, slots=True)
class Result:
    """A row's raw figures, one per repetition."""

    row: str
    muster: Sequence[float] = ()
    references: Mapping[str, Sequence[float]] = field(default_factory=dict)
    """By name of the peer or release. The row is compared with the one that has the best median."""
    wrong: str = ""
    """Why the computed result is wrong, such as a differing weights hash."""
    details: Mapping[str, float] = field(default_factory=dict)
    """Further figures to print and record. Each key names its unit."""
    crash: str = ""
    """Why the measurement yielded no figures."""
