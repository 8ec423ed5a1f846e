"""What the API and the CLI report about stalled jobs and about checkpoints of fire drills."""

import io
from dataclasses import replace

from rich.console import Console

from api.cli.follow import follow_drill
from api.cli.render import job_text
from api.client import Client
from service.control.decide import Decision
from service.control.state.idle_time import Moment, set_time
from service.control.state.job import Event
from tests.support.builders import at, live
from tests.unit.api.rest.routes import test_job_ownership
from tests.unit.api.rest.routes.test_profiles import running
from workers.common.messages.reason import Reason

muster = test_job_ownership.muster


def update(bench, job, generation=None, events=(), **changes):
    """Commit a controller decision, and return the job as the API shows it."""
    store = bench.lead().jobs
    known = store.load(job)
    changed = replace(known.snapshot.job, **changes)
    store.commit(known, Decision(changed, generation or live(), known.snapshot.hosts, events=events), at(10))
    shown = bench.user.get(f"/v1/jobs/{job}").json()
    (listed,) = bench.user.get("/v1/jobs").json()["jobs"]
    assert (listed["reason"], listed["seconds_left"]) == (shown["reason"], shown["seconds_left"])
    return shown


def test_a_stalled_job_shows_the_cause_instead_of_a_throughput(bench):
    job = running(bench)
    before = update(bench, job, step=20, steps_total=100)
    assert (before["steps_per_second"], before["seconds_left"]) == (2, 40)
    cause = Reason.of("standstill", phase="fetch", step=21)
    stalled = update(bench, job, trouble=cause, events=(Event("TROUBLE", cause),))
    assert (stalled["steps_per_second"], stalled["seconds_left"]) == (None, None)
    assert (stalled["reason"], stalled["reason_parts"]) == (cause, cause.parts)
    assert cause in job_text(stalled)
    after = update(bench, job, trouble="")
    assert (after["reason"], after["seconds_left"]) == (before["reason"], 40)


def stall(bench, job):
    """Let a running job stall for the second time, after half of its 10 s."""
    cause = Reason.of("standstill", phase="fetch", step=21)
    why = Reason.of("stalled_rank", rank=0, phase="fetch", step=21)
    old, new = (Reason.of("evidence", why=why, seen=f"    load (program.py:{line})") for line in (3, 12))
    events = (Event("EVIDENCE", old), Event("TROUBLE_OVER", Reason.of("trouble_over")))
    events += (Event("TROUBLE", cause), Event("EVIDENCE", new))
    update(bench, job, set_time(live(), Moment.STALL, at(5)), events, trouble=cause, step=20, steps_total=100)


def test_the_cli_lists_a_stalled_job_and_prints_its_current_stacks(bench, muster):
    job = running(bench)
    assert job not in muster("jobs", "--phase", "stalled")
    stall(bench, job)
    for phase in ("stalled", "running"):
        assert "STALLED" in muster("jobs", "--phase", phase)
    status = muster("status", job)
    assert all(text in status for text in ("STALLED", "goodput 50.0%", "program.py:12"))
    assert "program.py:3" not in status
    assert bench.user.get(f"/v1/jobs/{job}").json()["phase"] == "RUNNING"


def test_a_job_that_waits_for_lost_ranks_has_no_throughput(bench):
    shown = update(bench, running(bench), live(parked_at=at(5)), step=20, steps_total=100)
    assert (shown["steps_per_second"], shown["seconds_left"]) == (None, None)


def test_the_checkpoint_of_a_drill_is_attributed_to_the_drill(bench, monkeypatch):
    job = running(bench)
    client = Client("http://muster", "unused")
    client.close()
    client._http = bench.operator
    drill = client.drill(job, ["kill"])
    monkeypatch.setattr(client, "drills", lambda job: [drill | {"ended": "now"}])
    monkeypatch.setattr(client, "watch", lambda job: [])
    follow_drill(client, job, drill["id"], Console(file=io.StringIO()))
    client.wish(job, "checkpoint")
    assert bench.user.post(f"/v1/jobs/{job}/checkpoint?drill=99").status_code == 404
    kinds = [event["text_parts"]["kind"] for event in client.rows(job, "events") if event["kind"] == "SAVE"]
    assert kinds == ["drill_checkpoint", "asks_save"]
