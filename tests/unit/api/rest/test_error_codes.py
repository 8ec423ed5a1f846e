"""Stable codes of the REST API's errors. test_reason.py checks that every code has an English and a Chinese text."""

import ast
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from starlette.testclient import TestClient

from api.connection import _parse_error
from service.control.state.observation import Node
from service.settings import ROOT
from service.store.job_state.queries import Queries
from tests.support.api.bench import Bench, Json
from tests.support.builders import write
from tests.unit.api.rest.routes.test_profiles import running
from workers.common.jobfolder import packing
from workers.common.messages.reason import MESSAGES, walk

SOURCES = (
    "api/rest/**/*.py",
    "api/finetune/*.py",
    "api/pretrain_options.py",
    "service/admission/*.py",
    "service/store/*.py",
    "service/store/*/*.py",
    "workers/common/spec/*.py",
    "service/webhooks/formats.py",
    "service/webhooks/urls.py",
    "workers/common/storage/artifacts/uploads.py",
    "workers/common/jobfolder/aliases.py",
    "workers/common/jobfolder/bundle.py",
    "workers/common/jobfolder/command.py",
)
"""The modules whose exceptions become responses."""
MESSAGE_POSITIONS = {
    **dict.fromkeys(("NotFound", "Conflict", "NotSecretOwner", "UploadRejected", "BundleError", "SlowArchive"), 0),
    "ValueError": 0,
    "Problem": 1,
    "BodyRefused": 1,
    "HTTPException": 1,
    "problem_response": 1,
    "AliasError": 2,
    "field_error": 2,
    "reporting_conflict": 0,
}
INTERNAL = {
    "tls.py",
    "utc.py",
    "pages.py:_load_translations",
    "listing.py:_decode_cursor",
    "listing.py:_parse_value",
    "bundle.py:unpack",
}
"""Files and functions whose errors are never a response's own message."""
GENERIC = {"request_failed", "value_invalid"}


def find_uncoded(function: ast.AST) -> Iterator[int]:
    """Yield the line of each error whose message is plain text, or has a code that no catalog defines."""
    nodes = list(ast.walk(function))
    assigned = [(ast.unparse(node.targets[0]), node.value) for node in nodes if isinstance(node, ast.Assign)]
    for call in nodes:
        position = MESSAGE_POSITIONS.get(getattr(call.func, "id", "")) if isinstance(call, ast.Call) else None
        if position is not None and not any(isinstance(each, ast.Starred) for each in call.args):
            message = (call.args[position:] or [ast.Constant("")])[0]
            values = [value for name, value in assigned if name == getattr(message, "id", None)]
            if any(map(lacks_code, values or [message])):
                yield call.lineno


def lacks_code(node: ast.expr) -> bool:
    match node:
        case ast.Call(ast.Attribute(ast.Name("Reason"), "of"), [ast.Constant(code)]):
            return code not in MESSAGES
        case ast.IfExp(_, first, second):
            return lacks_code(first) or lacks_code(second)
        case ast.Call(ast.Name("str" | "Reason")) | ast.Call(ast.Attribute(_, "format" | "join")):
            return True
    return isinstance(node, ast.Constant | ast.JoinedStr | ast.BinOp)  # mypy checks the other expressions


def test_no_error_is_raised_without_a_code():
    paths = [path for pattern in SOURCES for path in ROOT.glob(pattern) if path.name not in INTERNAL]
    assert len(paths) > 100
    found = [
        f"{path.relative_to(ROOT)}:{line}"
        for path in paths
        for node in ast.parse(path.read_bytes()).body
        if f"{path.name}:{getattr(node, 'name', '')}" not in INTERNAL
        for line in find_uncoded(node)
    ]
    assert found == []


@pytest.mark.parametrize(
    "source",
    [
        'raise Problem(404, f"no {job}")',
        "raise Conflict(str(error))",
        'raise NotFound(Reason.of("unlisted"))',
        'text = "too large"; field_error("size", 1, text)',
        "raise HTTPException(418)",
    ],
)
def test_an_error_without_a_code_is_found(source):
    assert list(find_uncoded(ast.parse(source))) == [1]


