"""A static job response and a stub client, for tests of job displays."""

from typing import Any

import httpx

from api.client import Client

JOB: dict[str, Any] = {
    "id": "j1",
    "name": "n",
    "phase": "SUCCEEDED",
    "ranks": 0,
    "generation": 1,
    "step": 3,
    "steps_total": 3,
    "reason": "all steps are done",
    "metrics": {},
    "epoch": 0,
    "samples": 9,
    "result": None,
    "failure": None,
    "desired_ranks": None,
    "goodput": 0.5,
    "stalled_seconds": 1.0,
    "steps_redone": 0,
    "as_of": "2026-12-09T15:39:36Z",
    "faults": 0,
    "rescales": 0,
    "steps_per_second": None,
    "seconds_left": None,
    "created": "2026-12-09T15:00:00Z",
}


def client_of_a_still_job() -> Client:
    view = {"id": "j1", "phase": "WAITING", "etag": "1.1"}

    def answer(request: httpx.Request) -> httpx.Response:
        is_known = request.headers["if-none-match"] == '"1.1"'
        return httpx.Response(304) if is_known else httpx.Response(200, json=view)

    client = Client("http://muster", "t")
    client._http = httpx.Client(base_url="http://muster", transport=httpx.MockTransport(answer))
    return client
