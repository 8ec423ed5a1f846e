"""Sweeps on the fake cluster, with controller crashes and lost hosts."""

import json
import math
from dataclasses import asdict, replace
from random import Random

import pytest
import sqlalchemy as sa
from structlog.testing import CapturingLogger

from api.rest.sweep_views import build_leaderboard, summarize_sweep
from service.control.health.retries import STALLED_CRASH_BUDGET
from service.control.state.job import Phase
from service.control.state.observation import Capacity, Node
from service.control.state.workers import Provider, WorkerBounds, WorkerGroup
from service.control.sweep import (
    HalvingSchedule,
    Run,
    Score,
    find_rung,
    find_winner,
    measure_progress,
    rank_trials,
    reconcile_trials,
)
from service.control.trial_fit import NO_AUTOSCALING, assess_fit, build_minimum_claim
from service.store.engine import reading
from service.store.job_state.requests import RequestStore
from service.store.job_state.sweeps import NewRun, SweepStore, read_job_reason, read_run
from service.store.job_state.webhooks import Webhook, WebhookStore
from service.store.tables import checkpoints
from service.store.tables.sweeps import sweeps
from service.store.tables.webhooks import deliveries
from tests.control_plane import run as simulated
from tests.control_plane.simulation import databases, run_schedule
from tests.support.builders import spec
from tests.support.messages import has_code
from workers.common.messages.reason import Reason, kinds_in

SCHEDULE = HalvingSchedule(rungs=3, factor=2, mode="min", parallel=3)
LOSSES = 5.0, 2.0, math.nan, 2.0, 9.0, 3.0
GRID = replace(SCHEDULE, rungs=1)
ONE_RANK = {"initial": 1, "min": 1, "max": 1}
OUTCOMES = ["succeeded", "failed", "cancelled"]


class Sweep:
    """A sweep on two fake nodes with two CPUs each. Its team has a standard and a chat webhook."""

    def __init__(self, folder):
        self.run = simulated.Run(folder, Random(0))
        self.store = SweepStore(self.run.engine, self.run.engine)
        for format in ("standard", "slack"):
            WebhookStore(self.run.engine).add(Webhook(format, "default", b"", OUTCOMES, self.run.now, "user", format))

    def create(self, *trials, schedule=GRID, metric="loss"):
        """Create one job for each dict of spec fields. By default, a lower number has a lower loss."""
        budgets = dict.fromkeys(("RANK_CRASH", "NODE_LOST"))
        base = {"steps": 4, "ranks": ONE_RANK, "budgets": budgets, "backoff": {kind: {"most": 0.2} for kind in budgets}}
        specs = [spec(**base | {"params": {"loss": at + 1}} | fields) for at, fields in enumerate(trials)]
        row = {"id": "s", "name": "search", "owner": "user", "team": "default", "created": self.run.now}
        runs = [NewRun(f"j{at}", at, 0, {}, each) for at, each in enumerate(specs)]
        self.store.create(row | {"options": asdict(schedule) | {"metric": metric}}, runs)
        self.run.jobs += [each.job for each in runs]

    def run_until(self, is_done, disturb=lambda: None):
        for _ in range(300):
            if is_done():
                return
            disturb()
            self.run.advance(seconds=3)
        raise AssertionError(f"the sweep is stuck: {self.list_trials()}")

    def finish(self, disturb=lambda: None):
        self.run_until(lambda: self.store.get("s")["outcome"], disturb)
        return summarize_sweep(self.store.get("s"), self.list_runs())

    def list_runs(self):
        return [*map(read_run, self.store.list_runs("s"))]

    def list_trials(self):
        """Return the leaderboard as each trial's number, state and the codes of its reason."""
        trials = build_leaderboard(self.store.get("s"), self.store.list_runs("s"))
        return [(each["number"], each["state"], kinds_in(Reason("", each["reason_parts"]))) for each in trials]

    def list_ranks(self, job):
        hosts = self.run.world.hosts.items()
        return {name: host.rank for name, host in hosts if name.job == job and host.is_well}

    def select(self, query):
        with reading(self.run.engine) as connection:
            return list(connection.scalars(query))

    def list_events(self, webhook):
        payloads = self.select(sa.select(deliveries.c.payload).filter_by(webhook=webhook).order_by(deliveries.c.number))
        return [*map(json.loads, payloads)]


