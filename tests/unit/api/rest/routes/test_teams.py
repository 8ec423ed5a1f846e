"""Teams, the scheduler's settings, priorities, the queue and usage reports, through the CLI, the SDK and REST."""

import csv
import io
import json
import re
import shlex
import time

import pytest
import sqlalchemy as sa
from prometheus_client.openmetrics.parser import text_string_to_metric_families
from typer.testing import CliRunner

import api.cli.__main__  # noqa: F401 - registers the commands
from api.cli import queue, shell, teams, usage
from api.client import Client
from api.sdk.queue import Queue
from api.sdk.teams import Team as TeamResponse
from api.sdk.usage import UsageReport
from service.admission.teams import TeamSettings, apply_settings, check_team_name
from service.control.state.observation import Node
from service.control.state.teams import Team
from service.errors import InvalidFields
from service.settings import ROOT
from service.store import tables as t
from service.store.engine import writing
from service.store.job_state.jobs import JobStore
from service.store.job_state.summary import carry_over_counters
from service.store.lease import new_term
from tests.support.api.bench import Bench
from tests.support.builders import NOW, at, put_team
from tests.support.sdk_contract import misfits
from tests.unit.service.store.test_usage import Ledger, add_job
from workers.common.wire.devices import DeviceStatus

HOUR = 3600
GIB = 1 << 30
slow = pytest.mark.slow


@pytest.fixture
def any_bench(tmp_path, database):
    """An API on each database."""
    made = Bench(tmp_path, database)
    yield made
    made.close()


def sdk(http):
    client = Client("http://muster", "t")
    client.close()
    client._http = http
    return client


@pytest.fixture
def run(monkeypatch):
    """Run a command with a test client's credentials, and check its exit code."""

    def invoke(http, line, code=0):
        for module in (queue, shell, teams, usage):
            monkeypatch.setattr(module, "connect", lambda: sdk(http))
        result = CliRunner().invoke(shell.app, shlex.split(line))
        assert result.exit_code == code, (result.output, result.exception)
        return result

    return invoke


def execute(bench, *statements):
    with writing(bench.engine) as connection:
        for statement in statements:
            connection.execute(statement)


def wrong_fields(response):
    assert response.status_code == 422, response.text
    return [error["field"] for error in response.json()["errors"]]


def scrape(http):
    families = text_string_to_metric_families(http.get("/metrics").text)
    return {(s.name, *sorted(s.labels.values())): s.value for family in families for s in family.samples}


@pytest.mark.parametrize("name", ["", ".", "..", "-x", "a b", "a/b", "a\\b", "a%2F", "a\x1b", "x" * 64, "e\u0301"])
def test_unsafe_team_names_are_refused(name):
    with pytest.raises(InvalidFields, match="team is"):
        check_team_name(name)


@pytest.mark.parametrize(
    "quota",
    [
        *({"npu": value} for value in (-1, "nan", float("nan"), float("inf"), 10**400, True, "8GiB", [], "1,5", 1e-6)),
        *({"memory": value} for value in (512, "-1GiB", "lots", "9" * 400 + "TiB", float("inf"))),
        {"": 1},
        {"a\n": 1},
        {"cpu": 1, "CPU": 2},
        {"cpu": 9},
    ],
)
def test_invalid_amounts_are_refused_with_their_field(quota):
    with pytest.raises(InvalidFields) as caught:
        apply_settings(Team("a", limits={"CPU": 8}), TeamSettings(quota=quota))
    assert [error["field"] for error in caught.value.errors] == [f"quota.{list(quota)[-1]}"]


