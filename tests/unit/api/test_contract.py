"""The public interfaces: their recorded names, the OpenAPI snapshot, and conformance under generated requests."""

import json
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings

from service.control.state.observation import Node
from tests.support.api.bench import Bench
from tests.unit.api.public_names import RECORDED, list_public_names, read_recorded_names

KEPT = Path(__file__).parent / "openapi.json"
PARTS = 3
ADDED = """\
A public name is permanent, and every user has to read past it. Before you add one, consider:
- Can a better default, an existing option, `--set` or the program's `params` do the job?
- Does the name differ clearly from the existing ones, and is it the field's term? Removal is `delete`.
If the name is needed, give the reason in the commit, and add these lines to {path} by hand:
{lines}"""
REMOVED = """\
These names no longer work as {path} records them, which breaks the users of earlier releases. Keep an earlier name as
a hidden alias, and record it as `OLD = NEW`. Delete a line only if no release has had its name:
{lines}"""


def test_the_public_names_are_the_recorded_ones() -> None:
    """No command regenerates the list, so that each new name is a decision."""
    current = set(list_public_names())
    recorded = set(read_recorded_names())
    differences = {ADDED: current - recorded, REMOVED: recorded - current}
    problems = [
        text.format(path=RECORDED, lines="\n".join(sorted(names))) for text, names in differences.items() if names
    ]
    if problems:
        pytest.fail("\n\n".join(problems), pytrace=False)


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
