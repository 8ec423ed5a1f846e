"""Submission reports all validation errors at once, without follow-on errors."""

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from api.cli.render import format_api_error
from tests.support.api.bench import SPEC, Bench, Json
from workers.common.spec.model import JobSpec, Section
from workers.common.spec.validation import SpecDraft


def problems(bench: Bench, **changes: Any) -> list[tuple[str, str]]:
    """Return the validation errors of a submission: each field and the start of its message."""
    answer = bench.submit(**changes)
    assert answer.status_code == 422
    return [(item["field"], item["problem"][:24]) for item in answer.json()["errors"]]


def test_all_error_kinds_are_reported_together(bench: Bench) -> None:
    wrong = {
        "epochs": "many",
        "colour": "red",
        "shards": 2,
        "program": "program:train",
        "track": ["mlflow"],
        "resources": {"gpu": 2, "cpu": -1},
        "start_from": {"job": "gone"},
    }
    assert problems(bench, **wrong) == [
        ("epochs", "Input should be a valid "),
        ("resources.cpu", "Input should be greater "),
        ("colour", "unknown field; is it a p"),
        ("(whole)", "a step has 2 micro-batch"),
        ("program", "program.py does not defi"),
        ("resources.gpu", "each rank uses at most o"),
        ("track", "no MLflow server is conf"),
        ("start_from.job", "there is no such job"),
    ]


def test_all_cross_field_errors_are_reported(bench: Bench) -> None:
    assert problems(bench, steps=None, ranks={"initial": 9, "max": 8}) == [
        ("(whole)", "set exactly one of epoch"),
        ("(whole)", "ranks.initial is 9, outs"),
        ("(whole)", "a step has 4 micro-batch"),
    ]


@pytest.mark.parametrize(
    ("changes", "fields"),
    [
        ({"epoch": 3, "steps": None}, ["epoch"]),
        ({"batch_size": 8, "shard_batch": None}, ["batch_size"]),
        ({"steps": "many"}, ["steps"]),
        ({"ranks": {"inital": 4, "min": 3}}, ["ranks.inital"]),
        ({"ranks": {"initial": 2, "max": 0}, "shards": 1}, ["ranks.max"]),
        ({"start_from": {"jb": "j1"}}, ["start_from.jb"]),
        ({"bundle": "x", "program": "other:build"}, ["bundle"]),
        ({"bundle": "f" * 64, "program": "other:build"}, ["bundle"]),
    ],
)
def test_each_error_is_reported_once(bench: Bench, changes: Json, fields: list[str]) -> None:
    assert [field for field, _ in problems(bench, **changes)] == fields


def test_misspelled_field_does_not_hide_errors_of_the_intended_one(bench: Bench) -> None:
    assert [field for field, _ in problems(bench, step=8, steps=0)] == ["steps", "step"]


def test_clone_is_validated_like_a_submission(bench: Bench) -> None:
    job = bench.submit().json()["id"]
    answer = bench.user.post(f"/v1/jobs/{job}/clone", json={"steps": 0, "shards": 2, "program": "other:build"})
    assert [item["field"] for item in answer.json()["errors"]] == ["steps", "(whole)", "program"]


def test_start_from_reports_all_mismatched_fields(bench: Bench) -> None:
    first = bench.submit().json()["id"]
    bench.save(first)
    start = {"start_from": {"job": first}}
    assert problems(bench, **start, shards=5, shard_batch=4, seed=1, shuffle=False, steps=4) == [
        ("shards", "must be 4 to match the s"),
        ("shard_batch", "must be 8 to match the s"),
        ("seed", "must be 0 to match the s"),
        ("shuffle", "must be True to match th"),
        ("steps", "gives 4 steps in total, "),
    ]
    assert problems(bench, **start, shards="x", steps=0) == [
        ("shards", "Input should be a valid "),
        ("steps", "Input should be greater "),
    ]
    assert problems(bench, **start, steps=None, epochs=(1 << 31) - 1) == [("epochs", "exceeds the maximum numb")]


NAMES = [*JobSpec.model_fields, "epoch", "batch_size", "colour", "(whole)"]
INNER = sorted({name for part in Section.__subclasses__() for name in part.model_fields} | {"inital", "USER"})
PLAIN = st.none() | st.booleans() | st.integers(-2, 9) | st.floats() | st.sampled_from(["", "a", "2", "p:b", "0" * 64])
VALUES = PLAIN
for _ in range(2):  # the depth of backoff.USER.initial; st.recursive spends seconds on oversized values
    VALUES = PLAIN | st.lists(VALUES, max_size=2) | st.dictionaries(st.sampled_from(INNER), VALUES)


@settings(deadline=None)
@given(st.dictionaries(st.sampled_from(NAMES), VALUES))
@pytest.mark.slow
def test_any_input_is_a_spec_or_a_validation_error(changes: Json) -> None:
    draft = SpecDraft.of(SPEC | {"bundle": "0" * 64} | changes)
    assert isinstance(draft.fields, JobSpec) == (draft.errors == ())


def test_cli_prints_one_error_per_line() -> None:
    steps = {"field": "steps", "value": 0, "problem": "must be above 0"}
    whole = {"field": "(whole)", "value": None, "problem": "shards is 2; raise it"}
    assert format_api_error(422, "steps is 0: must be above 0", [steps]) == "error (422): steps is 0: must be above 0"
    assert format_api_error(422, "", [steps, whole]).splitlines() == [
        "error (422): 2 problems",
        "- steps is 0: must be above 0",
        "- shards is 2; raise it",
    ]


@pytest.mark.parametrize("script", [" ", "\n", "\u3000"])
def test_a_blank_script_is_refused(bench, script):
    answer = bench.user.post("/v1/jobs", json={"bundle": "", "name": "blank", "script": script})
    assert answer.status_code == 422
    assert {"program", "script"} & {error["field"] for error in answer.json()["errors"]}
