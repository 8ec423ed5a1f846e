"""A waiting job's status names the jobs that hold capacity, and how to release it."""

from dataclasses import replace
from pathlib import Path

import pytest
import sqlalchemy as sa
from msgspec import structs

from service.control.decide import decide
from service.control.lifecycle.draft import Decision
from service.control.scheduling.claims import Offer
from service.control.scheduling.holders import Holder, held_by, waits_for_capacity
from service.control.state.job import Phase
from service.control.state.observation import Capacity, Node, Reporting, Seen
from service.controller.status import StatusWriter
from service.store.engine import reading, writing
from service.store.job_state.jobs import JobStore, Versioned
from service.store.job_state.listing import Listing
from service.store.job_state.queries import Queries
from service.store.job_state.requests import RequestStore
from service.store.lease import new_term
from service.store.resources.allocations import holders
from service.store.tables import jobs
from tests.support.builders import NOW, generation, host, report, spec
from tests.support.databases import Databases
from workers.common.messages.reason import Reason
from workers.common.wire.reports import Usage

NEEDS = Reason.of("needs", ranks=1, room="{cpu 1}")


def holder(ranks: int, pinned: int | None = None, job: str = "a", min_ranks: int = 1) -> Holder:
    return Holder(job, "digits", ranks, pinned, 2, min_ranks)


def describe(remedy, code, count, name="digits", job="a", **arguments):
    return Reason.of(remedy, holds=Reason.of(code, name=name, job=job, ranks=f"{count} ranks"), job=job, **arguments)


@pytest.mark.parametrize(
    ("found", "said"),
    [
        (holder(3, pinned=3), describe("gives_back", "holds_pinned", 3, to="auto", ranks="1 rank")),
        (holder(2, pinned=2), describe("gives_back", "holds_pinned", 2, to=1, ranks="1 rank")),
        (holder(3), describe("gives_back", "holds", 3, to=1, ranks="2 ranks")),
        (holder(2, min_ranks=2), describe("pause_frees", "holds", 2)),
    ],
)
def test_message_names_the_command_that_releases_capacity(found: Holder, said: str) -> None:
    assert held_by(NEEDS, "mine", [found]) == Reason.of("held", why=NEEDS, holders=said)


def test_holder_list_is_limited_and_excludes_the_waiting_job() -> None:
    many = [holder(count, job=name) for name, count in zip("abcdef", (1, 2, 3, 4, 5, 6), strict=True)]
    said = held_by(NEEDS, "f", many)
    assert [name in said for name in ("(f)", "(e)", "(d)", "(c)", "(b)", "2 more")] == [
        False,
        True,
        True,
        True,
        False,
        True,
    ]
    assert held_by(NEEDS, "a", many[:1]) == NEEDS


def test_no_holders_are_named_for_an_infeasible_job() -> None:
    small = Reason.of("needs", ranks=9, room=Reason.all([Reason("{cpu 1}"), Reason.of("whole_cluster", ranks=2)]))
    assert [waits_for_capacity(reason) for reason in (NEEDS, small, Reason.of("submitted"))] == [True, False, False]


def using(number: int, usage: Usage) -> Reporting:
    return Reporting(structs.replace(report(number).report, usage=usage))


def test_api_names_the_holders_to_a_waiting_job(tmp_path: Path, database: str | None) -> None:
    databases = Databases(tmp_path, database)
    wishes = RequestStore(databases.engine)
    queries = Queries(databases.engine, databases.bulk_engine)
    store = JobStore(databases.engine, new_term(databases.engine, "test", NOW))
    for job in ("busy", "waits"):
        wishes.submit(job, spec(name=job), NOW)
    store.show_nodes([Node("a", "node-a", {"CPU": 4})], NOW)
    before = store.load("busy")
    started = replace(before.snapshot.job, phase=Phase.LAUNCHING, generation=1, next_host=3)
    store.commit(before, Decision(started, generation(), (host(1), host(2))), NOW)
    before = store.load("waits")
    store.commit(before, Decision(replace(before.snapshot.job, reason=NEEDS), None, ()), NOW)
    busy = describe("gives_back", "holds", 2, "busy", "busy", to=1, ranks="1 rank")
    reason = Reason.of("held", why=NEEDS, holders=busy)
    assert queries.job("waits")["reason"] == reason
    (row, _), _ = queries.jobs(Listing(sort="-name"))
    assert (row["reason"], row["reason_parts"]["kind"]) == (reason, "held")
    board = StatusWriter(store)
    seen = Seen({number: using(number, Usage(0.75, 1 << 20)) for number in (1, 2)})
    board.show_ranks(store.load("busy").snapshot, seen)
    board.show_nodes(Capacity((Node("a", "node-a", {"CPU": 4}),)), NOW)
    (node,) = queries.nodes()
    assert node["jobs"] == [
        {"job": "busy", "name": "busy", "ranks": 2, "resources": {"CPU": 2}, "cpu": 1.5, "memory": 2 << 20}
    ]
    assert queries.generations("busy")[0]["nodes"] == ["node-a", "node-a"]
    assert [row["node_name"] for row in queries.ranks("busy")] == ["node-a", "node-a"]
    store.show_nodes([], NOW)
    assert queries.generations("busy")[0]["nodes"] == ["node-a", "node-a"], "also when the cluster is gone"
    databases.close()


def test_suggestion_releases_only_full_replicas(tmp_path: Path, database: str | None) -> None:
    databases = Databases(tmp_path, database)
    store = JobStore(databases.engine, new_term(databases.engine, "test", NOW))
    RequestStore(databases.engine).submit("busy", spec(ranks={"initial": 4, "min": 1}, layout={"stages": 2}), NOW)
    before = store.load("busy")
    started = replace(before.snapshot.job, phase=Phase.LAUNCHING, generation=1, next_host=5)
    store.commit(before, Decision(started, generation(), tuple(map(host, range(1, 5)))), NOW)
    with reading(databases.engine) as connection:
        (found,) = holders(connection)
    assert (found.ranks, found.min_ranks) == (4, 2)
    databases.close()


def test_holders_are_named_once_after_an_upgrade(tmp_path: Path, database: str | None) -> None:
    databases = Databases(tmp_path, database)
    RequestStore(databases.engine).submit("waits", spec(), NOW)
    store = JobStore(databases.engine, new_term(databases.engine, "test", NOW))

    def turn() -> Versioned:
        before = store.load("waits")
        offer = Offer((), Reason("{cpu 1}"))
        return store.commit(before, decide(before.snapshot, offer, Seen({}), NOW, lambda: ""), NOW)

    turn()
    with writing(databases.engine) as connection:
        connection.execute(sa.update(jobs).values(reason_parts=None))  # as an earlier release stored it
    healed = turn()
    assert waits_for_capacity(healed.snapshot.job.reason)
    assert turn().version == healed.version, "nothing is written when nothing changed"
    databases.close()
