"""Local runs validate their input as the service does."""

import json
from pathlib import Path
from typing import Any

import pytest

from service.control import effects
from tests.support.builders import job
from tests.support.messages import pattern
from workers.common.local_spec import LocalFailed, checked, ranks_of, read_spec, validate, work_of
from workers.common.spec.model import JobSpec
from workers.host.forking import ForkServers
from workers.local import main, run_local, train

FIELDS: dict[str, Any] = {"program": "p:build", "shards": 4, "shard_batch": 8, "steps": 3}


def test_local_ranks_get_the_same_work_as_in_the_service():
    fields = FIELDS | {"execution": "eager", "precision": {"compute": "fp16"}, "layout": {"stages": 2}, "seed": "7"}
    service = effects.work_of(job(spec=JobSpec.model_validate(fields | {"name": "a", "bundle": "0" * 64})), 0, "/s")
    local = work_of(checked(fields, 2), Path("code"), 0, "/s")
    different = {name for name in local.__struct_fields__ if getattr(service, name) != getattr(local, name)}
    assert different == {"job", "code", "listen", "checkpoint", "hub", "team"}
    assert (local.execution, local.seed, local.checkpoint.every_seconds) == ("eager", 7, 0)


def test_errors_that_affect_only_the_service_are_warnings():
    """Release 6bc8056 ran all of these locally."""
    ignored = {"balance": "nonsense", "limits": {"step": "soon"}, "name": "a/b", "ranks": {"min": 4, "max": 2}}
    kept = {"seed": 1 << 31, "environment": {"OMP_NUM_THREADS": "2", "A": "b"}, "program": "my-model:build"}
    nested = {"precision": {"loss_scale": 2.0**32}, "resources": {"npu": 1 / 3, "cpu": "all"}}
    warnings = []
    spec = validate(FIELDS | ignored | kept | nested, warnings.append)
    assert [name for name in ignored | kept | nested if name not in warnings[0]] == []
    assert {name: getattr(spec, name) for name in kept} == kept
    assert (spec.precision.loss_scale, spec.resources.npu) == (2.0**32, 1 / 3)
    assert validate(FIELDS | {"goal": "plan", "layout": {"stages": 2}}, pytest.fail).layout.stages == 2


def test_shards_follow_ranks_as_in_the_service() -> None:
    assert checked({**FIELDS, "shards": None, "ranks": {"initial": 2, "max": 3}}, 1).micro_batch_count == 3


@pytest.mark.parametrize(
    ("changes", "micro_batch_count"),
    [
        ({"redundancy": 1, "ranks": {"initial": 6}}, 3),
        ({"layout": {"tensor": 2}}, 2),
        ({"redundancy": 1, "layout": {"stages": 2}, "ranks": {"initial": 4}}, 2),
    ],
)
def test_micro_batches_follow_the_active_ranks(changes: dict[str, Any], micro_batch_count: int) -> None:
    plain = {**FIELDS, "shards": None, **changes}
    service = JobSpec.model_validate({**plain, "name": "a", "bundle": "0" * 64})
    assert checked(plain, service.layout.ranks).micro_batch_count == service.micro_batch_count == micro_batch_count


@pytest.mark.parametrize(
    ("changes", "ranks", "words"),
    [
        ({"shrads": 3}, 1, r"shrads is 3: unknown field; did you mean shards\?"),
        ({"memory": "1GB"}, 1, r"did you mean resources.memory\?"),
        ({"colour": "red"}, 1, r"is it a program parameter, params.colour\?"),
        ({"limits": {"strat": 3}}, 1, r"limits.strat is 3: .* did you mean limits.start\?"),
        ({"backoff": {"HANG": {"inital": 3}}}, 1, r"did you mean backoff.HANG.initial\?"),
        ({"shard_batch": "x"}, 1, "shard_batch is 'x'"),
        ({"shard_batch": 0}, 1, "shard_batch is 0"),
        ({"precision": {"compute": "bf16"}}, 1, "no CPU kernels"),
        ({"checkpoint": {"every": 3}}, 1, r"checkpoint.every is 3: .* did you mean checkpoint.every_steps\?"),
        ({"checkpoint": {"colour": 3}}, 1, "checkpoint accepts every_steps, every_seconds, keep"),
        ({"epochs": 1}, 1, "exactly one of epochs and steps"),
        ({"resources": {"gpu": 1, "npu": 1}}, 1, "not both"),
        ({"resources": {"npu": 2}}, 1, "at most one NPU"),
        ({}, 5, r"ranks is 5, outside \[1, 4\]"),
        ({}, 0, r"ranks is 0, outside \[1, 4\]"),
    ],
)
def test_invalid_spec_is_refused_by_field_name(changes: dict[str, Any], ranks: int, words: str) -> None:
    with pytest.raises(LocalFailed, match=words):
        checked(FIELDS | changes, ranks)


def test_misspelled_layout_is_refused_before_profiling() -> None:
    """This applies to `muster plan`, which otherwise ignores the layout."""
    with pytest.raises(LocalFailed, match=r"layout.tensr is 2: unknown field; did you mean layout.tensor\?"):
        ranks_of({"layout": {"tensr": 2}})


def test_loosely_typed_values_behave_as_in_the_service() -> None:
    loose = {"steps": "1e2", "shard_batch": 8.0, "params": None, "ranks": {"initial": 2, "max": None}}
    spec = checked(FIELDS | loose, 1)
    assert (spec.steps, spec.shard_batch, spec.params, spec.ranks.max) == (100, 8, {}, None)


def test_malformed_override_is_refused(tmp_path: Path) -> None:
    (tmp_path / "job.yaml").write_text("steps: 3")
    assert read_spec(tmp_path, ["params.rate=1e-4", "name=trial"])["params"] == {"rate": 0.0001}
    with pytest.raises(LocalFailed, match="--set epochs: it must be KEY=VALUE"):
        read_spec(tmp_path, ["epochs"])


@pytest.mark.parametrize("text", [None, "- a", "a: [", b"\xff"])
def test_invalid_job_gives_one_line_and_exit_code_1(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], text: str | bytes | None
) -> None:
    if text is not None:
        (tmp_path / "job.yaml").write_bytes(text.encode() if isinstance(text, str) else text)
    assert main([str(tmp_path)]) == 1
    assert "job.yaml" in capsys.readouterr().err
    with pytest.raises(LocalFailed):
        read_spec(tmp_path)


def test_mindspore_import_failure_gives_one_line(tmp_path: Path) -> None:
    with pytest.raises(LocalFailed, match=pattern("fork_server_failed")):
        run_local(FIELDS, tmp_path, 1, tmp_path, servers=ForkServers(tmp_path, python="/bin/false"))


def test_earlier_run_folders_are_kept_despite_gaps(tmp_path: Path) -> None:
    """A new run must not reuse the folder of a run that was kept."""
    (tmp_path / "job.yaml").write_text(json.dumps(FIELDS))
    (tmp_path / "kept" / "earlier-2" / "storage" / "jobs").mkdir(parents=True)
    (tmp_path / "kept" / "storage" / "jobs").mkdir(parents=True)
    with pytest.raises(LocalFailed, match="outside"):
        train(tmp_path, 5, (), tmp_path / "kept")
    assert sorted(path.name for path in (tmp_path / "kept").glob("*")) == ["earlier-1", "earlier-2"]
