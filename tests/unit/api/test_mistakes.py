"""Submission reports all validation errors at once, without follow-on errors."""

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from api.cli.render import format_api_error
from tests.unit.api.bench import SPEC, Bench, Json
from workers.spec.model import JobSpec, Section
from workers.spec.validation import Draft


def problems(bench: Bench, **changes: Any) -> list[tuple[str, str]]:
    """What is told of a submission: the field, and how its problem begins."""
    answer = bench.submit(**changes)
    assert answer.status_code == 422
    return [(item["field"], item["problem"][:24]) for item in answer.json()["errors"]]


def test_mistakes_of_every_kind_are_told_in_one_answer(bench: Bench) -> None:
    wrong = {"epochs": "many", "colour": "red", "shards": 2, "program": "program:train", "track": ["mlflow"],
             "resources": {"gpu": 1, "cpu": -1}, "start_from": {"job": "gone"}}  # fmt: skip
    assert problems(bench, **wrong) == [
        ("epochs", "Input should be a valid "),
        ("resources.cpu", "Input should be greater "),
        ("colour", "unknown field; is it a p"),
        ("(whole)", "shards is 2, below ranks"),
        ("program", "program.py does not defi"),
        ("resources.gpu", "only CPUs and NPUs are s"),
        ("track", "no MLflow server is conf"),
        ("start_from.job", "there is no such job"),
    ]


def test_all_that_does_not_fit_together_is_told(bench: Bench) -> None:
    assert problems(bench, steps=None, ranks={"initial": 9, "max": 8}) == [
        ("(whole)", "set exactly one of epoch"),
        ("(whole)", "ranks.initial is 9, outs"),
        ("(whole)", "shards is 4, below ranks"),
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
def test_one_mistake_is_told_once(bench: Bench, changes: Json, fields: list[str]) -> None:
    assert [field for field, _ in problems(bench, **changes)] == fields


def test_a_misspelt_name_hides_no_mistake_of_the_field_that_was_meant(bench: Bench) -> None:
    assert [field for field, _ in problems(bench, step=8, steps=0)] == ["steps", "step"]


def test_a_copy_is_judged_as_the_first_one_was(bench: Bench) -> None:
    job = bench.submit().json()["id"]
    answer = bench.user.post(f"/v1/jobs/{job}/clone", json={"steps": 0, "shards": 2, "program": "other:build"})
    assert [item["field"] for item in answer.json()["errors"]] == ["steps", "(whole)", "program"]


def test_who_goes_on_from_a_checkpoint_learns_all_that_must_be_as_there(bench: Bench) -> None:
    first = bench.submit().json()["id"]
    bench.save(first)
    start = {"start_from": {"job": first}}
    assert problems(bench, **start, shards=5, shard_batch=4, seed=1, steps=4) == [
        ("shards", "must be 4 to match the s"),
        ("shard_batch", "must be 8 to match the s"),
        ("seed", "must be 0 to match the s"),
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
def test_whatever_is_sent_either_is_a_spec_or_has_a_mistake(changes: Json) -> None:
    draft = Draft.of(SPEC | {"bundle": "0" * 64} | changes)
    assert isinstance(draft.fields, JobSpec) == (draft.errors == ())


def test_a_terminal_shows_each_of_several_mistakes_on_a_line_of_its_own() -> None:
    steps = {"field": "steps", "value": 0, "problem": "must be above 0"}
    whole = {"field": "(whole)", "value": None, "problem": "shards is 2; raise it"}
    assert format_api_error(422, "steps is 0: must be above 0", [steps]) == "error (422): steps is 0: must be above 0"
    assert format_api_error(422, "", [steps, whole]).splitlines() == [
        "error (422): 2 problems", "- steps is 0: must be above 0", "- shards is 2; raise it",
    ]  # fmt: skip
