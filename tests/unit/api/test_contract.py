"""The OpenAPI contract: a snapshot comparison, and conformance under generated requests."""

import json
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings

from service.control.state.observation import Node
from tests.unit.api.bench import Bench

KEPT = Path(__file__).parent / "openapi.json"
PARTS = 3


def test_openapi_snapshot_is_up_to_date(bench: Bench) -> None:
    """Regenerate the snapshot with `python -m tests.unit.api.keep`, and review the diff."""
    assert bench.user.get("/v1/openapi.json").json() == json.loads(KEPT.read_text())


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("part", range(PARTS))
def test_responses_conform_to_the_openapi_schema(bench: Bench, part: int) -> None:
    """Generated valid and invalid requests cause no 5xx, and no undocumented status, media type or body.

    Every operation gets 4 requests, and those of this part get 20.
    """
    import schemathesis  # too slow to import when `make check` collects this file
    from schemathesis.checks import not_a_server_error
    from schemathesis.core.result import Ok
    from schemathesis.specs.openapi.checks import (
        content_type_conformance,
        response_schema_conformance,
        status_code_conformance,
    )

    # A body that the schema allows may still be refused, because a spec's fields must also fit each other.
    checks = [not_a_server_error, status_code_conformance, content_type_conformance, response_schema_conformance]
    schemathesis.serializer.alias("application/zip", "application/octet-stream")
    bench.submit()
    bench.lead().jobs.show_nodes([Node("a", "node-a", {"CPU": 4.0})], bench.now)
    headers = {"authorization": f"Bearer {'o' * 64}", "host": "muster:80"}
    contract = schemathesis.openapi.from_asgi("/v1/openapi.json", bench.app, headers=headers)
    for index, found in enumerate(contract.get_all_operations()):
        assert isinstance(found, Ok), found
        operation = found.ok()
        if operation.path.endswith("/stream"):
            continue  # it ends with its job, and this one never does

        examples = 20 if index % PARTS == part else 4

        @settings(max_examples=examples, deadline=None, database=None, suppress_health_check=list(HealthCheck))
        @given(operation.as_strategy())
        def hold(case):
            case.call_and_validate(headers=headers, checks=checks)

        hold()