def test_the_sdk_exposes_the_code_and_arguments(bench):
    error = _parse_error(bench.user.get("/v1/jobs/none"))
    assert (error.detail, error.code, error.params) == ("there is no job 'none'", "job_not_found", {"job": "none"})
    error = _parse_error(bench.submit(steps=0, track=["mlflow"]))
    assert (error.code, error.params) == ("invalid_fields", {"fields": "steps, track"})
    assert error.errors_parts == [
        {"kind": "value_greater_than", "values": {"gt": 0}},
        {"kind": "mlflow_not_configured", "values": {}},
    ]
    assert [list(item) for item in error.errors] == [["field", "value", "problem"]] * 2  # as released clients require


def test_errors_before_a_route_have_codes(bench):
    answers = {
        "token_required": bench.client(None).get("/v1/jobs"),
        "origin_host_refused": bench.client(None, "other").get("/v1/jobs"),
        "route_not_found": bench.user.get("/v1/none"),
        "method_not_allowed": bench.user.delete("/v1/jobs"),
        "body_media_type": bench.user.post("/v1/jobs", content="name: a"),
    }
    assert [answer.json()["detail_parts"]["kind"] for answer in answers.values()] == list(answers)


def test_an_unexpected_exception_has_a_code(bench, monkeypatch):
    monkeypatch.setattr(Queries, "jobs", Mock(side_effect=KeyError("private")))
    client = TestClient(bench.app, headers=bench.user.headers, raise_server_exceptions=False)
    answer = client.get("/v1/jobs")
    assert (answer.status_code, answer.json()["detail_parts"]) == (500, {"kind": "internal_error", "values": {}})
    assert "private" not in answer.text


def test_arguments_are_shortened(bench):
    answer = bench.submit(environment={"MUSTER_RENDEZVOUS": "x" * 50_000})
    assert answer.json()["errors_parts"][0]["kind"] == "variable_rendezvous"
    assert len(answer.content) < 10_000


WRONG: list[dict[str, Any]] = [
    {"program": "other:build"},
    {"program": "program:other"},
    {"program": "broken:build"},
    {"program": "program"},
    {"name": " "},
    {"name": "a/b"},
    {"environment": {"1A": "1"}},
    {"environment": {"MUSTER_X": "1"}},
    {"track": ["mlflow"]},
    {"start_from": {"job": "none"}},
    {"epoch": 3},
    {"environment": {"OMP_NUM_THREADS": "4"}},
    {"limits": {"step": "soon"}},
    {"micro_batch_size": 0},
    {"micro_batch_size": 3},
    {"global_batch_size": 9},
    {"global_batch_size": 9, "shard_batch": None},
    {"global_batch_size": 8},
    {"global_batch_size": 8, "shards": None, "shard_batch": None},
    {"colour": "red"},
    {"ranks": {"colour": 2}},
    {"resources": {"gpu": 1, "npu": 1}},
    {"resources": {"npu": 2}},
    {"resources": {"npu": 1}, "layout": {"tensor": 2}},
    {"resources": {"npu": 1}, "layout": "auto"},
    {"shards": 2},
    {"steps": None},
    {"shard_batch": 1 << 30},
    {"ranks": {"initial": 2, "min": 3}},
    {"ranks": {"initial": 4, "max": 3}},
    {"script": "train.py --rate 1", "program": None, "shard_batch": None, "steps": None},
    {"script": "broken.py", "program": None, "shard_batch": None},
    {"script": "broken.py", "layout": {"tensor": 2}},
    {"script": "program.py", "program": None, "shard_batch": None, "steps": None, "resources": {"npu": 0.5}},
    {"precision": {"compute": "bf16"}},
    {"priority": "urgent"},
    {"secrets": ["A"]},
    {"team": "other"},
    {"layout": {"tensor": 3}},
    {"layout": {"tensor": 2, "min": 3}},
    {"layout": {"tensor": 2, "speeds": "1"}},
    {"layout": {"tensor": 2, "min": 1}, "ranks": {"initial": 2, "min": 2}},
    {"redundancy": 1, "ranks": {"max": 2}},
    {"start_from": {"job": "j1", "step": 3}},
    {"start_from": {"job": "j1"}, "seed": 5},
    {"start_from": {"job": "j1"}, "steps": 2},
    {"start_from": {"job": "j1"}, "steps": None, "epochs": 1},
    *(
        {"script": command, "program": None, "shard_batch": None, "steps": None}
        for command in (
            "torchrun a.py",
            "python",
            "-m",
            "-m a.py",
            "python -O a.py",
            "msrun --sim_level=1 a.py",
            "msrun a.py",
            "msrun --worker_num=x a.py",
            "msrun --node_rank=1 a.py",
            "empty.sh",
            "simple.sh",
            "complex.sh",
        )
    ),
]
"""Invalid inputs for the form or its YAML editor."""


