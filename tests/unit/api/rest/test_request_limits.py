"""Every body gets a bounded response, and one beyond a limit gets a refusal that names the limit."""

import ast
import json
import threading
import zlib
from unittest.mock import Mock

import pytest
from fastapi.routing import iter_route_contexts

from api.rest import body_limits
from api.rest.app import DocumentedApi
from service.store.job_state.requests import RequestStore
from tests.support import large_requests
from tests.support.api.bench import SPEC
from tests.support.large_requests import Selection, is_bounded, list_cases, list_routes, send_case
from workers.common.jobfolder import bundle
from workers.common.jobfolder.python_syntax import call_isolated
from workers.common.spec import validation
from workers.common.spec.errors import MAX_ERRORS
from workers.common.spec.model import JobSpec


def list_routes_with_a_body(app):
    """A route outside of the OpenAPI schema does not declare its body, so it is assumed to have one."""
    paths = app.openapi()["paths"]
    return {
        f"{method} {route.path}"
        for route in iter_route_contexts(app.routes)
        for method in set(route.methods or ()) & set(body_limits.BODY_METHODS)
        if "requestBody" in paths.get(route.path, {}).get(method.lower(), ["requestBody"])
    } - {"POST /logout"}


def nest(depth):
    return {"a": nest(depth - 1)} if depth else 1


@pytest.mark.slow
def test_every_route_with_a_body_gives_bounded_responses(bench):
    assert_bounded_responses(bench, Selection.SMALL)


@pytest.mark.endurance
def test_bodies_of_full_size_get_bounded_responses(bench, monkeypatch):
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")  # a fine-tuning request could otherwise look up its model
    assert_bounded_responses(bench, Selection.SLOWEST)


def assert_bounded_responses(bench, selection):
    with bench.operator as client:
        routes = list_routes(client)
        assert set(routes) == list_routes_with_a_body(bench.app)
        for name, route in routes.items():
            for case in list_cases(client, name, route, selection):
                response = send_case(client, name, route, case)
                assert is_bounded(case, response), (name, case.name, response.status_code, len(response.content))
                assert response.status_code not in (401, 405, 411, 415), (name, case.name)
            if route.base is not None:
                case = large_requests.Case("many values", b"[" + b"1," * body_limits.MAX_VALUES + b"1]")
                assert send_case(client, name, route, case).status_code == 413, name


@pytest.mark.slow
def test_a_body_beyond_a_limit_is_refused_with_the_cause(bench):
    expected = {
        "150,000 labels": (413, "at most 1000 labels"),
        "90,000 unknown fields": (422, "90000 fields, above 10000"),
        "90,000 lists": (422, "a: brings the body to 90001 values outside of params, above 10000"),
        "huge key": (422, "above 1024"),
        "huge string": (422, "name: has a string"),
        "a million lists": (413, "100000 JSON values"),
        "repeated keys": (413, "100000 JSON values"),
        "nesting of 5,000": (422, "64 levels"),
        "nesting of a million": (422, "64 levels"),
        "huge number": (422, "1000 digits"),
        "huge fraction": (422, "name: Field required"),
        "quotes": (400, "not JSON"),
        "open string": (400, "not JSON"),
        "not UTF-8": (400, "at byte 6; send UTF-8"),
    }
    for case in large_requests.list_oversized():
        response = send_case(bench.user, "POST", large_requests.Route("/v1/jobs"), case)
        status, cause = expected[case.name]
        assert (response.status_code, cause in response.json()["detail"]) == (status, True), response.text
        assert len(response.content) < 2000


def test_many_unknown_fields_get_few_suggestions_off_the_event_loop(bench, monkeypatch):
    threads = []
    suggest = validation.suggest_field
    monkeypatch.setattr(
        validation, "suggest_field", lambda *given: threads.append(threading.current_thread().name) or suggest(*given)
    )
    errors = bench.submit(**{f"field{n}": 1 for n in range(5000)}).json()["errors"]
    assert [item["field"] for item in errors] == [*(f"field{n}" for n in range(MAX_ERRORS)), "(whole)"]
    assert "more errors" in errors[-1]["problem"]
    assert len(threads) <= 2 * MAX_ERRORS
    assert set(threads) == {"AnyIO worker thread"}


