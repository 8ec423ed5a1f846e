"""The scoreboard's verdicts, exit codes and process isolation, and the arithmetic of its rows."""

import importlib.util
import math
import shutil
import textwrap
from dataclasses import replace

import numpy as np
import psutil
import pytest

from benchmarks import __main__ as command
from benchmarks import publish
from benchmarks.origin import Origin, name_cpu
from benchmarks.repeats import alternate, alternate_until_stable, estimate_uncertainty
from benchmarks.scoreboard import elasticity, record, runner
from benchmarks.scoreboard.cells import Cells, format_cells
from benchmarks.scoreboard.elasticity.deadlock import HUNG_STEP, compute_delay
from benchmarks.scoreboard.elasticity.goodput import KILL_INTERVAL_SECONDS, KILLS, compute_goodput
from benchmarks.scoreboard.elasticity.jobs import find_divergence
from benchmarks.scoreboard.elasticity.kill import split_delay
from benchmarks.scoreboard.model import Ratio, Result, Row
from benchmarks.scoreboard.rows import ROWS
from benchmarks.scoreboard.verdict import Status, judge_row
from tests.migrations.releases import LATEST, RELEASE_0_3
from tests.support.eventually import eventually
from workers.compute.device.cpu import cpu_class

TIME = Row(name="time", title="Time", unit="s", measurement="any", goal=Ratio(1), limit=Ratio(2), noise=0.5)
RATE = replace(TIME, goal=9.0, limit=Ratio(0.5), is_higher_better=True)
ORIGIN = Origin("0123abcd", True, "2030-01-02", "Intel(R) Xeon(R) Processor @ 2.00GHz", 2, 0.1, "2.10.0")


@pytest.mark.parametrize(
    ("row", "muster", "references", "status"),
    [
        (TIME, [1, 10, 99], {"a": [10]}, Status.MET),
        (TIME, [20.5], {"a": [10]}, Status.MISSED),
        (TIME, [20.6], {"a": [10]}, Status.REGRESSED),
        (TIME, [21], {"weak": [99], "strong": [10]}, Status.REGRESSED),
        (TIME, [0.4], {"a": [-1]}, Status.MISSED),
        (replace(TIME, goal=99.0), [21], {"a": [10]}, Status.REGRESSED),
        (RATE, [9], {"a": [10]}, Status.MET),
        (RATE, [4.5], {"a": [10]}, Status.MISSED),
        (RATE, [4.4], {"weak": [1], "strong": [10]}, Status.REGRESSED),
        (TIME, [1, 1, math.nan], {"a": [10]}, Status.WRONG),
        (TIME, [1], {"a": [math.inf]}, Status.WRONG),
        (TIME, [], {"a": [10]}, Status.WRONG),
        (TIME, [1], {}, Status.WRONG),
    ],
)
def test_a_median_is_judged_against_the_strongest_reference(row, muster, references, status):
    assert judge_row(row, Result("time", muster, references)).status is status


def test_cells_show_ranges_the_ratio_and_the_distance_to_the_goal():
    cells = format_cells(TIME, Result("time", [14.0, 15.0, 17.0], {"weak": [30.0], "TRL": [10.0]}))
    assert cells == Cells("≤1×", "missed by 5 s", "15 s (14–17)", "10 s, TRL", "1.50×")


def test_cells_show_the_uncertainty_and_an_unstable_ratio():
    result = Result("time", [9.0, 20.0, 33.0], {"a": [10.0, 20.0, 30.0]})
    stable, unstable = (format_cells(replace(TIME, tolerance=each), result) for each in (0.3, 0.2))
    assert (stable.ratio, stable.status, unstable.status) == ("1.00× ±28.7 %", "met", "met; unstable after 3 rounds")


def test_there_are_at_most_28_rows_and_each_has_a_measurement():
    assert len(ROWS) <= 28
    assert all(importlib.util.find_spec(f"{command.PACKAGE}.{row.measurement}") for row in ROWS.values())


@pytest.fixture
def run(monkeypatch, tmp_path):
    """Run the command on copies of the pages, with every row at its limit except for changes to the first."""
    (tmp_path / "docs").mkdir()
    for page in (publish.PAGE, "README.md", "README.zh.md"):
        shutil.copy(publish.ROOT / page, tmp_path / page)
    monkeypatch.setattr(publish, "ROOT", tmp_path)
    monkeypatch.setattr(record, "RECORD", tmp_path / "record.json")
    monkeypatch.setattr(command, "describe_origin", lambda: ORIGIN)
    monkeypatch.setattr(command, "run_git", lambda *words: words[-1].removesuffix("^{commit}"))

    def run(*arguments, **changes):
        calls = []

        def measure(module, rows, release, commit):
            calls.append((rows, commit))
            for name in rows:
                result = Result(name, [ROWS[name].limit.factor], {release: [1.0]})
                yield replace(result, **changes) if name == "kill" else result

        monkeypatch.setattr(command, "run_measurement", measure)
        return command.main(arguments), calls

    return run


