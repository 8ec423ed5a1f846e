"""Field aliases, durations, command aliases and job references, through REST, the CLI and local runs."""

import json

import pytest
from typer.testing import CliRunner

from api.cli.__main__ import app
from api.client import Client
from workers.common.jobfolder.aliases import parse_duration
from workers.common.local_spec import LocalRefused, checked, read_spec

BASE = {"name": "job", "program": "program:build", "steps": 12}
NO_BATCH = {"shards": None, "shard_batch": None}


@pytest.fixture
def muster(bench, monkeypatch):
    """Run a CLI command against the test API, check its exit code and return its output."""
    monkeypatch.setenv("MUSTER_URL", "http://muster")
    monkeypatch.setenv("MUSTER_TOKEN", "unused")
    monkeypatch.setattr(Client, "__init__", lambda self, *_: setattr(self, "_http", bench.client("o" * 64)))

    def run(*argv, code=0):
        result = CliRunner().invoke(app, argv)
        assert result.exit_code == code, result.output
        return result.output

    return run


def sizes(spec):
    return spec["shard_batch"], spec["shards"], spec["layout"]["tensor"], spec["layout"]["stages"]


@pytest.mark.slow
def test_job_file_and_overrides_mean_the_same_locally_and_in_the_service(muster, tmp_path):
    aliased = {"micro_batch_size": 3, "global_batch_size": 24, "tensor_parallel": 2}
    canonical = {"shard_batch": 3, "shards": 8, "layout": {"tensor": 2}}
    for fields, overrides, expected in [
        (aliased, "", (3, 8, 2, 1)),
        (aliased | canonical, "", (3, 8, 2, 1)),
        ({"global_batch_size": "24", "shards": 4.0, "layout": {"pipeline_parallel": 3}}, "", (6, 4, 1, 3)),
        (aliased, "shard_batch=6 layout.tensor=4", (6, 4, 4, 1)),
        (aliased, 'shards=5 layout={"pipeline_parallel":2}', (3, 5, 1, 2)),
        (aliased, "tensor_parallel=null", (3, 8, 1, 1)),
        (canonical, "micro_batch_size=5 pipeline_parallel=3", (5, 8, 2, 3)),
        (canonical, "global_batch_size=15 layout.tensor_parallel=4", (3, 5, 4, 1)),
        (canonical, "global_batch_size=20 shards=4", (5, 4, 2, 1)),
        (canonical | {"layout": "auto"}, "tensor_parallel=2", (3, 8, 2, 1)),
    ]:
        folder = tmp_path / "code"
        changes = overrides.split()
        (folder / "job.yaml").write_text(json.dumps(BASE | fields))
        output = muster("submit", str(folder), "--dry-run", "--json", *(f"--set={item}" for item in changes))
        assert sizes(json.loads(output)["spec"]) == expected, overrides
        local = checked(read_spec(folder, changes), expected[2] * expected[3])
        assert (local.shard_batch, local.shards, local.layout.tensor, local.layout.stages) == expected


def test_conflicts_and_invalid_values_name_the_alias(bench):
    for fields, problem in [
        ({"micro_batch_size": 4, "shard_batch": 8}, "conflicts with shard_batch=8"),
        ({"tensor_parallel": 2, "layout": {"tensor_parallel": 4}}, "conflicts with layout.tensor=4"),
        ({"global_batch_size": 30, "micro_batch_size": 4}, "multiple of the micro-batch size"),
        ({"global_batch_size": 30, "shards": 4}, "multiple of shards"),
        ({"global_batch_size": 32, "shards": 4, "shard_batch": 4}, "conflicts with 4 shards of 4"),
        ({"global_batch_size": 32}, "also set micro_batch_size"),
        *(({"pipeline_parallel": value}, "positive integer") for value in (0, 1.5, True, "nan", [2])),
    ]:
        (error,) = bench.submit(**NO_BATCH | fields).json()["errors"]
        assert error["field"] == next(iter(fields))
        assert problem in error["problem"]
        with pytest.raises(LocalRefused, match=problem):
            checked(BASE | fields, 1)
    assert "did you mean tensor_parallel?" in bench.submit(tensor_parallel_size=2).json()["detail"]


