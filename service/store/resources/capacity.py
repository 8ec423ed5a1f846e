"""The history of the cluster's capacity, stored as one row per change."""

from collections import defaultdict
from collections.abc import Sequence
from datetime import datetime
from itertools import pairwise

import sqlalchemy as sa
from sqlalchemy import Engine

from service.control.state.observation import Node
from service.control.state.teams import Amounts
from service.store.bulk_tables import capacity_changes as changes
from service.store.engine import reading, writing
from service.store.resources.time_buckets import TimeBuckets


class CapacityStore:
    """Records and reads the total resources of the live nodes."""

    def __init__(self, bulk: Engine) -> None:
        self._bulk = bulk
        self._recorded: Amounts | None = None

    def record_nodes(self, nodes: Sequence[Node], now: datetime) -> None:
        """Record the capacity if it has changed. Without nodes it is unknown, because Ray did not respond."""
        total: dict[str, float] = defaultdict(float)
        for node in nodes:
            if node.is_alive:
                for resource, amount in node.total.items():
                    total[resource] += amount
        if not nodes or total == self._recorded:
            return
        with writing(self._bulk) as connection:
            connection.execute(changes.delete().where(changes.c.at >= now.timestamp()))  # the clock was set back
            connection.execute(changes.insert().values(at=now.timestamp(), total=total))
        self._recorded = total

    def load_history(self, buckets: TimeBuckets, now: datetime) -> dict[str, list[float | None]]:
        """Return each resource's mean capacity per bucket. It is None before the first record, and after now."""
        end = min(buckets.end, now.timestamp())
        with reading(self._bulk) as connection:
            first = connection.scalar(sa.select(sa.func.max(changes.c.at)).where(changes.c.at <= buckets.start))
            wanted = changes.select().where(changes.c.at >= (first or 0.0), changes.c.at < end).order_by(changes.c.at)
            rows = [(row.at, row.total) for row in connection.execute(wanted)]
        covered = [0.0] * buckets.count
        sums: dict[str, list[float]] = defaultdict(lambda: [0.0] * buckets.count)
        for (started, total), (ended, _) in pairwise([*rows, (end, {})]):
            for index, fraction in buckets.split_interval(started, ended):
                covered[index] += fraction
                for resource, amount in total.items():
                    sums[resource][index] += amount * fraction
        return {
            resource: [value / coverage if coverage else None for value, coverage in zip(values, covered, strict=True)]
            for resource, values in sums.items()
        }