@slow
def test_an_operator_creates_changes_and_deletes_a_team(any_bench, run):
    bench = any_bench
    operator = any_bench.operator
    store = any_bench.backend.teams
    run(operator, "team create 视觉 --quota npu=8,memory=1.5GiB --quota ssd=0.5 --limit NPU=16,cpu=0 --weight 2")
    assert store.get("视觉") == Team("视觉", {"NPU": 8, "memory": 1.5 * GIB, "ssd": 0.5}, {"NPU": 16, "CPU": 0}, 2)
    assert "409" in run(operator, "team create 视觉", 3).output
    assert "memory=1.5GiB" in run(operator, "team list").output
    run(operator, "team set 视觉 --limit npu=4", 3)  # below the stored quota
    run(operator, "team set 视觉 --quota memory=none,npu=2 --limit none --max-priority high")
    assert store.get("视觉") == Team("视觉", {"NPU": 2, "ssd": 0.5}, {}, 2, "high")
    for line in ("team set 视觉", "team set 视觉 --quota 8", "team set 视觉 --quota npu=1,npu=2"):
        run(operator, line, 2)
    assert operator.put("/v1/teams/视觉", json={"weight": 3}).status_code == 200
    assert store.get("视觉") == Team("视觉", weight=3)

    member = bench.member("ann", "视觉", "admin")
    assert [team["name"] for team in sdk(member).teams()] == ["视觉"]
    assert member.get("/v1/teams/default").status_code == 404
    assert member.patch("/v1/teams/视觉", json={"weight": 9}).status_code == 403
    add_job(bench.engine, "j1", "视觉", phase="CANCELLED")
    assert [operator.delete(f"/v1/teams/{name}").status_code for name in ("视觉", "default", "x")] == [409, 409, 404]
    execute(bench, sa.delete(t.jobs))
    run(operator, "team delete 视觉")
    put_team(store, Team("视觉"))
    assert sdk(member).teams() == []  # a new team of that name inherits no members


@slow
def test_teams_show_borrowed_resources_and_warn_about_the_cluster(bench, run):
    bench.lead().jobs.show_nodes([Node("a", "a", {"CPU": 8}), Node("b", "b", {"CPU": 8}, False)], NOW)
    assert run(bench.operator, "team create a --quota cpu=8").stderr == ""
    warned = run(bench.operator, "team create b --quota cpu=1 --limit nup=2").stderr
    assert "cpu=9" in warned
    assert "'nup'" in warned
    add_job(bench.engine, "j1", "b", resources={"cpu": 3, "memory": GIB})
    add_job(bench.engine, "j2", "b")
    Ledger(bench.engine).launch("j1", 1, 0)
    team = sdk(bench.operator).team("b")
    assert (team["allocated"], team["borrowed"], team["waiting_jobs"]) == ({"CPU": 3, "memory": GIB}, {"CPU": 2}, 1)
    assert misfits(team, TeamResponse) == []


@slow
def test_scheduler_settings_change_one_at_a_time(bench, run):
    run(bench.operator, "scheduler --policy fifo --half-life 1h30m")
    assert run(bench.user, "scheduler").output.split()[3:] == ["fifo", "2m", "90m"]
    run(bench.operator, "scheduler --min-runtime 0")
    config = bench.backend.teams.load_config()
    assert (config.policy, config.min_runtime, config.half_life) == ("fifo", 0, 5400)
    assert bench.user.patch("/v1/scheduler", json={"policy": "elastic"}).status_code == 403
    for wrong in ({"policy": "lifo", "min_runtime": -1, "half_life": 0}, {"min_runtime": "nan", "half_life": "inf"}):
        assert wrong_fields(bench.operator.patch("/v1/scheduler", json=wrong)) == list(wrong)


@slow
def test_submissions_beyond_the_entitlement_are_refused(bench):
    put_team(bench.backend.teams, Team("default", limits={"CPU": 0.3, "ssd": 0}, max_priority="normal"))
    ranks = {"min": 3, "initial": 4, "max": 4}
    assert bench.submit(ranks=ranks, resources={"cpu": 0.1}).status_code == 201
    refused = bench.submit(ranks=ranks, resources={"cpu": 0.11, "custom": {"ssd": 1}}, priority="high")
    assert wrong_fields(refused) == ["priority", "resources.cpu", "resources.custom.ssd"]
    assert wrong_fields(bench.submit(resources={"cpu": "few"})) == ["resources.cpu"]  # not also for its default


