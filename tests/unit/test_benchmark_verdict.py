"""When a benchmark run fails: kept goals, regressions, and the baseline that recording keeps."""

import pytest

from benchmarks import publish, report, verdict
from benchmarks.repeats import alternate
from benchmarks.verdict import Cost


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Return a function that checks and records a run with a given time, and returns its exit code."""
    monkeypatch.setattr(report, "RESULTS", tmp_path)

    def run(seconds, *arguments, cores=2, missed=()):
        monkeypatch.setattr("sys.argv", ["control", "--check", "--record", *arguments])
        monkeypatch.setattr(report, "machine", lambda: {"cpu": "Test", "cores": cores})
        result = report.Report("control", ())
        result.compare("Step", "s", seconds, {"peer": 10.0})
        for goal in missed:
            result.goal(goal, 1.0, False)
        return result.end(is_checked=True)

    return run


def test_only_a_kept_goal_fails_a_run(run):
    assert run(10.0, missed=["1000 jobs: decision latency at most 50 ms"]) == 0
    assert run(10.0, missed=["1000 jobs: at most 1 GB of memory"]) == 1


def test_the_patterns_retire_no_more_goals_than_intended():
    results = publish.load_results()
    reasons = [verdict.find_retirement(name, goal["goal"]) for name in results for goal in results[name]["goals"]]
    assert sum(map(bool, reasons)) == 22


def test_a_regressed_run_is_published_but_is_not_the_baseline_until_it_is_accepted(run):
    assert [run(10.0), run(20.0), run(20.0)] == [0, 1, 1]
    assert "| Step: 20 s, baseline 10 s | **regressed** |" in publish.render_result(report.load_result("control"))
    assert [run(20.0, "--accept"), run(20.0)] == [0, 0]


def test_small_slowdowns_add_up(run):
    assert [run(seconds) for seconds in (10.0, 12.0, 14.0)] == [0, 0, 1]


def test_only_an_improvement_beyond_noise_tightens_the_baseline(run):
    assert [run(seconds) for seconds in (10.0, 8.0, 12.0, 5.0, 10.0)] == [0, 0, 0, 0, 1]


def test_another_machine_or_size_has_its_own_baseline(run):
    assert [run(10.0), run(50.0, cores=1), run(50.0, "--jobs=9"), run(50.0), run(50.0, "--full")] == [0, 0, 0, 1, 1]


def test_a_result_without_baselines_is_its_own_and_an_imported_log_keeps_it(run, tmp_path, monkeypatch, capsys):
    run(20.0)
    (log := tmp_path / "slow.log").write_text(capsys.readouterr().out)
    run(10.0)
    report.record_result({key: value for key, value in report.load_result("control").items() if key != "baselines"})
    monkeypatch.setattr(publish, "render_files", dict)
    monkeypatch.setattr("sys.argv", ["publish", str(log)])
    publish.main()
    assert report.load_result("control")["regressions"]
    assert run(20.0) == 1


@pytest.mark.parametrize(
    ("cost", "baseline", "expected"),
    [
        (Cost("s", 16.1, 16.1, 16.1), Cost("s", 10, 10, 10), False),
        (Cost("s", 16.3, 16.3, 16.3), Cost("s", 10, 10, 10), True),
        (Cost("s", 20, 12, 30), Cost("s", 10, 10, 10), False),  # one run was within the tolerance
        (Cost("s", 20, 20, 20), Cost("s", 10, 9, 15), False),  # the baseline was noisy
        (Cost("s", 20, 20, 20, peer=10), Cost("s", 10, 10, 10, peer=5), False),  # the machine was slower
        (Cost("s", 10, 10, 10, peer=1), Cost("s", 10, 10, 10, peer=5), False),  # only the peer changed
        (Cost("ms", 4, 4, 4), Cost("ms", 1, 1, 1), False),
        (Cost("GB", 3.4, 3.4, 3.4, peer=3), Cost("GB", 3, 3, 3, peer=3), True),
        (Cost("%", 1, 1, 1), Cost("%", -3, -3, -3), False),
        (Cost("s", *[float("nan")] * 3), Cost("s", 10, 10, 10), True),
    ],
)
def test_a_regression_exceeds_the_noise(cost, baseline, expected):
    assert verdict.is_worse(cost, baseline) is expected


def test_every_tracked_column_is_recorded_once_per_row_name():
    for name, (_, units) in verdict.TRACKED_COLUMNS.items():
        costs = [cost for cost, _ in verdict.list_costs(report.load_result(name) | {"comparisons": ()})]
        assert len(costs) == len(set(costs))
        assert {cost.rpartition(": ")[2] for cost in costs} == units.keys()


def test_runs_alternate_in_both_orders():
    clock = iter(range(6))
    assert alternate({"a": clock.__next__, "b": clock.__next__}, 3) == {"a": [0, 3, 4], "b": [1, 2, 5]}