@pytest.mark.parametrize(
    ("changes", "status", "code"),
    [
        ({"muster": [0.0]}, Status.MET, 0),
        ({"muster": [1.0]}, Status.MISSED, 0),
        ({"muster": [9.0]}, Status.REGRESSED, 1),
        ({"muster": [math.nan]}, Status.WRONG, 1),
        ({"muster": [0.0], "wrong": "the hashes differ"}, Status.WRONG, 1),
        ({"crash": "exit code 1"}, Status.CRASHED, 1),
    ],
)
def test_a_whole_run_is_recorded_and_published_and_a_missed_goal_does_not_fail_it(run, tmp_path, changes, status, code):
    assert run(**changes)[0] == code
    stored = record.load_record()
    assert (stored.origin, list(stored.results)) == (ORIGIN, list(ROWS))
    assert judge_row(ROWS["kill"], stored.results["kill"]).status is status
    [line] = [line for line in (tmp_path / publish.PAGE).read_text("utf-8").splitlines() if line.startswith("|`kill`")]
    assert f"|{status}" in line


def test_some_rows_or_an_older_release_are_measured_without_a_record(run):
    assert run("goodput", "kill") == (0, [(["kill", "goodput"], LATEST)])
    assert {commit for _, commit in run("--release", "0.4.0")[1]} == {command.RELEASE_0_4}
    assert not record.RECORD.exists()


def test_recording_some_rows_keeps_the_others_and_names_both_runs(run, tmp_path, monkeypatch):
    run(muster=[9.0])
    before = record.load_record().results
    monkeypatch.setattr(command, "describe_origin", lambda: replace(ORIGIN, commit="later"))
    assert run("kill", "--record", muster=[0.25])[0] == 0
    assert record.load_record().results == before | {"kill": replace(before["kill"], muster=[0.25])}
    page = (tmp_path / publish.PAGE).read_text("utf-8")
    assert f"Commit {ORIGIN.commit}" in page
    assert "Measured again: `kill`. Commit later" in page


def test_rows_of_another_cpu_or_release_are_not_recorded(run, monkeypatch, capsys):
    run()
    with pytest.raises(SystemExit):
        run("kill", "--record", "--release", "0.4.0")
    monkeypatch.setattr(command, "describe_origin", lambda: replace(ORIGIN, cpu="other"))
    with pytest.raises(SystemExit):
        run("kill", "--record")
    assert capsys.readouterr().err.count("--record needs") == 2


@pytest.mark.parametrize(
    ("flags", "name"),
    [("avx2", "AMD EPYC with AVX2"), ("avx2 avx512f avx512_bf16", "AMD EPYC with AVX512-BF16"), ("avx", "AMD EPYC")],
)
def test_generations_of_one_model_name_are_told_apart(flags, name):
    assert name_cpu(cpu_class(f"model name : AMD EPYC\nflags : {flags}", "x86_64")) == name


def test_listing_the_rows_measures_nothing(run, capsys):
    assert run("--list") == (0, [])
    assert [line.split()[0] for line in capsys.readouterr().out.splitlines()] == list(ROWS)


@pytest.mark.parametrize(
    ("arguments", "choice"),
    [
        (["kill", "kil"], "deadlock"),
        pytest.param(["--release", "0.0.9"], "0.5.0", marks=pytest.mark.system),
        pytest.param(["--release", RELEASE_0_3], "0.5.0", marks=pytest.mark.system),
    ],
)
def test_an_unknown_row_and_an_unknown_or_old_release_are_refused_with_the_choices(arguments, choice, capsys):
    with pytest.raises(SystemExit, match="2"):
        command.parse_options(arguments)
    error = capsys.readouterr().err
    assert repr(arguments[-1]) in error
    assert choice in error