def test_clone_and_live_layout_change(bench, muster):
    job = bench.submit(pipeline_parallel=2, ranks={"initial": 4}).json()["id"]
    path = f"/v1/jobs/{job}"
    changes = {"tensor_parallel": 2, "micro_batch_size": 5, "global_batch_size": 30}
    assert sizes(bench.user.post(f"{path}/clone", json=changes).json()["spec"]) == (5, 6, 2, 2)
    output = muster("clone", job, "--json", *(f"--set={name}={value}" for name, value in changes.items()))
    assert sizes(json.loads(output)["spec"]) == (5, 6, 2, 2)
    assert bench.user.post(f"{path}/clone", json={"global_batch_size": 30}).status_code == 422
    layout = json.loads(muster("layout", job, "tensor_parallel=4", "--json"))["desired_layout"]
    assert (layout["tensor"], layout["stages"]) == (4, 1)
    assert "conflicts with layout.stages=4" in muster("layout", job, "pipeline_parallel=2,stages=4", code=3)
    assert bench.user.post("/v1/yaml", json={"yaml": "micro_batch_size: 2"}).json()["spec"] == {"shard_batch": 2}


def test_durations(bench, muster, monkeypatch):
    texts = ["500ms", "90s", "10min", "1.5h", "1h 30m", "1d", "2x", "-1h", "1h30"]
    assert [parse_duration(text) for text in texts] == [0.5, 90, 600, 5400, 5400, 86400, "2x", "-1h", "1h30"]
    fields = {"limits": {"start": "2h"}, "checkpoint": {"every_seconds": "10m"}}
    spec = bench.submit(**fields).json()["spec"]
    assert (spec["limits"]["start"], spec["checkpoint"]["every_seconds"]) == (7200, 600)
    assert checked(BASE | fields | {"shard_batch": 1}, 1).checkpoint.every_seconds == 600
    assert [bench.submit(limits={"step": value}).status_code for value in ("soon", "0s", "99999d")] == [422] * 3
    deadlines = []
    monkeypatch.setattr(Client, "wish_node", lambda *arguments: deadlines.append(arguments[-1]) or [])
    for text, code in (("2m", 0), ("45", 0), ("soon", 2)):
        muster("node", "drain", "a", "--deadline", text, code=code)
    assert deadlines == [120, 45]


@pytest.mark.slow
def test_jobs_are_found_by_unique_name_or_id_prefix(bench, muster):
    bench.save(bench.submit(name="模型 a").json()["id"])
    assert "(j1)" in muster("status", "j")
    for command in ("status", "events", "logs", "metrics", "generations", "checkpoints"):
        assert muster(command, "模型 a") == muster(command, "j1")
        assert "404" in muster(command, "模型", code=3)
    assert muster("metrics", "模型 a", "--csv") == muster("metrics", "j1", "--csv")
    for option in ("--resume", "--go-on"):
        output = muster("clone", "模型 a", option, "--json", "--set=name=copy")
        assert json.loads(output)["spec"]["start_from"]["job"] == "j1"
    assert "matches 2 jobs" in muster("stop", "copy", code=3)
    assert "matches 3 jobs" in muster("stop", "j", code=3)
    bench.submit(name="j2")  # an id takes precedence over a name
    muster("stop", "j2")
    assert [job["id"] for job in json.loads(muster("ls", "--json")) if job["desired_run"] == "cancel"] == ["j2"]


def test_a_resumed_clone_takes_the_chosen_step_of_the_cloned_job(bench, muster):
    bench.save(bench.submit().json()["id"])
    muster("clone", "j1", "--resume")
    bench.save("j2")
    for job in ("j1", "j2"):
        output = muster("clone", job, "--resume", "--set=start_from.step=4", "--json")
        assert json.loads(output)["spec"]["start_from"] == {"job": job, "step": 4}


def test_paused_job_is_displayed_as_paused(bench, muster):
    bench.submit(name="first")
    bench.submit(name="second")
    muster("pause", "first")
    assert "PAUSED" in muster("status", "first")
    assert muster("ls").count("PAUSED") == 1
    listed = json.loads(muster("ls", "--phase", "paused", "--limit", "1", "--json"))
    assert [(job["name"], job["phase"]) for job in listed] == [("first", "WAITING")]
    muster("resume", "first")
    assert "PAUSED" not in muster("ls")
