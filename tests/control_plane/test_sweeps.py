"""Sweeps on the fake cluster, with controller crashes and lost hosts."""

import math
from dataclasses import asdict, replace

import pytest
from structlog.testing import CapturingLogger

from service.control.sweep import Rules, Run, find_rung, find_winner, rank_trials, steer_runs
from service.store.sweeps import NewRun, SweepStore, read_run
from service.store.tables.sweeps import sweeps
from tests.builders import spec
from tests.control_plane.simulation import databases, run_schedule

RULES = Rules(rungs=3, factor=2, mode="min", parallel=3)
LOSSES = 5.0, 2.0, math.nan, 2.0, 9.0, 3.0


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(each, marks=pytest.mark.endurance) for each in range(2, 20))])
@pytest.mark.sample(1)
def test_crashes_change_neither_the_trials_nor_their_ranking(seed):
    def schedule(run):
        store, row = SweepStore(run.engine, run.engine), {"id": "s", "name": "s", "owner": "user", "team": "default"}
        budgets = dict.fromkeys(("RANK_CRASH", "STARTUP"))
        specs = [spec(steps=8, params={"loss": str(loss)}, budgets=budgets) for loss in LOSSES]
        for prefix in "jk":  # the second request is a retry
            runs = [NewRun(f"{prefix}{at}", at, 0, {}, each) for at, each in enumerate(specs)]
            store.create(row | {"created": run.now, "options": asdict(RULES) | {"metric": "loss"}}, runs)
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
        assert [each.trial for each in rank_trials(RULES, runs)] == [1, 3, 5, 0, 4, 2]
        assert (store.get("s")["outcome"], find_winner(RULES, runs)) == ("SUCCEEDED", "j1")
        run.settle()

    with databases() as folder:
        run_schedule(folder, seed, schedule)


def test_a_rung_waits_for_all_seeds_and_compares_their_mean():
    runs = [Run(f"j{at}", at // 2, ((1, value),)) for at, value in enumerate((1.0, 9.0, 4.0, 4.0))]
    assert find_rung(RULES, [*runs[:3], Run("j3", 1)]) == (0, {0, 1})
    assert find_rung(RULES, runs) == (1, {1})
    assert find_rung(replace(RULES, mode="max"), runs) == (1, {0})


def test_the_first_job_starts_alone_and_passes_on_its_numeric_class():
    first, *others = steer_runs(RULES, [Run(f"j{at}", at) for at in range(5)], "run")
    assert [each.is_paused for each in (first, *others)] == [False, True, True, True, True]
    runs = steer_runs(RULES, [replace(first, node_class="x"), *others], "run")
    assert [each.node_class for each in runs if not each.is_paused] == ["x"] * 3


def test_a_damaged_sweep_does_not_stop_the_others(monkeypatch):
    monkeypatch.setattr("service.controller.reconciler.log", log := CapturingLogger())

    def schedule(run):
        store, row = SweepStore(run.engine, run.engine), {"name": "s", "owner": "user", "team": "default"}
        for name, options in (("damaged", {}), ("sound", asdict(RULES) | {"metric": "loss"})):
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
