"""Readers for Pollux's workloads, and for the step counts and step times derived from its measurements.

The data folder has these files:

- workloads/SET/*.csv: `time` of submission in seconds, `application`, `num_replicas` and `batch_size`.
- steps.csv: `application`, `batch_size`, and the `steps` to convergence.
- speeds.csv: `application`, `batch_size`, `num_replicas`, `shards`, and for each number of `nodes` and `ranks`,
  `shard_seconds` and `step_seconds`.

The last two are derived from the artifact's validation and placement files. A job has as many micro-batches as it
requests ranks, or the smallest multiple with which one fits a device.
"""

import csv
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from math import isfinite
from pathlib import Path

NODES = 16
DEVICES_PER_NODE = 4


class DataError(Exception):
    """The data folder is incomplete or malformed."""


@dataclass(frozen=True, slots=True)
class Submission:
    """One job of a workload."""

    name: str
    time: float
    ranks: int
    micro_batch_count: int
    steps: int
    times: Mapping[tuple[int, int], tuple[float, float]]
    """Seconds per micro-batch and per step, by (nodes, ranks). Hidden from the policies, except `backfill`."""

    def get_packed_step_time(self, ranks: int) -> float:
        """Return the step time on the fewest nodes."""
        return self.times[-(-ranks // DEVICES_PER_NODE), ranks][1]


def read_sets(folder: Path) -> dict[str, list[list[Submission]]]:
    """Return the workloads of each set in `folder/workloads`."""
    steps = {(name, batch): int(count) for name, batch, count in _read(folder / "steps.csv", "batch_size", "steps")}
    micro_batch_counts = {}
    times = defaultdict[tuple[str, float, float], dict[tuple[int, int], tuple[float, float]]](dict)
    columns = "batch_size", "num_replicas", "shards", "nodes", "ranks", "shard_seconds", "step_seconds"
    for name, batch, asked, count, nodes, ranks, micro_batch, step in _read(folder / "speeds.csv", *columns):
        micro_batch_counts[name, batch, asked] = int(count)
        times[name, batch, asked][int(nodes), int(ranks)] = micro_batch, step
    sets = defaultdict[str, list[list[Submission]]](list)
    for path in sorted(folder.glob("workloads/*/[!.~]*.csv")):
        jobs = []
        for number, (name, batch, asked, time) in enumerate(_read(path, "batch_size", "num_replicas", "time")):
            if (kind := (name, batch, asked)) not in micro_batch_counts or kind[:2] not in steps:
                raise DataError(f"{path}: steps.csv or speeds.csv lacks {name} with batch {batch:g} on {asked:g} ranks")
            jobs.append(
                Submission(f"{name}-{number}", time, int(asked), micro_batch_counts[kind], steps[kind[:2]], times[kind])
            )
        sets[path.parent.name].append(sorted(jobs, key=lambda job: job.time))
    if not sets:
        raise DataError(f"{folder} has no workloads/SET/*.csv")
    return dict(sets)


def _read(path: Path, *numbers: str) -> Iterator[tuple]:  # type: ignore[type-arg]
    """Yield the application and the named numeric columns of each row."""
    try:
        lines = path.read_text("utf-8-sig").splitlines()
    except (OSError, UnicodeError) as error:
        raise DataError(f"{path}: cannot be read as UTF-8: {error}") from error
    reader = csv.DictReader(lines)
    count = 0
    if missing := [name for name in ("application", *numbers) if name not in (reader.fieldnames or ())]:
        raise DataError(f"{path}: the first line lacks the comma-separated columns {', '.join(missing)}")
    for row in reader:
        try:
            values = [float(row[name]) for name in numbers]
        except (TypeError, ValueError):
            values = [-1.0]
        if None in row or not all(isfinite(value) and value >= 0 for value in values):
            raise DataError(f"{path}, line {reader.line_num}: expected a number in each of {', '.join(numbers)}")
        count += 1
        yield row["application"], *values
    if not count:
        raise DataError(f"{path}: has no rows")
