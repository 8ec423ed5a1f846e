"""The events and the status of a stopped script say where it continues."""

import pytest
from msgspec.structs import replace

from service.control.effects import work_of
from service.control.state.job import Event
from service.store import tables as t
from tests.control_plane import test_lost_checkpoints
from tests.control_plane.test_lost_checkpoints import await_phase, read_job
from tests.support.builders import DIGEST
from workers.common.messages.reason import Reason, kinds_in
from workers.common.spec.model import JobSpec

pytestmark = pytest.mark.slow
service = test_lost_checkpoints.service
RERUN = Event("RERUN", Reason.of("heard_resume_left_alone", why=Reason.of("heard_resume_sink")))
RESUMABLE = Event("RESUMABLE", Reason.of("heard_resume_resumes"))


@pytest.mark.parametrize(
    ("decision", "paused", "continues"),
    [(RERUN, "script_paused", "continues_as_rerun"), (RESUMABLE, "paused", "continues_from_checkpoint")],
    ids=["rerun", "resumable"],
)
def test_each_pause_says_where_the_script_continues(service, decision, paused, continues, monkeypatch):
    # A fake rank takes its number of steps from its work, which has none for a script.
    monkeypatch.setattr("service.controller.reconciler.work_of", lambda *given: replace(work_of(*given), steps=1000))
    script = {"name": "job", "bundle": DIGEST, "script": "train.py", "checkpoint": {"every_steps": 2}}
    script["ranks"] = {"max": 2}
    service.back.requests.submit("job", JobSpec.model_validate(script), service.now)
    await_phase(service, "RUNNING")
    with service.engine.begin() as connection:
        text = {"text": str(decision.text), "text_parts": decision.text.parts}
        connection.execute(
            t.events.insert().values(job="job", generation=1, at=service.now, kind=decision.kind, **text)
        )
    for count in (1, 2):
        service.advance_until(lambda: read_job(service).step >= 4 * count)  # noqa: B023 - called at once
        service.back.requests.pause("job", True, service.now)
        await_phase(service, "WAITING")
        status = service.back.queries.job("job")
        events = [row for row in service.read_rows(t.events) if row.kind == "CONTINUATION"]
        assert (len(events), events[-1].text) == (count, status["continuation"])
        assert continues in kinds_in(Reason("", status["continuation_parts"]))
        assert ("growth_may_rerun" in kinds_in(Reason("", status["continuation_parts"]))) == (decision is RESUMABLE)
        assert status["reason_parts"]["kind"] == paused
        regrouped = {row.text_parts["kind"] for row in service.read_rows(t.events) if row.kind == "REGROUPED"}
        assert regrouped == {"script_stopping"}
        service.back.requests.pause("job", False, service.now)
        await_phase(service, "RUNNING")
