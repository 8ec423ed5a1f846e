"""The record of a whole run. It holds raw figures only, so goals and limits can change without another run."""

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass

from benchmarks.origin import Origin
from benchmarks.scoreboard.model import Result
from service.settings import ROOT

RECORD = ROOT / "benchmarks" / "scoreboard.json"


@dataclass(frozen=True, slots=True)
class Record:
    """A run's total duration, its durations by measurement, and its results by row."""

    origin: Origin
    seconds: float
    durations: Mapping[str, float]
    results: Mapping[str, Result]


def save_record(record: Record) -> None:
    """Replace the stored record."""
    RECORD.write_text(json.dumps(asdict(record), indent=1, ensure_ascii=False) + "\n", encoding="utf-8")


def load_record() -> Record:
    """Return the stored record."""
    stored = json.loads(RECORD.read_bytes())
    results = {name: Result(**fields) for name, fields in stored["results"].items()}
    return Record(Origin(**stored["origin"]), stored["seconds"], stored["durations"], results)