@pytest.fixture
def sweep():
    with databases() as folder:
        made = Sweep(folder)
        yield made
        made.run.engine.dispose()
        if made.run.controller is not None:
            made.run.controller.close()


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(each, marks=pytest.mark.endurance) for each in range(2, 20))])
@pytest.mark.sample(1)
def test_crashes_change_neither_the_trials_nor_their_ranking(seed):
    def schedule(run):
        store = SweepStore(run.engine, run.engine)
        row = {"id": "s", "name": "s", "owner": "user", "team": "default"}
        budgets = dict.fromkeys(("RANK_CRASH", "STARTUP"))
        specs = [spec(steps=8, params={"loss": str(loss)}, budgets=budgets) for loss in LOSSES]
        for prefix in "jk":  # the second request is a retry
            runs = [NewRun(f"{prefix}{at}", at, 0, {}, each) for at, each in enumerate(specs)]
            store.create(row | {"created": run.now, "options": asdict(SCHEDULE) | {"metric": "loss"}}, runs)
        run.jobs += [f"j{at}" for at in range(len(specs))]
        for turn in range(400):
            if store.get("s")["outcome"]:
                break
            if turn < 50:
                run.burn()
                store.request("s", "pause" if turn in (10, 11) else "run")
            hosts = [name for name, host in run.world.hosts.items() if host.is_well and host.rank.state == "training"]
            if hosts and run.random.random() < 0.15:
                run.world.kill_host(min(hosts))
            run.advance(2, seconds=0.6)
            runs = [*map(read_run, store.list_runs("s"))]
            assert sum(not (each.is_paused or each.is_cancelled or each.phase.is_terminal) for each in runs) <= 3
        assert "crash" in run.log
        assert [(each.job, each.step) for each in runs] == [*zip(run.jobs, (2, 8, 2, 8, 2, 4), strict=True)]
        assert [each.trial for each in rank_trials(SCHEDULE, runs)] == [1, 3, 5, 0, 4, 2]
        assert (store.get("s")["outcome"], find_winner(SCHEDULE, runs)) == ("SUCCEEDED", "j1")
        run.settle()

    with databases() as folder:
        run_schedule(folder, seed, schedule)


