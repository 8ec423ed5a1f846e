"""Execution of fault injection drills: commit each fault, inject it, and record the recovery."""

import os
import signal
from datetime import datetime, timedelta
from random import Random

import structlog

from service.clock import IntervalTimer
from service.cluster.names import HostName
from service.cluster.port import Cluster
from service.control.health.drill import Drill, Strike, is_over, plan_next_fault
from service.control.state.job import Snapshot
from service.store.job_state.drills import DrillStore

READ_INTERVAL = timedelta(seconds=0.5)

log = structlog.get_logger()


class FireDrills:
    """The drills of one controller's jobs."""

    def __init__(self, store: DrillStore, cluster: Cluster, term: int) -> None:
        self._store = store
        self._cluster = cluster
        self._term = term
        self._drills: dict[str, Drill] = {}
        self._reading = IntervalTimer(READ_INTERVAL)

    def refresh(self, now: datetime) -> None:
        """Reload the active drills periodically."""
        if self._reading.begin_if_due(now):
            self._drills = self._store.list_active()

    def advance(self, snapshot: Snapshot, now: datetime) -> bool:
        """Advance the job's drill, if any. Return whether a fault was scheduled."""
        drill = self._drills.get(snapshot.job.id)
        if drill is None or not self._settle(drill, snapshot, now):
            return False
        chance = Random(f"{drill.seed}/{len(drill.strikes)}").random()  # noqa: S311 - it chooses a victim, no secret
        strike = plan_next_fault(drill, snapshot, self._term, now, chance)
        if strike is not None:
            self._store.strike(drill, strike, now)
            self._reading.reset()
            del self._drills[drill.job]  # until it is reloaded with this fault
            if not strike.skip_reason:
                self._inject(drill, strike)
        return strike is not None

    def _settle(self, drill: Drill, snapshot: Snapshot, now: datetime) -> bool:
        """Record the last fault's outcome or the end of the drill. Return whether the next fault may follow."""
        if not drill.strikes:
            return True
        last = drill.strikes[-1]
        if not is_over(last, snapshot, self._term, now):
            return False
        if last.fault == "controller" and last.taken_over_at is None:
            self._store.note(drill, last.number, self._term, taken_over_at=now)
        elif len(drill.strikes) == len(drill.faults):
            self._store.end(drill, self._term, now)
        else:
            return True
        self._reading.reset()
        return False

    def _inject(self, drill: Drill, strike: Strike) -> None:
        """Inject a committed fault."""
        log.warning("fire drill", job=drill.job, fault=strike.fault, host=strike.host)
        if strike.fault == "controller":
            os.kill(os.getpid(), signal.SIGKILL)
        skip_reason = self._cluster.strike(HostName(drill.job, strike.host), strike.fault)
        if skip_reason:
            self._store.note(drill, strike.number, self._term, skip_reason=skip_reason)
