"""Test helpers that create ended jobs with real rows and checkpoints, and let time pass for housekeeping."""

from dataclasses import asdict
from datetime import timedelta

import sqlalchemy as sa

from service.control.lifecycle.retention import MAX_INTERVAL
from service.housekeeping.tasks import clean_up
from service.store import tables as t
from service.store.engine import reading, writing
from service.store.tables.cleanup import housekeeping
from service.store.telemetry.logs import put_lines
from tests.support.api.bench import SPEC
from workers.common.jobfolder.bundle import digest_of
from workers.common.storage.checkpoints.lineage import publish, save_folder
from workers.common.wire.reports import Record
from workers.numerics.sampling import Sampling

SHARD = b"s" * 1000


def execute(bench, statement):
    with writing(bench.engine) as connection:
        connection.execute(statement)


def select(engine, statement):
    with reading(engine) as connection:
        return connection.execute(statement).all()


def end(bench, job, phase="CANCELLED", **columns):
    execute(bench, sa.update(t.jobs).where(t.jobs.c.id == job).values(phase=phase, changed=bench.now, **columns))
    return job


def submit(bench, **changes):
    answer = bench.submit(**changes)
    assert answer.status_code == 201, answer.text
    return answer.json()["id"]


def save(bench, job, step, best=None):
    """Publish and record a checkpoint with one shard."""
    piece = {"key": f"{save_folder(job, step, 1)}/piece", "size": len(SHARD), "sha256": digest_of(SHARD)}
    bench.storage.put(piece["key"], SHARD)
    head = {"sampling": asdict(Sampling(64, SPEC["shards"], SPEC["shard_batch"], 0))}
    head["monitor"] = {"best": best and {"step": best}}
    body = {"kind": "checkpoint", "job": job, "step": step, "generation": 1, "pieces": [piece], "head": head}
    number = publish(bench.storage, job, body)
    execute(bench, sa.insert(t.checkpoints).values(job=job, number=number, step=step, generation=1, at=bench.now))


def write_lines(bench, job, *texts):
    records = [Record("line", 1, 0, text, bench.now.timestamp()) for text in texts]
    with writing(bench.backend.cleanup._bulk) as connection:
        put_lines(connection, job, 1, len(records), records)


def let_pass(bench, **duration):
    """Advance the clock as if housekeeping had been running, without doing its work."""
    bench.now += timedelta(**duration)
    execute(bench, sa.update(housekeeping).values(last_run=bench.now - MAX_INTERVAL))


def clean_up_after(bench, **duration):
    let_pass(bench, **duration)
    clean_up(bench.backend)


def list_ids(bench):
    return sorted(job for (job,) in select(bench.engine, sa.select(t.jobs.c.id)))