def test_a_rung_waits_for_all_seeds_and_compares_their_mean():
    runs = [Run(f"j{at}", at // 2, (Score(1, value),)) for at, value in enumerate((1.0, 9.0, 4.0, 4.0))]
    assert find_rung(SCHEDULE, [*runs[:3], Run("j3", 1)]) == (0, {0, 1})
    assert find_rung(SCHEDULE, runs) == (1, {1})
    assert find_rung(replace(SCHEDULE, mode="max"), runs) == (1, {0})


def test_the_first_job_starts_alone_and_passes_on_its_numeric_class():
    first, *others = reconcile_trials(SCHEDULE, [Run(f"j{at}", at) for at in range(5)], "run")
    assert [each.is_paused for each in (first, *others)] == [False, True, True, True, True]
    runs = reconcile_trials(SCHEDULE, [replace(first, node_class="x"), *others], "run")
    assert [each.node_class for each in runs if not each.is_paused] == ["x"] * 3


def test_a_damaged_sweep_does_not_stop_the_others(monkeypatch):
    monkeypatch.setattr("service.controller.reconciler.log", log := CapturingLogger())

    def schedule(run):
        store = SweepStore(run.engine, run.engine)
        row = {"name": "s", "owner": "user", "team": "default"}
        for name, options in (("damaged", {}), ("sound", asdict(SCHEDULE) | {"metric": "loss"})):
            store.create(row | {"id": name, "created": run.now, "options": options}, [NewRun(name, 0, 0, {}, spec())])
            run.jobs.append(name)
            run.advance(2, seconds=0.6)
        assert [store.list_runs(name)[0]["desired_paused"] for name in ("damaged", "sound")] == [True, False]
        with run.engine.begin() as connection:
            connection.execute(sweeps.update().filter_by(id="damaged").values(options=[]))
        run.advance(8, seconds=0.6)
        store.delete("damaged")
        run.settle()

    with databases() as folder:
        run_schedule(folder, 0, schedule)
    assert [call.kwargs["sweep"] for call in log.calls if "sweep" in call.kwargs] == ["damaged"] * 2, "once per error"


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("kill", ["kill_rank", "kill_host"])
def test_a_trial_that_is_always_killed_ranks_last_and_an_unlucky_one_wins(sweep, kill):
    long = {"steps": 3 * STALLED_CRASH_BUDGET, "checkpoint": {"every_steps": 1}}
    sweep.create({"steps": 100}, long)
    kills = {"j0": [], "j1": [0]}

    def disturb():
        for job, steps in kills.items():
            for name, rank in sweep.list_ranks(job).items():
                is_due = rank.state == "training" and (job == "j0" or rank.step > steps[-1])
                if is_due:
                    getattr(sweep.run.world, kill)(name)
                    steps.append(rank.step)

    assert sweep.finish(disturb)["winner"] == "j1"
    assert len(kills["j0"]) == STALLED_CRASH_BUDGET + 1 < len(kills["j1"]) - 1
    number, state, codes = sweep.list_trials()[-1]
    assert (number, state, sweep.run.phases["j0"]) == (0, "failed", "FAILED")
    assert {"budget_stalled", "by_signal" if kill == "kill_rank" else "host_gone"} <= codes


@pytest.mark.slow
def test_lost_nodes_never_end_a_trial_and_a_plain_job_keeps_its_unlimited_retries(sweep):
    sweep.create({"placement": {"exclude_nodes": ["node-b"]}})
    unlimited = {"budgets": {"RANK_CRASH": None}, "backoff": {"RANK_CRASH": {"most": 0.2}}}
    plain = spec(ranks=ONE_RANK, placement={"exclude_nodes": ["node-a"]}, labels={"sweep": "sweep-s"}, **unlimited)
    RequestStore(sweep.run.engine).submit("plain", plain, sweep.run.now)
    losses = []

    def disturb():
        sweep.run.world.return_nodes()
        for job, act in (("j0", sweep.run.lose_node_of), ("plain", sweep.run.world.kill_rank)):
            for name in sweep.list_ranks(job):
                act(name)
                losses.append(job)

    sweep.run_until(lambda: min(map(losses.count, ("j0", "plain"))) > STALLED_CRASH_BUDGET + 2, disturb)
    assert sweep.finish(sweep.run.world.return_nodes)["winner"] == "j0"
    assert sweep.run.phases["plain"] != "FAILED"


@pytest.mark.slow
def test_a_trial_that_fits_no_node_ranks_last_and_blocks_nothing(sweep):
    sweep.create({"resources": {"cpu": 64}}, {}, {}, schedule=replace(SCHEDULE, rungs=2, parallel=1))
    sweep.run.advance(4)
    assert sweep.list_trials()[:2] == [(0, "pending", {"trial_unfit"}), (1, "running", set())]
    assert sweep.finish()["winner"] == "j1"
    number, state, codes = sweep.list_trials()[-1]
    assert (number, state) == (0, "failed")
    assert "rank_too_large" in codes


@pytest.mark.slow
def test_a_trial_waits_for_its_node_even_after_ray_has_forgotten_it(sweep):
    nodes = sweep.run.world.nodes
    large = Node("c", "node-c", {"CPU": 8.0})
    nodes["c"] = large
    sweep.run.world.lose_node("c")
    sweep.run.advance()
    sweep.create({"resources": {"cpu": 8}}, {})
    sweep.run_until(lambda: sweep.run.phases.get("j1") == "SUCCEEDED")
    del nodes["c"]
    sweep.run.advance(6, seconds=3600)
    number, state, codes = sweep.list_trials()[-1]
    assert (number, state) == (0, "pending")
    assert "rank_too_large" in codes
    nodes["c"] = large
    assert sweep.finish()["winner"] == "j0"


@pytest.mark.slow
def test_a_sweep_waits_if_no_trial_fits_and_continues_with_the_first_that_does(sweep):
    sweep.create({"resources": {"cpu": 64}}, {"resources": {"cpu": 8}})
    sweep.run.advance(6, seconds=3600)
    assert [state for _, state, _ in sweep.list_trials()] == ["pending"] * 2
    sweep.run.world.nodes["c"] = Node("c", "node-c", {"CPU": 8.0})
    assert sweep.finish()["winner"] == "j1"


LARGE = Node("l", "large", {"CPU": 8.0}, labels={"cpu-class": "x.1"})
WORKERS = Provider((WorkerGroup("large", {"CPU": 8.0}, max_workers=2),), 2)


@pytest.mark.parametrize(
    ("nodes", "provider", "fields", "has_fit", "fits_now"),
    [
        ([LARGE], NO_AUTOSCALING, {}, True, True),
        ([], NO_AUTOSCALING, {}, False, False),
        ([], WORKERS, {}, True, True),
        ([], WORKERS, {"ranks": {"initial": 3, "min": 3, "max": 3}}, False, False),
        ([replace(LARGE, closed=Reason("cordoned"))], NO_AUTOSCALING, {}, True, False),
        ([replace(LARGE, labels={"cpu-class": "y.1"})], NO_AUTOSCALING, {}, False, False),
        ([replace(LARGE, labels={"cpu-class": "y.1"})], NO_AUTOSCALING, {"determinism": "relaxed"}, True, True),
        ([LARGE], NO_AUTOSCALING, {"placement": {"labels": {"zone": ["east"]}}}, False, False),
        (
            [LARGE, replace(LARGE, id="old", is_alive=False)],
            NO_AUTOSCALING,
            {"ranks": {"initial": 2, "min": 2}},
            False,
            False,
        ),
    ],
)
def test_fit_counts_cordoned_and_autoscaled_nodes_of_the_numeric_class(nodes, provider, fields, has_fit, fits_now):
    small = Node("s", "small", {"CPU": 1.0}, labels=LARGE.labels)
    claims = {"j0": build_minimum_claim(spec()), "j1": build_minimum_claim(spec(resources={"cpu": 8}, **fields))}
    # The second job did fit before the first one fixed the numeric class.
    runs = [Run("j0", 0, has_started=True, node_class="x.1"), Run("j1", 1, has_fit=True)]
    found = assess_fit(runs, claims, Capacity((small, *nodes)), provider, WorkerBounds())[1]
    assert (found.has_fit, found.fits_now) == (has_fit, fits_now)


@pytest.mark.slow
def test_a_metric_that_no_trial_reports_fails_the_sweep_after_three_trials(sweep):
    sweep.create(*[{}] * 9, schedule=replace(GRID, parallel=1), metric="val_loss")
    ended = sweep.finish()
    assert ended["phase"] == "FAILED"
    assert [run.job for run in sweep.list_runs() if run.has_started] == ["j0", "j4", "j8"]
    reason = Reason(ended["reason"], ended["reason_parts"])
    assert has_code(reason, "trial_metric_missing", name="val_loss", names="loss")
    [event] = sweep.list_events("slack")
    assert (event["type"], event["data"]["reason"], event["data"]["winner"]) == ("sweep.failed", reason, None)


def report_evaluations(sweep, **own_metrics):
    """Make each training rank report an evaluation, with more metrics for some jobs."""
    for name, host in sweep.run.world.hosts.items():
        if host.is_well and host.rank.step:
            host.update_report(metrics={"loss": 1.0, "eval_loss": 1.0} | own_metrics.get(name.job, {}))


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("last", [{"steps": 10**6}, {"steps": 1}])
def test_the_first_evaluations_reveal_a_missing_metric_in_endless_trials(sweep, last):
    sweep.create(*[{"steps": 10**6}] * 8, last, schedule=replace(GRID, parallel=2), metric="accuracy")
    ended = sweep.finish(lambda: report_evaluations(sweep))
    assert ended["phase"] == "FAILED"
    assert has_code(ended["reason"], "trial_metric_missing", name="accuracy", names="eval_loss, loss")
    assert {run.job for run in sweep.list_runs() if run.has_started} <= {"j0", "j1", "j4", "j8"}


@pytest.mark.slow
def test_a_trial_that_was_paused_for_the_probes_continues_once_one_reports_the_metric(sweep):
    sweep.create(*[{"steps": 10**6}] * 3, schedule=replace(GRID, parallel=2), metric="accuracy")

    def disturb():
        report_evaluations(sweep, j2={"accuracy": 1.0})

    sweep.run_until(lambda: sweep.run.steps.get("j2"), disturb)
    assert sweep.list_runs()[0].is_paused
    sweep.run_until(lambda: not sweep.list_runs()[0].is_paused, disturb)
    assert not any(run.scores for run in sweep.list_runs())


@pytest.mark.parametrize(
    ("score", "cause"),
    [(Score(4, 1.0), Reason("")), (Score(4, None), Reason.of("trial_not_finite", name="", value="", step=4))],
)
def test_one_trial_with_the_metric_keeps_the_sweep_running(score, cause):
    missing = Reason.of("trial_metric_missing", name="loss", names="")
    runs = [Run(f"j{at}", at, (Score(4, None),), Phase.SUCCEEDED, cause=missing) for at in range(5)]
    runs[1] = Run("j1", 1)
    assert [*reconcile_trials(GRID, runs, "run")][1].is_cancelled
    runs[4] = replace(runs[4], scores=(score,), cause=cause)
    assert [*reconcile_trials(GRID, runs, "run")][1] == replace(runs[1], is_paused=False)


@pytest.mark.slow
def test_losers_keep_their_scored_weights_and_webhooks_announce_the_winner(sweep):
    sweep.create(
        *[{"steps": 6}] * 3, {"steps": 6, "params": {"loss": "nan"}}, schedule=replace(SCHEDULE, rungs=2, factor=3)
    )
    ended = sweep.finish()
    assert (ended["progress"], ended["best_score"]) == (1, 1 / 6)
    assert sweep.list_trials()[2:] == [(2, "stopped", {"trial_pruned"}), (3, "failed", {"trial_not_finite"})]
    assert has_code(read_job_reason(sweep.store.list_runs("s")[2]), "trial_stopped")
    for job in ("j2", "j3"):
        assert sweep.select(sa.select(checkpoints.c.step).filter_by(job=job)) == [2]
    *jobs, last = sweep.list_events("standard")
    assert [(each["type"], each["data"]["sweep"]) for each in jobs] == [("job.succeeded", "s")] * 2
    assert sweep.list_events("slack") == [last]
    assert (last["type"], last["data"]["winner"]) == ("sweep.succeeded", {"job": "j0", "trial": 0, "score": 1 / 6})
    assert last["data"]["trial_counts"] == {"finished": 2, "stopped": 1, "failed": 1}


@pytest.mark.slow
def test_only_a_trial_that_a_user_cancels_is_reported_as_cancelled(sweep):
    sweep.create({"steps": 1000}, {"steps": 1000})
    RequestStore(sweep.run.engine).cancel("j1", sweep.run.now)
    sweep.run_until(lambda: sweep.run.phases.get("j0") == "RUNNING")
    sweep.store.request("s", "cancel")
    assert sweep.finish()["phase"] == "CANCELLED"
    events = [(each["type"], each["data"]["id"]) for each in sweep.list_events("standard")]
    assert events == [("job.cancelled", "j1"), ("sweep.cancelled", "s")]
    reasons = [kinds_in(read_job_reason(row)) for row in sweep.store.list_runs("s")]
    assert reasons == [{"trial_stopped", "sweep_cancelled"}, {"cancelled_waiting"}]


def test_progress_weighs_each_rung_by_its_steps():
    """Four trials train 2 of 8 steps, two of them 2 more, and one the last 4: 16 steps in all."""
    runs = [Run(f"j{at}", at, (Score(2, at),), step=2, steps_total=8) for at in range(4)]
    assert measure_progress(SCHEDULE, runs) == 8 / 16
    assert measure_progress(SCHEDULE, [replace(runs[0], step=3), *runs[1:]]) == 9 / 16
