"""Admission of profiling requests, and merging of per-rank traces."""

import json
from dataclasses import replace

from api.cli.render import summarize_trace
from service.control.decide import Decision
from service.control.state.job import Phase
from tests.support.api.bench import Bench
from tests.support.builders import NOW, at, host, live
from workers.common.messages.reason import NOTHING, Reason
from workers.common.storage.artifacts.profiles import put_part


def running(bench: Bench) -> str:
    """A job that trains."""
    job: str = bench.submit().json()["id"]
    stores = bench.lead()
    waits = stores.jobs.load(job)
    trains = replace(waits.snapshot.job, phase=Phase.RUNNING, generation=1, next_host=3)
    stores.jobs.commit(waits, Decision(trains, live(), (host(1), host(2))), NOW)
    return job


def end(bench: Bench, job: str, message: Reason = NOTHING) -> None:
    """End the job's profile as the controller does."""
    stores = bench.lead()
    stores.profiles.end(stores.profiles.list_active()[job], message, stores.jobs.term, at(1))


def test_profiling_an_idle_job_is_refused_with_a_remedy(bench: Bench) -> None:
    job = bench.submit().json()["id"]
    waits = bench.user.post(f"/v1/jobs/{job}/profile", json={"steps": 3})
    assert (waits.status_code, f"`muster status {job}`" in waits.json()["detail"]) == (409, True)
    bench.user.post(f"/v1/jobs/{job}/cancel")
    stores = bench.lead()
    known = stores.jobs.load(job)
    stores.jobs.commit(known, Decision(replace(known.snapshot.job, phase=Phase.CANCELLED), None, ()), NOW)
    over = bench.user.post(f"/v1/jobs/{job}/profile", json={"steps": 3})
    assert (over.status_code, f"`muster clone {job}`" in over.json()["detail"]) == (409, True)
    assert bench.user.post("/v1/jobs/none/profile", json={}).status_code == 404
    wrong = bench.user.post(f"/v1/jobs/{job}/profile", json={"steps": 101})
    assert (wrong.status_code, wrong.json()["errors"][0]["field"]) == (422, "steps")


def test_script_refuses_profiling_and_layout_changes(bench: Bench) -> None:
    body = {"name": "s", "bundle": bench.upload(), "script": "program.py", "ranks": {"initial": 2}}
    job = bench.user.post("/v1/jobs", json=body).json()["id"]
    refused = bench.user.post(f"/v1/jobs/{job}/profile", json={"steps": 3})
    assert (refused.status_code, "runs a script" in refused.json()["detail"]) == (409, True)
    spread = bench.operator.post(f"/v1/jobs/{job}/layout", json={"tensor": 2})
    assert (spread.status_code, "layouts apply only to programs" in spread.json()["detail"]) == (422, True)
    more = bench.operator.post(f"/v1/jobs/{job}/scale", json={"ranks": 3}).json()["detail"]
    assert f"`muster clone {job} --set ranks.max=3`" in more


def test_one_profile_is_made_at_a_time_and_all_are_kept(bench: Bench) -> None:
    job = running(bench)
    for number in range(1, 7):
        made = bench.user.post(f"/v1/jobs/{job}/profile", json={})
        assert (made.status_code, made.json()["id"], made.json()["ended"]) == (202, number, None)
        assert bench.user.post(f"/v1/jobs/{job}/profile", json={}).status_code == 409
        assert "being recorded" in bench.user.get(f"/v1/jobs/{job}/profiles/{number}").json()["detail"]
        put_part(bench.storage, job, number, 1, {"muster": b'{"name":"a"}', "mindspore": b""})
        end(bench, job)
    bench.user.post(f"/v1/jobs/{job}/profile", json={})
    shown = bench.user.get(f"/v1/jobs/{job}/profiles").json()["items"]
    assert [item["id"] for item in shown] == list(range(1, 8))
    assert bench.user.get(f"/v1/jobs/{job}/profiles/1").json()["traceEvents"] == [{"name": "a"}]


def test_rank_traces_merge_into_one_timeline(bench: Bench) -> None:
    job = running(bench)
    bench.user.post(f"/v1/jobs/{job}/profile", json={})
    for place in (1, 2):
        named = {"name": "process_sort_index", "pid": place, "args": {"sort_index": 2 - place}}
        steps = [
            {"cat": "step", "name": f"step {step}", "pid": place, "args": {"whole": 10.0 * step}} for step in (1, 2, 3)
        ]
        parts = {"muster": json.dumps([named, *steps])[1:-1].encode(), "mindspore": b'{"name":"MatMul"}'}
        put_part(bench.storage, job, 1, place, parts)
    end(bench, job)
    answer = bench.user.get(f"/v1/jobs/{job}/profiles/1")
    assert f"{job}-1.trace.json" in answer.headers["content-disposition"]
    events = answer.json()["traceEvents"]
    assert [event["name"] for event in events].count("MatMul") == 2
    assert summarize_trace(events) == [{"rank": 0, "steps": 3, "whole": 20.0}, {"rank": 1, "steps": 3, "whole": 20.0}]
    without = bench.user.get(f"/v1/jobs/{job}/profiles/1?operators=false").json()["traceEvents"]
    assert len(without) == len(events) - 2


def test_empty_profile_reports_the_cause(bench: Bench) -> None:
    job = running(bench)
    bench.user.post(f"/v1/jobs/{job}/profile", json={})
    end(bench, job, Reason.of("profile_old", job=job))
    assert f"`muster pause {job}`" in bench.user.get(f"/v1/jobs/{job}/profiles/1").json()["detail"]
