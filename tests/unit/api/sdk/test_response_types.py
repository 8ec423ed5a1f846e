"""API responses match the SDK's types, field by field."""

from collections.abc import Iterator
from types import NoneType, UnionType
from typing import Any, Union, get_args, get_origin, get_type_hints

import pytest

from api import responses
from api.client import Client
from api.rest.schemas import DrillView, JobView
from service.control.health.drill import FAULTS
from service.control.state.job import GenerationState, Phase
from service.store import bulk_tables, tables
from tests.support.api.bench import Bench
from tests.support.api.two_jobs import add_two_jobs
from tests.support.documented import DOCUMENT, find_undocumented
from tests.support.sdk_contract import RESPONSE_CHECKS


@pytest.fixture(scope="module")
def bench(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Bench]:
    made = Bench(tmp_path_factory.mktemp("answers"))
    add_two_jobs(made)
    yield made
    made.close()


@pytest.fixture
def client(bench: Bench) -> Client:
    made = Client("http://muster", "t")
    made.close()
    made._http = bench.operator
    return made


@pytest.mark.parametrize("check", RESPONSE_CHECKS)
def test_the_checkout_keeps_the_sdk_contract(client, check):
    check(client)


def test_responses_have_the_types_that_the_document_publishes(bench):
    parts = ["", *(f"/{part}" for part in get_args(responses.Part)), "/metrics?buckets=1", "/drills", "/profiles"]
    for path in ("/v1/jobs", "/v1/jobs/j2", "/v1/nodes", *(f"/v1/jobs/j1{part}" for part in parts)):
        assert find_undocumented(bench.operator.get(path).raise_for_status()) == []


OTHER_LISTS = {"drills", "fingerprints", "profiles", "replays"}
"""They have SDK methods of their own."""
DOCUMENTS = {responses.Job: JobView, responses.Drill: DrillView}
ROWS = {
    responses.Generation: tables.generations,
    responses.Event: tables.events,
    responses.Point: bulk_tables.points,
    responses.Line: bulk_tables.lines,
    responses.Checkpoint: tables.checkpoints,
    responses.Epoch: tables.epochs,
    responses.Node: tables.nodes,
}


@pytest.mark.parametrize("kind", [*DOCUMENTS, *ROWS], ids=lambda kind: kind.__name__)
def test_optional_fields_match_the_api(kind: Any) -> None:
    if kind in DOCUMENTS:
        may_lack = {name: NoneType in get_args(it.annotation) for name, it in DOCUMENTS[kind].model_fields.items()}
    else:
        may_lack = {column.name: column.nullable for column in ROWS[kind].c}
    hints = {name: hint for name, hint in get_type_hints(kind).items() if name in may_lack}
    may_be_none = {
        name: get_origin(hint) in (Union, UnionType) and not {NoneType, responses.OrNone}.isdisjoint(get_args(hint))
        for name, hint in hints.items()
    }
    assert may_be_none == {name: may_lack[name] for name in hints}


def test_sdk_literals_match_the_api() -> None:
    assert set(get_args(responses.Phase)) == set(Phase)
    assert get_args(responses.Fault) == FAULTS
    assert set(get_args(get_type_hints(responses.Generation)["state"])) == set(GenerationState)
    paths = DOCUMENT["paths"]

    def below(place: str, method: str, answer: str) -> set[str]:
        """Return the last segments of the matching routes directly below a path."""
        found = {path: str(does.get(method, {}).get("responses")) for path, does in paths.items()}
        words = {path.removeprefix(place) for path in found if path.startswith(place) and f"{answer}'" in found[path]}
        return {word for word in words if "/" not in word}

    assert set(get_args(responses.Part)) == below("/v1/jobs/{job}/", "get", "List") - OTHER_LISTS
    assert {*get_args(responses.JobWish), "scale", "layout", "priority"} == below("/v1/jobs/{job}/", "post", "JobView")
    assert set(get_args(responses.NodeWish)) == below("/v1/nodes/{node}/", "post", "NodeList")