@slow
def test_only_an_operator_exceeds_the_maximum_priority(any_bench, run):
    bench = any_bench
    put_team(bench.backend.teams, Team("default", max_priority="high"))
    add_job(bench.engine, "j1", name="tune")
    run(bench.user, "priority j1 urgent", 3)
    for http, line in ((bench.user, "tune high"), (bench.user, "j1 high"), (bench.operator, "j1 urgent")):
        run(http, f"priority {line}")
    stored = bench.lead().jobs.load("j1")
    assert (stored.snapshot.job.desired_priority, stored.desired_version) == ("urgent", 3)
    events = [event["text_parts"]["values"] for event in sdk(bench.user).rows("j1", "events")]
    assert events == [{"priority": "high", "user": "user"}, {"priority": "urgent", "user": "operator"}]
    bench.user.post("/v1/jobs/j1/cancel")
    assert bench.user.post("/v1/jobs/j1/priority", json={"priority": "low"}).status_code == 409


@slow
def test_the_queue_skips_stale_rows_and_hides_other_teams(any_bench, run):
    bench = any_bench
    member = any_bench.member("ann", "a")
    for job, team in (("new", "a"), ("mine", "a"), ("other", "default"), ("paused", "a")):
        add_job(bench.engine, job, team, priority="high")
    add_job(bench.engine, "started", "a", phase="RUNNING")
    published = enumerate(("started", "deleted", "other", "paused", "mine"), 1)
    execute(
        bench,
        *(sa.insert(t.queue).values(job=job, position=n, held_by="limit", starts_at=at(60)) for n, job in published),
        sa.update(t.jobs).where(t.jobs.c.id == "paused").values(desired_paused=True),
        sa.update(t.jobs).where(t.jobs.c.id == "mine").values(is_suspended=True, queued_at=at(5), desired_ranks=3),
    )
    seen = sdk(member).queue()
    assert misfits(seen, Queue) == []
    fields = ("id", "position", "held_by", "ranks", "min_ranks", "priority", "waiting_since")
    assert [[job[name] for name in fields] for job in seen["items"]] == [
        ["mine", 2, "limit", 3, 3, "high", "2026-01-01T00:00:05Z"],
        ["new", 3, None, 2, 1, "high", "2026-01-01T00:00:00Z"],
    ]
    assert seen["total"] == 3
    assert member.get("/v1/queue?team=default").status_code == bench.operator.get("/v1/queue?team=x").status_code == 404
    shown = run(member, "queue --reasons").output
    assert "(suspended)" in shown
    assert "1 job of another team" in shown


@pytest.fixture
def history(bench):
    """Ann: 2 ranks of 1 NPU, 4 CPUs and 2 GiB, for hours 0-10 and from hour 20. Bo: 1 CPU for hours 5-35. Now: 48."""
    ledger = Ledger(bench.engine)
    bench.now = at(48 * HOUR)
    add_job(bench.engine, "j1", "视觉", "ann", name="=1+1", resources={"npu": 1, "cpu": 4, "memory": "2GiB"})
    add_job(bench.engine, "j2", "default", "bo", name='a,"b"', resources={"custom": {"ssd": 2}})
    ledger.run("j1", 1, 0, 10 * HOUR)
    ledger.launch("j1", 2, 20 * HOUR)
    ledger.run("j2", 1, 5 * HOUR, 35 * HOUR)
    return bench.member("ann", "视觉")


