"""Job spec validation and its error messages."""

from typing import Any

import pytest
from pydantic import ValidationError

from tests.support.builders import spec
from workers.common.spec.model import CheckpointPolicy, JobSpec, Layout, Ranks


def nested(depth: int) -> list[Any]:
    made: list[Any] = []
    for _ in range(depth - 1):
        made = [made]
    return made


def refusal(**changes: Any) -> str:
    with pytest.raises(ValidationError) as caught:
        spec(**changes)
    return str(caught.value)


def test_minimal_spec_gets_defaults() -> None:
    plain = JobSpec(name="a", program="p:build", bundle="0" * 64, shard_batch=4, epochs=2)
    assert (plain.ranks.initial, plain.ranks.min, plain.ranks.most, plain.micro_batch_count) == (1, 1, 1, 1)
    assert (plain.threads, plain.checkpoint.keep, plain.budget("RANK_CRASH"), plain.budget("USER")) == (1, 3, 5, 1)
    assert plain.budget("PREEMPTED") is None


def test_max_follows_initial_and_shards_follow_max() -> None:
    wide = JobSpec(name="a", program="p:build", bundle="0" * 64, shard_batch=4, steps=2, ranks={"initial": 3})  # type: ignore[arg-type]
    assert (wide.ranks.most, wide.micro_batch_count) == (3, 3)


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"shards": 3}, "3 micro-batches, fewer than ranks.max 4"),
        ({"ranks": {"initial": 2, "min": 5, "max": 4}}, "ranks.min is 5, above ranks.max 4"),
        ({"ranks": {"initial": 5, "min": 1, "max": 4}}, "ranks.initial is 5, outside [1, 4]"),
        ({"ranks": {"initial": 9, "max": 8}, "layout": {"tensor": 8}, "redundancy": 1}, "ranks.initial 9 gives only"),
        ({"layout": "atuo"}, "must be auto, or a mapping"),
        ({"steps": 1, "epochs": 1}, "exactly one of epochs and steps"),
        ({"steps": None}, "exactly one of epochs and steps"),
        ({"steps": 0}, "greater than 0"),
        ({"shard_batch": -1}, "greater than 0"),
        ({"name": "a/b"}, "without / and"),
        ({"name": "two\nlines"}, "one printable line"),
        ({"name": " "}, "1 to 63 characters"),
        ({"name": "螺" * 64}, "1 to 63 characters"),
        ({"name": None}, "Field required"),
        ({"program": "no-colon"}, "module:function"),
        ({"bundle": "xyz"}, "64 hex digits"),
        ({"bundle": "0" * 64 + "\n"}, "64 hex digits"),
        ({"program": "p:b\n"}, "module:function"),
        ({"learning": 1}, "Extra inputs"),
        ({"ranks": {"initial": 1, "ceiling": 2}}, "Extra inputs"),
        ({"resources": {"cpu": -1}}, "greater than or equal to 0"),
        ({"resources": {"cpu": float("inf")}}, "finite"),
        ({"determinism": "loose"}, "strict"),
        ({"budgets": {"BAD_LUCK": 2}}, "USER"),
        ({"checkpoint": {"keep": 0}}, "greater than 0"),
        ({"pace_ms": float("nan")}, "finite"),
        ({"execution": "pynative"}, "'graph', 'blocks' or 'eager'"),
        ({"precision": {"compute": "bf16"}}, "no CPU kernels"),
        ({"execution": "eager", "script": "train.py"}, "execution applies only to programs"),
        ({"environment": {"PYTHONHASHSEED": "1"}}, "PYTHONHASHSEED is set by Muster"),
        ({"environment": {"OMP_NUM_THREADS": "4"}}, "use the `threads` field"),
        ({"environment": {"MUSTER_HOST": "x"}}, "MUSTER_HOST is set by Muster"),
        ({"environment": {"A=B": "x"}}, "'A=B' is not a valid variable name"),
        ({"environment": {"A\n": "x"}}, "is not a valid variable name"),
        ({"resources": {"gpu": 1.5}}, "must be an integer if above 1"),
        ({"resources": {"custom": {"": 1}}}, "is empty or reserved"),
        ({"resources": {"custom": {"CPU": 1}}}, "is empty or reserved"),
        ({"environment": {"A": "x\0y"}}, "NUL character"),
        ({"environment": {"A": "\ud800"}}, "cannot be stored as JSON in UTF-8"),
        ({"resources": {"custom": {"\ud800": 1}}}, "cannot be stored as JSON in UTF-8"),
        ({"labels": {"a": "\ud800"}}, "cannot be stored as JSON in UTF-8"),
        ({"params": {"a": nested(64)}}, "nested deeper than 64"),
        ({"params": {"a": [1 << 63]}}, "an integer beyond 64 bits"),
        ({"resources": {"cpu": 0.00001}}, "granularity of 1/10000"),
        ({"resources": {"custom": {"x": 0.12345}}}, "granularity of 1/10000"),
        ({"params": {"a": nested(3000)}}, "nested deeper than 64"),
        ({"environment": {"A": "x" * 4097}}, "at most 4096 characters"),
        ({"environment": {"A": [1]}}, "valid string"),
        ({"environment": {"A": None}}, 'write "" for an empty string'),
        ({"steps": 1.5}, "valid integer"),
        ({"steps": True}, "valid integer"),
        ({"steps": "many"}, "valid integer"),
        ({"steps": "1,000"}, "contains a comma"),
        ({"resources": {"cpu": "0,5"}}, "1000 or 0.25"),
        ({"resources": {"memory": "2 bags"}}, "valid integer"),
        ({"shards": 65537}, "less than or equal to 65536"),
        ({"ranks": {"initial": 1, "max": 65537}, "shards": None}, "less than or equal to 65536"),
        ({"threads": 1025}, "less than or equal to 1024"),
        ({"shard_batch": 1 << 30}, "4 micro-batches of 1073741824 samples"),
        ({"params": {"text": "x" * (1 << 20)}}, "above 1048576; put data into the code folder"),
        ({"labels": {"text": "x" * (1 << 20)}}, "above 1048576"),
        ({"environment": {f"A{i}": "x" for i in range(65)}}, "has 65 variables, above 64"),
    ],
)
def test_invalid_spec_is_refused_with_a_reason(changes: dict[str, Any], words: str) -> None:
    assert words in refusal(**changes)


