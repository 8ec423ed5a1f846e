"""Events are deduplicated by code and arguments, so a reworded message is not reported again after an upgrade."""

from dataclasses import replace

from service.control.decide import decide
from service.control.lifecycle.draft import Decision
from service.control.scheduling.claims import Offer
from service.control.state.job import Phase, Snapshot
from service.control.state.observation import Seen
from service.store.job_state.jobs import JobStore
from service.store.job_state.requests import RequestStore
from service.store.lease import new_term
from tests.support.builders import NOW, host, job, live, report, spec
from tests.support.databases import Databases
from workers.common.messages.reason import Reason


def test_a_reworded_status_emits_no_event():
    paused = decide(Snapshot(job(desired_paused=True), None, ()), Offer((), ""), Seen({}), NOW, str)
    assert len(paused.events) == 1
    reworded = replace(paused.job, reason=Reason("earlier wording", paused.job.reason.parts))
    again = decide(Snapshot(reworded, None, ()), Offer((), ""), Seen({}), NOW, str)
    assert (len(again.events), again.job.reason) == (0, paused.job.reason)


def test_a_reworded_blockage_emits_no_event(tmp_path, database):
    databases = Databases(tmp_path, database)
    RequestStore(databases.engine).submit("j1", spec(), NOW)
    store = JobStore(databases.engine, new_term(databases.engine, "test", NOW))
    waiting = store.load("j1")
    running = replace(waiting.snapshot.job, phase=Phase.RUNNING, generation=1, next_host=3)
    stored = store.commit(waiting, Decision(running, live(), (host(1), host(2))), NOW)
    first, second = (Reason.of("heard_unsaved", step=step, why="disk full") for step in (4, 8))
    counts = []
    for trouble in (Reason("earlier wording", first.parts), first, second):
        seen = Seen({number: report(number, trouble=trouble) for number in (1, 2)})
        decision = decide(stored.snapshot, Offer((), ""), seen, NOW, str)
        counts.append([event.kind for event in decision.events].count("TROUBLE"))
        stored = store.commit(stored, decision, NOW)
    databases.close()
    assert counts == [1, 0, 1]
