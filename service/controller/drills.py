"""What does the controller do for the fire drills that go on?

It commits a strike, carries it out, and notes when the job has recovered. It must not choose faults: the drill's row
names them.
"""

import os
import signal
from datetime import datetime, timedelta
from random import Random

import structlog

from service.clock import Every
from service.cluster.names import HostName
from service.cluster.port import Cluster
from service.control.health.drill import Drill, Strike, is_over, next_strike
from service.control.state.job import Snapshot
from service.store.drills import DrillStore

READ_EVERY = timedelta(seconds=0.5)

log = structlog.get_logger()


class FireDrills:
    """The drills of one controller's jobs."""

    def __init__(self, store: DrillStore, cluster: Cluster, term: int) -> None:
        self._store, self._cluster, self._term = store, cluster, term
        self._drills: dict[str, Drill] = {}
        self._reading = Every(READ_EVERY)

    def refresh(self, now: datetime) -> None:
        """Read the drills that go on, once in a while."""
        if self._reading.begin_if_due(now):
            self._drills = self._store.going_on()

    def attend(self, snapshot: Snapshot, now: datetime) -> bool:
        """Go on with a job's drill, if it has one; say whether this struck the job."""
        drill = self._drills.get(snapshot.job.id)
        if drill is None or not self._settle(drill, snapshot, now):
            return False
        chance = Random(f"{drill.seed}/{len(drill.strikes)}").random()  # noqa: S311 - it chooses a victim, no secret
        strike = next_strike(drill, snapshot, self._term, now, chance)
        if strike is not None:
            self._store.strike(drill, strike, now)
            self._reading.reset()
            del self._drills[drill.job]  # until it is read again, with this strike
            if not strike.said:
                self._do(drill, strike)
        return strike is not None

    def _settle(self, drill: Drill, snapshot: Snapshot, now: datetime) -> bool:
        """Store what became known of the last strike, or the drill's end; say whether the next strike may follow."""
        if not drill.strikes:
            return True
        last = drill.strikes[-1]
        if not is_over(last, snapshot, self._term, now):
            return False
        if last.fault == "controller" and last.noticed is None:
            self._store.note(drill, last.number, self._term, noticed=now)
        elif len(drill.strikes) == len(drill.faults):
            self._store.end(drill, self._term, now)
        else:
            return True
        self._reading.reset()
        return False

    def _do(self, drill: Drill, strike: Strike) -> None:
        """Carry out a committed strike."""
        log.warning("fire drill", job=drill.job, fault=strike.fault, host=strike.host)
        if strike.fault == "controller":
            os.kill(os.getpid(), signal.SIGKILL)
        said = self._cluster.strike(HostName(drill.job, strike.host), strike.fault)
        if said:
            self._store.note(drill, strike.number, self._term, said=said)