def test_spec_is_immutable() -> None:
    with pytest.raises(ValidationError):
        spec().name = "other"


def test_every_field_has_a_description() -> None:
    properties = JobSpec.model_json_schema()["properties"]
    assert [name for name, field in properties.items() if not field.get("description")] == []


def test_nesting_within_the_limits_is_stored() -> None:
    assert spec(params={"a": nested(63)}).params == {"a": nested(63)}


@pytest.mark.parametrize("cpu", [0, 0.0001, 0.1, 0.3, 1 / 4, 2.9999, 1e6])
def test_resource_amounts_that_ray_supports_are_accepted(cpu: float) -> None:
    assert spec(resources={"cpu": cpu}).resources.cpu == cpu


@pytest.mark.parametrize(
    ("changes", "field", "plain"),
    [
        ({"steps": 10.0}, "steps", 10),
        ({"steps": "10"}, "steps", 10),
        ({"steps": "1e2"}, "steps", 100),
        ({"pace_ms": "0.5"}, "pace_ms", 0.5),
        ({"labels": {"trial": 3, "final": True, "of": 0.5}}, "labels", {"trial": "3", "final": "true", "of": "0.5"}),
        ({"environment": {"OMP": 1}}, "environment", {"OMP": "1"}),
        ({"params": None, "labels": None}, "params", {}),
        ({"ranks": {"initial": 2, "min": None}}, "ranks", Ranks(initial=2)),
        ({"checkpoint": None}, "checkpoint", CheckpointPolicy()),
        ({"budgets": {"USER": "2", "HANG": None}}, "budgets", {"USER": 2, "HANG": None}),
        ({"name": 123}, "name", "123"),
        ({"name": "My_Run 2"}, "name", "My_Run 2"),
        ({"name": " 螺旋 "}, "name", "螺旋"),
        ({"name": "e\u0301"}, "name", "é"),
        ({"name": "👨\u200d🎨"}, "name", "👨\u200d🎨"),
    ],
)
def test_loosely_typed_values_are_normalized(changes: dict[str, Any], field: str, plain: Any) -> None:
    found = getattr(spec(**changes), field)
    assert (found, type(found)) == (plain, type(plain))
    assert getattr(JobSpec.model_validate(spec(**changes).model_dump()), field) == plain


@pytest.mark.parametrize(
    ("written", "size"),
    [
        (2048, 2048),
        ("2048", 2048),
        ("2GB", 2 * 10**9),
        ("512MiB", 512 << 20),
        ("2g", 2 * 10**9),
        ("1.5 Gi", 3 << 29),
        ("100 kB", 100_000),
        ("7b", 7),
        (1e9, 10**9),
    ],
)
def test_memory_may_have_a_unit(written: Any, size: int) -> None:
    assert spec(resources={"memory": written}).resources.memory == size


def test_planning_job_needs_one_or_two_ranks_in_any_layout() -> None:
    made = spec(goal="plan", layout={"tensor": 2}, redundancy=1, ranks={"initial": 4, "max": 4})
    assert (made.layout, made.first_ranks, made.min_ranks) == (Layout(), 2, 1)
