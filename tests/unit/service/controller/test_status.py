"""Publication of rank status, including during startup."""

from dataclasses import replace
from pathlib import Path

import pytest

from service.control.lifecycle.draft import Decision
from service.control.state.job import HostState, Phase
from service.control.state.observation import Seen, Starting
from service.controller.status import StatusWriter
from service.store.job_state.jobs import JobStore
from service.store.job_state.queries import Queries
from service.store.job_state.requests import RequestStore
from service.store.lease import new_term
from tests.support.builders import NOW, host, live, report, spec
from tests.support.databases import Databases


@pytest.mark.slow
def test_joining_rank_has_a_status_but_no_rank_number(tmp_path: Path, database: str | None) -> None:
    databases = Databases(tmp_path, database)
    RequestStore(databases.engine).submit("j1", spec(), NOW)
    store = JobStore(databases.engine, new_term(databases.engine, "test", NOW))
    before = store.load("j1")
    trains = replace(before.snapshot.job, phase=Phase.LAUNCHING, generation=1, next_host=6)
    others = (host(4), replace(host(5), state=HostState.DOOMED))
    rows = (host(1), host(2), host(3), *others)
    store.commit(before, Decision(trains, live(hosts=(1, 2), leaving=(3,)), rows), NOW)
    board = StatusWriter(store)
    queries = Queries(databases.engine, databases.bulk_engine)
    seen = {number: report(number) for number in (1, 2, 3, 5)} | {4: report(4, "compiling")}
    board.show_ranks(store.load("j1").snapshot, Seen(seen))
    assert [(row["host"], row["rank"], row["state"]) for row in queries.ranks("j1")] == [
        (1, 0, "training"),
        (2, 1, "training"),
    ]
    (newcomer,) = queries.newcomers("j1")
    assert (newcomer["host"], newcomer["state"], newcomer["pid"]) == (4, "compiling", 104)
    assert queries.summary(NOW).ranks == 2
    shown = queries.ranks("j1")
    StatusWriter(store).show_ranks(store.load("j1").snapshot, Seen(seen | {2: Starting()}))
    assert queries.ranks("j1") == shown, "a new controller says nothing of a rank before it has heard of it"
    board.show_ranks(store.load("j1").snapshot, Seen(seen | {2: report(2, "parked")}))
    assert [row["state"] for row in queries.ranks("j1")] == ["training", "parked"]
    databases.close()