def collect_spec_errors(bench: Bench) -> list[Json]:
    bench.lead().jobs.show_nodes([Node("a1", "node-a", {"CPU": 1.0})], bench.now)
    bench.save(bench.submit().json()["id"])
    bench.operator.patch("/v1/teams/default", json={"max_priority": "normal"}).raise_for_status()
    return [bench.submit(**changes).json() for changes in WRONG]


def collect_request_errors(bench: Bench) -> list[Json]:
    """Return the errors for job page actions that come at the wrong time or have invalid input."""
    trains = running(bench)
    waits, ends = (bench.submit().json()["id"] for _ in range(2))
    bench.operator.post(f"/v1/jobs/{ends}/cancel")
    spread = bench.submit(layout={"stages": 2}, ranks={"initial": 4, "max": 4}).json()["id"]
    drill: dict[str, Any] = {"faults": ["kill"]}
    wishes: list[tuple[str, str, dict[str, Any]]] = [
        (spread, "scale", {"ranks": None}),
        (spread, "scale", {"ranks": 3}),
        (spread, "layout", {"tensr": 2}),
        (spread, "layout", {"x": 2}),
        (spread, "layout", {"tensor": "x"}),
        (spread, "layout", {"tensor": 0}),
        (spread, "layout", {"tensor": 3}),
        (spread, "scale", {"ranks": 2}),
        (spread, "layout", {"tensor": 4}),
        (waits, "drill", drill),
        (trains, "drill", drill),
        (trains, "drill", drill),
        (waits, "profile", {}),
        (trains, "profile", {}),
        (trains, "profile", {}),
        (waits, "checkpoint", {}),
        (ends, "pause", {}),
        ("none", "pause", {}),
    ]
    answers = [bench.operator.post(f"/v1/jobs/{job}/{what}", json=body) for job, what, body in wishes]
    return [answer.json() for answer in answers if answer.status_code >= 400]


@pytest.mark.slow
def test_common_mistakes_have_specific_codes(bench: Bench, tmp_path: Path) -> None:
    write(tmp_path / "code", broken="def build(:\n")
    for name, text in {"empty": "", "simple": "python a.py", "complex": "cd x; python a.py"}.items():
        (tmp_path / "code" / f"{name}.sh").write_text(text)
    bench.digest, bench.data = packing.pack(tmp_path / "code")
    for body in [*collect_spec_errors(bench), *collect_request_errors(bench)]:
        parts = [body["detail_parts"], *body.get("errors_parts", ())]
        assert len(parts) == 1 + len(body.get("errors", ()))
        assert GENERIC.isdisjoint(message["kind"] for message in walk(parts)), body


def test_warnings_have_codes(bench):
    body = bench.submit(params={"rate": "0,5"}, resources={"memory": 512}).json()
    assert len(body["warnings"]) == 2
    assert [parts["kind"] for parts in body["warnings_parts"]] == ["warning_number_string", "warning_memory_unit"]
