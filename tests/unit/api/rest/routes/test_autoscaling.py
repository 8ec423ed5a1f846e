"""The bounds and status of node autoscaling through the CLI, the SDK and REST, and warnings at zero workers."""

import json
from datetime import timedelta

import pytest
from typer.testing import CliRunner

from api.cli import autoscaling, shell
from api.sdk.autoscaling import Autoscaling
from service.control.state.observation import Node
from service.control.state.workers import Instance, Inventory, Provider, WorkerCounts, WorkerGroup, WorkerStatus
from tests.support.api.bench import Bench
from tests.support.builders import NOW
from tests.support.messages import has_code
from tests.support.sdk_contract import misfits
from tests.unit.api.rest.routes.test_teams import scrape, sdk, wrong_fields
from workers.common.messages.reason import NOTHING, Reason

pytestmark = pytest.mark.slow
GROUPS = WorkerGroup("cpu", {"CPU": 2}, {"zone": "a"}, 1, 4), WorkerGroup("npu", {"CPU": 8, "NPU": 2}, max_workers=2)


def enable_autoscaling(bench):
    """Publish what a controller would: a head without capacity, and the worker groups."""
    stores = bench.lead()
    counts = {"cpu": WorkerCounts(3, 1, 0), "npu": WorkerCounts(0, 0, 2)}
    stores.jobs.show_nodes([Node("h", "head", {})], NOW)
    problem = Reason.of("worker_launch_failed", group="cpu")
    stores.autoscaling.show_status(WorkerStatus(Provider(GROUPS, 6, 300, 1800), counts), problem, stores.jobs.term)
    began = bench.backend.now() - timedelta(minutes=12)
    instances = Instance("i-0a", "cpu", "joined", began, began, "a"), Instance("i-0b", "cpu", "starting", began, began)
    stores.autoscaling.show_inventory(Inventory("test", bench.backend.now(), instances))
    return stores


def test_bounds_are_validated_stored_and_audited(tmp_path, database):
    bench = Bench(tmp_path, database)

    def change(**bounds):
        return bench.operator.patch("/v1/autoscaling", json=bounds)

    assert not sdk(bench.user).autoscaling()["is_enabled"]
    assert change(max_workers=1).status_code == 409
    enable_autoscaling(bench)
    assert change(min_workers=2, max_workers=3).status_code == 200
    for field, value in (
        ("max_workers", 7),
        ("max_workers", 1),
        ("min_workers", 4),
        ("min_workers", -1),
        ("min_workers", "2"),
        ("max_workers", True),
        ("workers", 1),
    ):
        assert wrong_fields(change(**{field: value})) == [field]
    state = sdk(bench.user).autoscaling()
    assert list(misfits(state, Autoscaling)) == []
    assert [state[name] for name in ("min_workers", "max_workers", "ready", "pending", "draining")] == [2, 3, 3, 1, 2]
    state = sdk(bench.operator).configure_autoscaling(min_workers="default")
    assert (state["min_workers"], state["max_workers"]) == (1, 3)
    audited = [(row["target"], row["status"]) for row in bench.operator.get("/v1/audit").json()["items"]]
    assert {("min_workers=2 max_workers=3", 200), ("min_workers=default", 200), ("max_workers=7", 422)} <= {*audited}
    bench.close()


def test_the_command_shows_and_changes_the_bounds(bench, monkeypatch):
    def run(line, http=bench.operator):
        monkeypatch.setattr(autoscaling, "connect", lambda: sdk(http))
        return CliRunner().invoke(shell.app, ["autoscaling", *line.split()])

    assert "is off" in run("").output
    enable_autoscaling(bench)
    output = run("--max-workers 2").output
    assert "1 to 2 workers" in output
    assert "failed to start" in output
    assert json.loads(run("--max-workers default --json").stdout)["max_workers"] == 6
    assert [run("--min-workers many").exit_code, run("--min-workers 2", bench.user).exit_code] == [2, 3]


def test_instances_are_shown_without_demand_when_stale_and_after_disabling(bench, monkeypatch):
    def run():
        return CliRunner().invoke(shell.app, ["autoscaling"]).output

    monkeypatch.setattr(autoscaling, "connect", lambda: sdk(bench.user))
    stores = enable_autoscaling(bench)
    idle = WorkerStatus(Provider(GROUPS, 6, 300, 1800), dict.fromkeys(("cpu", "npu"), WorkerCounts()))
    stores.autoscaling.show_status(idle, NOTHING, stores.jobs.term)
    state = sdk(bench.user).autoscaling()
    assert (state["pending"], state["is_stale"], state["problem"]) == (1, False, "")
    assert state["instances"][1] == {"id": "i-0b", "group": "cpu", "state": "starting", "node": "", "age": 720}
    assert "i-0b cpu starting 12 min" in " ".join(run().split())
    bench.now += timedelta(minutes=2)
    assert has_code(sdk(bench.user).autoscaling()["problem"], "instances_stale")
    metrics = scrape(bench.reader)
    assert (metrics["muster_instances", "cpu", "starting"], metrics["muster_instances_stale",]) == (1, 1)
    assert metrics["muster_instance_age_seconds", "cpu", "starting"] == 840
    stores.autoscaling.show_status(None, NOTHING, stores.jobs.term)
    assert has_code(sdk(bench.user).autoscaling()["problem"], "instances_orphaned", count=2)
    assert "i-0a cpu orphaned" in " ".join(run().split())


def test_a_worker_that_has_joined_since_the_listing_is_counted_once(bench):
    stores = enable_autoscaling(bench)
    joined = WorkerStatus(Provider(GROUPS, 6, 300, 1800), {"cpu": WorkerCounts(2), "npu": WorkerCounts()})
    stores.autoscaling.show_status(joined, NOTHING, stores.jobs.term)
    state = sdk(bench.user).autoscaling()
    assert (state["ready"], state["pending"]) == (2, 0)


def test_warnings_refer_to_the_largest_cluster(bench):
    def warn(**changes):
        return [text for text in bench.submit(**changes).json()["warnings"] if "queued" in text]

    enable_autoscaling(bench)
    rigid = {"ranks": {"initial": 4, "min": 4, "max": 4}}
    assert warn(**rigid) == warn(resources={"npu": 1}, **rigid) == warn(placement={"labels": {"zone": ["a"]}}) == []
    assert "only 0 fit" in warn(placement={"labels": {"zone": ["b"]}})[0]
    assert bench.operator.put("/v1/teams/t", json={"quota": {"npu": 4}}).json()["warnings"] == []
    sdk(bench.operator).configure_autoscaling(max_workers=1)
    assert "only 2 fit at the maximum of 1" in warn(**rigid)[0]
    assert "cannot all be guaranteed" in bench.operator.get("/v1/teams/t").json()["warnings"][0]