def is_running(pid):
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ending", "crashed"),
    [
        ("yield Result('b'); yield Result('unselected')", []),
        ("os.kill(os.getpid(), 9)", ["b"]),
        ("time.sleep(600)", ["b"]),
        ("yield Result('b'); raise ValueError", ["a", "b"]),
    ],
    ids=["success", "killed", "timeout", "late failure"],
)
def test_a_measurement_leaves_no_process_and_reports_its_crash(monkeypatch, tmp_path, ending, crashed):
    source = f"""
        import os, subprocess, time
        from benchmarks.scoreboard.model import Result

        def measure(request):
            yield Result('a', [subprocess.Popen(['sleep', '600'], start_new_session=True).pid])
            {ending}
    """
    (tmp_path / "sample.py").write_text(textwrap.dedent(source))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    arriving = runner.run_measurement("sample", ["a", "b"], "release", "commit")
    first = next(arriving)
    [daemon] = first.muster
    assert is_running(daemon)
    if "sleep" in ending:
        monkeypatch.setattr(runner, "TIMEOUT_SECONDS", 0)
    has_crashed = {result.row: bool(result.crash) for result in [first, *arriving]}
    assert has_crashed == {row: row in crashed for row in "ab"}
    eventually(lambda: not is_running(daemon))


def test_an_exception_on_the_shared_services_becomes_its_rows_crash(monkeypatch):
    monkeypatch.setitem(elasticity.MEASUREMENTS, "kill", lambda services: 1 / 0)
    assert "ZeroDivisionError" in elasticity.measure_row("kill", {}).crash


def test_a_kills_delay_ends_with_the_new_generations_first_step():
    """The survivor still applies step 7 after the kill, which is no recovery."""
    times = {6: 9.95, 7: 10.01, 8: 10.5, 9: 10.6, 10: 10.7, 11: 11.5, 12: 11.6}
    generation = {"from_step": 7, "planned_at": "1970-01-01T00:00:10.25Z", "seconds": {"form": 0.01, "copy": 0.02}}
    assert list(split_delay(10.0, times, generation).values()) == pytest.approx([0.4, 0.25, 0.03, 0.12, 0.1])


def test_a_deadlock_subtracts_the_normal_step_of_the_survivor():
    times = {HUNG_STEP - 1: 100.0, HUNG_STEP: 190.5, HUNG_STEP + 1: 208.5}
    assert compute_delay(times, deadlocked=100.0) == pytest.approx(72.5)


def test_goodput_counts_a_stall_that_outlasts_the_run():
    seconds = KILLS * KILL_INTERVAL_SECONDS
    last = round(10 * (5 + 0.4 * seconds))
    times = {step: step / 10 for step in range(last + 1)} | {last + 1: 1e9}
    assert compute_goodput(times, disturbed=5.0, first_kill=5.0) == pytest.approx(40)


@pytest.mark.parametrize(
    ("ours", "redone", "is_wrong"),
    [
        ({1: "a", 2: "b"}, 0, False),
        ({1: "a", 2: "b"}, 1, True),
        ({1: "a", 2: "x"}, 0, True),
        ({1: "a", 3: "c"}, 0, True),
        ({1: "a", 2: "b", 3: "c", 4: "d"}, 0, True),
        ({}, 0, True),
    ],
)
def test_every_step_of_a_disturbed_job_must_match_the_reference(ours, redone, is_wrong):
    assert bool(find_divergence(ours, {1: "a", 2: "b", 3: "c"}, redone)) is is_wrong


def test_runs_alternate_in_both_orders():
    clock = iter(range(6))
    assert alternate({"a": clock.__next__, "b": clock.__next__}, 3) == {"a": [0, 3, 4], "b": [1, 2, 5]}


@pytest.mark.parametrize(
    ("ours", "theirs", "rounds"),
    [
        ([2, 4, 8, 16, 32, 64], [1, 2, 4, 8, 16, 32], 3),
        ([1.06, 1, 1, 1, 1, 1], [1] * 6, 5),
        ([1, 2] * 3, [1] * 6, 6),
    ],
    ids=["drift", "outlier", "never stable"],
)
def test_runs_alternate_until_their_ratio_is_stable_within_the_bounds(ours, theirs, rounds):
    runs = {"ours": iter(ours).__next__, "theirs": iter(theirs).__next__}
    assert alternate_until_stable(runs, float, 0.05, range(3, 7)) == {"ours": ours[:rounds], "theirs": theirs[:rounds]}


def test_the_uncertainty_is_that_of_students_interval():
    assert estimate_uncertainty(np.exp([-0.1, 0, 0.1]), [1] * 3) == pytest.approx(math.expm1(0.4303 / 3**0.5), 1e-3)