def test_limits_admit_their_maximum(bench):
    labels = {f"k{n}": "v" for n in range(1000)}
    text = '[{"a,b": ' * 40_000  # punctuation in a string is not structure
    assert bench.submit(labels=labels, params=nest(64) | {"text": text, "table": [0] * 20_000}).status_code == 201
    errors = bench.submit(labels=labels | {"a": "b"}, params=nest(65)).json()["errors"]
    assert [(item["field"], item["problem"].partition(";")[0]) for item in errors] == [
        ("params", "is nested deeper than 64"),
        ("labels", "has 1001 labels, above 1000"),
    ]


def test_a_stored_spec_beyond_the_limits_still_works(bench):
    labels = {f"k{n}": "v" for n in range(11_000)} | {"k" * 2000: "v" * 70_000}
    spec = JobSpec.model_validate(SPEC | {"bundle": bench.upload(), "labels": labels})
    job = RequestStore(bench.engine).submit("old", spec, bench.now)
    assert bench.user.get("/v1/jobs?label=k7=v").json()["jobs"][0]["spec"]["labels"] == labels
    assert bench.operator.post(f"/v1/jobs/{job}/scale", json={"ranks": 4}).status_code == 202
    assert "11001 labels" in bench.user.post(f"/v1/jobs/{job}/clone", json={}).json()["detail"]
    assert bench.user.post(f"/v1/jobs/{job}/clone", json={"labels": None}).status_code == 201


def test_a_refusal_does_not_repeat_a_secret():
    for body in ({"value": "hunter2" * 10_000}, {"hunter2" * 1000: ""}):
        with pytest.raises(body_limits.BodyRefused) as refused:
            body_limits.check_body(json.dumps(body).encode())
        assert "hunter2" not in f"{refused.value.detail} {refused.value.errors}"


def test_a_large_module_is_parsed_in_a_child_process(monkeypatch):
    data = large_requests.pack({"p.py": b"a = 1\n" * 5000 + b"def build(:\n"})
    with monkeypatch.context() as patch, pytest.raises(bundle.BundleError, match=r"p\.py line 5001"):  # noqa: PT012
        patch.setattr(ast, "parse", Mock(side_effect=AssertionError("this would hold the GIL")))
        bundle.check_program(data, "p:build")


@pytest.mark.slow
def test_a_child_process_ends_at_its_time_limit():
    assert call_isolated(sum, range(10)) == 45
    assert call_isolated(sum, range(1 << 60)) is None


def test_overlapping_archive_members_are_refused():
    data = bytearray(large_requests.pack({"a": b"", "b": b""}))
    entry = data.index(b"PK\x01\x02")
    data[entry + 20 : entry + 24] = len(data).to_bytes(4, "little")  # the compressed size
    with pytest.raises(bundle.BundleError, match="overlap"):
        bundle.files(bytes(data))


def test_checks_stop_decompressing_at_their_time_limit(bench, monkeypatch):
    data = large_requests.pack_empty_blocks("program.py", 256 << 10)
    corrupt = data.replace(zlib.crc32(b"a").to_bytes(4, "little"), bytes(4))
    assert bundle.files(data) == {"program.py": b"a"}
    monkeypatch.setattr(bundle, "MAX_CHECK_SECONDS", 60)
    with pytest.raises(bundle.BundleError, match="CRC"):
        bundle.check_archive(corrupt)
    monkeypatch.setattr(bundle, "MAX_CHECK_SECONDS", 0.001)
    digest = large_requests.upload_archive(bench.user, corrupt)
    assert "too long to decompress" in bench.user.post("/v1/jobs", json=SPEC | {"bundle": digest}).json()["detail"]
    with pytest.raises(bundle.BundleError, match="CRC"):
        bundle.unpack(bench.storage, digest, bench.backend.home / "unpacked")


def test_extra_fields_of_an_archive_are_limited_only_at_upload():
    files = {"a": b"1", "b": b"2"}
    field = b"\x09\x00\x01\x00x"
    bundle.check_archive(large_requests.pack(files, extra=field * 32))
    with pytest.raises(bundle.BundleError, match="32 zip extra fields"):
        bundle.check_archive(stored := large_requests.pack(files, extra=field * 33))
    assert (bundle.files(stored), bundle.has_file(stored, "a")) == (files, True)


def test_the_openapi_schema_is_built_off_the_event_loop(bench, monkeypatch):
    monkeypatch.setattr(DocumentedApi, "openapi", lambda _: {"thread": threading.current_thread().name})
    assert bench.user.get("/v1/openapi.json").json() == {"thread": "AnyIO worker thread"}
