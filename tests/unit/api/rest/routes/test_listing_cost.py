"""The cost of a job listing does not depend on the jobs' history."""

import sqlalchemy as sa

from service.store import tables
from service.store.engine import writing
from service.store.job_state.listing import Listing


def test_a_listing_does_not_scan_events(bench):
    job = bench.submit().json()["id"]
    instructions = []
    event = {"job": job, "generation": 1, "at": bench.now, "text": "passed"}
    with writing(bench.engine) as connection:
        kinds = ["CONFORMANCE", *["CHECKPOINT"] * 2000]
        connection.execute(sa.insert(tables.events), [event | {"kind": kind} for kind in kinds])

    @sa.event.listens_for(bench.engine, "checkout")
    def count_instructions(connection, *_):
        connection.set_progress_handler(lambda: instructions.append(1), 1)

    [status], _ = bench.backend.queries.jobs(Listing())
    assert status["conformance"] == "passed"
    assert 0 < len(instructions) < 2000