@slow
def test_usage_is_reported_in_hours_for_the_period(bench, history, run, monkeypatch):
    def hours(http, **query):
        return [(row["user"], row["npu_hours"], row["cpu_hours"]) for row in sdk(http).usage(**query)["items"]]

    assert hours(bench.operator) == [("bo", 0, 30), ("ann", 38, 152)]
    assert hours(bench.operator, since="1d", by="team", team="default") == [(None, 0, 11)]
    assert hours(history, since="2026-01-01T16:30:00+08:00", until=at(24 * HOUR).date()) == [("ann", 5.5, 22)]
    assert misfits(sdk(bench.operator).usage(by="job"), UsageReport) == []
    assert (
        history.get("/v1/usage?team=default").status_code == bench.operator.get("/v1/usage?team=x").status_code == 404
    )
    for since in ("soon", "30", "2026-02-30", "2027-01-01", "999999999999d", "0001-01-01T00:00+08:00"):
        assert wrong_fields(history.get("/v1/usage", params={"since": since})) == ["since"]
    assert "(total) 38.00 182.00 76.00 ssd=60.00" in " ".join(run(bench.operator, "usage").output.split())
    with monkeypatch.context() as patch:
        patch.setenv("TZ", "CST-8")
        time.tzset()
        report = json.loads(run(history, "usage --until 2026-01-02 --json").output)
    time.tzset()
    assert (report["until"], report["items"][0]["npu_hours"]) == ("2026-01-01T16:00:00Z", 10)


@slow
@pytest.mark.usefixtures("history")
def test_csv_has_a_byte_order_mark_and_no_formulas(bench, run, tmp_path):
    data = run(bench.operator, "usage --by job --csv").stdout_bytes
    run(bench.operator, f"usage --by job -o {tmp_path}/usage.csv")
    assert data == (tmp_path / "usage.csv").read_bytes()
    assert data.startswith(b"\xef\xbb\xbf")
    rows = list(csv.DictReader(io.StringIO(data.decode("utf-8-sig"))))
    assert [(row["team"], row["name"], row["memory_gib_hours"], row["custom_ssd_hours"]) for row in rows] == [
        ("default", 'a,"b"', "0.000000", "60.000000"),
        ("视觉", "'=1+1", "76.000000", "0.000000"),
    ]


@slow
@pytest.mark.usefixtures("history")
def test_metrics_show_the_shared_user_only_its_team(bench):
    put_team(bench.backend.teams, Team("视觉", {"NPU": 4}, {"NPU": 6}))
    everything = scrape(bench.reader)
    own = scrape(bench.user)
    assert everything["muster_resource_seconds_total", "bo", "cpu", "default"] == 30 * HOUR
    assert own == {key: value for key, value in everything.items() if "视觉" not in key}
    assert everything["muster_resource_seconds_total", "ann", "npu", "视觉"] == 38 * HOUR
    assert [everything[f"muster_team_{name}", "npu", "视觉"] for name in ("quota", "limit", "allocated")] == [4, 6, 1]


@slow
@pytest.mark.usefixtures("history")
def test_dashboard_and_alert_metrics_exist(bench):
    put_team(bench.backend.teams, Team("视觉", {"NPU": 4}, {"NPU": 6}))
    npu = DeviceStatus("npu", 0, health="ok", utilization=0.5, memory_used=1, memory_total=2, temperature=40.0)
    store = JobStore(bench.engine, new_term(bench.engine, "test", bench.now))
    store.show_nodes([Node("a", "node-a", {"CPU": 4, "NPU": 1}, devices=(npu,))], bench.now)
    bench.backend.disks.refresh()
    exported = {name for name, *_ in scrape(bench.reader)}
    for name in ("grafana.json", "alerts.yml"):
        assert set(re.findall(r"muster_\w+", (ROOT / "deploy" / name).read_text())) - exported == set()


@slow
def test_counters_include_deleted_jobs(any_bench):
    bench = any_bench
    for job in ("j1", "j2"):
        add_job(bench.engine, job, phase="CANCELLED")
    execute(bench, sa.update(t.jobs).values(step=7))
    with writing(bench.engine) as connection:
        carry_over_counters(connection, "j1")
        connection.execute(sa.delete(t.jobs).where(t.jobs.c.id == "j1"))
    assert scrape(bench.reader)["muster_committed_steps_total",] == 14
