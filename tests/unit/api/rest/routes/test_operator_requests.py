"""Operator requests for node maintenance and fault injection drills."""

import pytest

from service.control.state.observation import Node
from tests.support.api.bench import Bench, Json
from tests.support.builders import at


def test_node_drain_is_shown_and_requires_an_operator(bench: Bench) -> None:
    bench.lead().jobs.show_nodes([Node("a1", "node-a", {"CPU": 4.0})], bench.now)
    assert bench.user.post("/v1/nodes/a1/drain", json={}).status_code == 403
    answer = bench.operator.post("/v1/nodes/node-a/drain", json={"deadline": 60, "reason": "new disks"})
    assert answer.status_code == 202
    holding = bench.app.state.backend.cordons.list_active()
    assert [(item.node, item.kind, item.by) for item in holding] == [("a1", "drain", at(60))]
    assert bench.operator.post("/v1/nodes/b/cordon", json={}).status_code == 404
    assert bench.operator.post("/v1/nodes/a/uncordon").status_code == 202
    assert bench.app.state.backend.cordons.list_active() == ()
    wrong = bench.operator.post("/v1/nodes/a/drain", json={"deadline": -1})
    assert (wrong.status_code, wrong.json()["errors"][0]["field"]) == (422, "deadline")


def test_drill_requires_a_running_job_and_survivable_faults(bench: Bench) -> None:
    job = bench.submit().json()["id"]
    assert bench.user.post(f"/v1/jobs/{job}/drill", json={"faults": ["kill"]}).status_code == 403
    waits = bench.operator.post(f"/v1/jobs/{job}/drill", json={"faults": ["kill"]})
    assert (waits.status_code, "is not training" in waits.json()["detail"]) == (409, True)
    assert bench.operator.post(f"/v1/jobs/{job}/drill", json={"faults": ["flood"]}).status_code == 422
    assert bench.user.get(f"/v1/jobs/{job}/drills").json() == {"items": []}


@pytest.mark.parametrize(
    ("path", "wish", "words"),
    [
        ("jobs/j1/scale", {"rank": 2}, "rank is 2: unknown field; did you mean ranks? valid fields: ranks"),
        ("jobs/j1/layout", {"tensr": 2}, "tensr is 2: unknown field; did you mean tensor? valid fields: choice, "),
        ("nodes/a/drain", {"colour": 2}, "colour is 2: unknown field; valid fields: reason, deadline"),
        ("jobs/j1/drill?sed=7", {"faults": ["kill"]}, "this endpoint accepts none"),
    ],
)
def test_misspelled_request_field_lists_the_valid_names(bench: Bench, path: str, wish: Json, words: str) -> None:
    answer = bench.operator.post(f"/v1/{path}", json=wish)
    assert (answer.status_code, words in answer.json()["detail"]) == (422, True), answer.json()["detail"]
