"""A script that creates a home folder with 10,000 finished jobs. It runs in each release's tree, for its schema."""

import sys
from datetime import timedelta
from pathlib import Path

import sqlalchemy as sa

from service.clock import utc_now
from service.install.home import prepare
from service.settings import Settings
from service.store import tables
from service.store.engine import migrate, open_engine, writing

JOBS = 10_000
NOW = utc_now()
JOB: dict[str, object] = {
    "spec": {"name": "job", "program": "program:build", "shard_batch": 16, "steps": 9, "bundle": "0" * 64},
    "desired_run": "run",
    "reason": "all steps are done",
    "probe": {},
    "numeric_class": {},
    "result": {"steps": 9},
    "phase": "SUCCEEDED",
    "changed": NOW,
    "generation": 1,
}
GENERATION: dict[str, object] = {
    "number": 1,
    "state": "ENDED",
    "hosts": [1, 2],
    "why": "the first start",
    "secret": "0" * 64,
    "addresses": [],
    "seconds": {},
    "planned_at": NOW,
    "live_at": NOW,
    "ended_at": NOW,
    "outcome": "FINISHED",
}


def build_job(index: int) -> dict[str, object]:
    """Return a job's row. The jobs' losses are a permutation of their indexes."""
    names = {"id": f"j{index:09d}", "name": f"job-{index % 97}"}
    return JOB | names | {"created": NOW - timedelta(seconds=index), "metrics": {"loss": float(index * 7919 % JOBS)}}


def create_home(home: Path) -> None:
    """Create the settings, the tokens and the database."""
    engine = open_engine(prepare(Settings(home=home)).database_url)
    migrate(engine, "truth")
    jobs = [build_job(index) for index in range(JOBS)]
    with writing(engine) as connection:
        connection.execute(sa.insert(tables.jobs), jobs)
        connection.execute(sa.insert(tables.generations), [GENERATION | {"job": job["id"]} for job in jobs])
    engine.dispose()


if __name__ == "__main__":
    create_home(Path(sys.argv[1]))
