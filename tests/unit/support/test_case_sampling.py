"""The seeded sample of test cases."""

import os
import subprocess
import sys
from dataclasses import dataclass

import pytest

from tests.support.selection.changes import BASE_VARIABLE, is_touched, list_changed_files
from tests.support.selection.durations import has_whole_files
from tests.support.selection.failed_cases import list_missing_cases, read_failed_cases
from tests.support.selection.repeats import RUNS_ALWAYS
from tests.support.selection.sampling import ROOT, SEED_VARIABLE, draw_seeds, find_omitted, find_seed, session_seed


@dataclass(frozen=True)
class Case:
    nodeid: str
    marker: pytest.MarkDecorator | None = None

    def get_closest_marker(self, name):
        return self.marker and self.marker.mark


def make_cases(function, count, marker):
    return [Case(f"{function}[{index}]", marker) for index in range(count)]


def choose(cases, seed, **options):
    return {case.nodeid for case in cases} - {case.nodeid for case in find_omitted(cases, seed, **options)}


def test_each_function_keeps_its_own_sample_and_its_unmarked_cases():
    cases = [*make_cases("a", 5, pytest.mark.sample(2)), Case("a[always]"), *make_cases("b", 2, pytest.mark.sample(3))]
    for seed in range(20):
        chosen = choose(cases, seed)
        assert len(chosen) == 5
        assert chosen > {"a[always]", "b[0]", "b[1]"}
        assert chosen == choose(cases[::-1], seed)


def test_a_group_shares_one_sample_and_the_seeds_reach_every_case():
    marker = pytest.mark.sample(1, group="kills")
    cases = [*make_cases("x.py::a", 3, marker), Case("y.py::b", marker)]
    samples = [choose(cases, seed) for seed in range(40)]
    assert {len(sample) for sample in samples} == {1}
    assert set().union(*samples) == {case.nodeid for case in cases}


def test_the_functions_of_a_group_are_equally_likely_whatever_their_number_of_cases():
    marker = pytest.mark.sample(1, group="kills")
    cases = [*make_cases("x.py::a", 20, marker), Case("y.py::b", marker)]
    assert 70 < sum(choose(cases, seed) == {"y.py::b"} for seed in range(200)) < 130


@pytest.mark.parametrize(
    "markers",
    [
        [pytest.mark.sample(0)],
        [pytest.mark.sample],
        [pytest.mark.sample(1, grup="g")],
        [pytest.mark.sample(1, group="g"), pytest.mark.sample(2, group="g")],
    ],
)
def test_a_malformed_marker_is_refused(markers):
    with pytest.raises(pytest.UsageError, match="test_a"):
        find_omitted([Case("test_a", marker) for marker in markers], 0)


def test_a_failed_case_runs_with_every_seed_and_displaces_no_other():
    cases = make_cases("a", 5, pytest.mark.sample(1))
    samples = [choose(cases, seed, failed={"a[3]"}) for seed in range(40)]
    assert all("a[3]" in sample and len(sample) == 2 for sample in samples)
    assert len(set().union(*samples)) == 5


def test_a_failed_seed_is_drawn_again(monkeypatch):
    def test_draws(seed): ...

    name = "tests/unit/support/test_case_sampling.py::test_draws"
    failed = {f"{name}[seed=3]", f"{name}[blocks-seed=4-2]", f"{name}_of_another[seed=5]"}
    monkeypatch.setattr("tests.support.selection.sampling.read_failed_cases", lambda: failed)
    [mark] = draw_seeds()(test_draws).pytestmark
    assert set(mark.args[1]) == {3, 4, session_seed()}
    assert mark.kwargs["ids"](3) == "seed=3"


@pytest.mark.slow  # `make check` does not collect the folders of the real-rank tests
def test_every_failed_case_still_exists(request):
    collected = request.config.stash[RUNS_ALWAYS] if has_whole_files(request.config) else {}
    assert not list_missing_cases(read_failed_cases(), collected, ROOT), "rename these in tests/failed_cases.txt"
    failed = ["a.py::kept[1]", "a.py::kept[2]", "b.py::deleted", "tests/e2e/test_demo.py::not_collected"]
    assert list_missing_cases(failed, ["a.py::kept[1]"], ROOT) == ["a.py::kept[2]", "b.py::deleted"]


@pytest.mark.parametrize("touched", ["x.py::a[2]", "y.py::b"])
def test_a_touched_case_is_preferred_but_not_certain(touched):
    marker = pytest.mark.sample(1, group="kills")
    cases = [*make_cases("x.py::a", 3, marker), Case("y.py::b", marker), Case("z.py::c", marker)]
    assert 110 < sum(choose(cases, seed, touched={touched}) == {touched} for seed in range(200)) < 185


@pytest.mark.parametrize(
    ("file", "expected"),
    [
        ("tests/numerics/test_x.py", True),
        ("workers/compute/blocks/tape.py", True),
        ("workers/recipes/finetune/models/qwen3_moe.py", True),
        ("workers/rank/checkpoints/saving.py", True),
        ("workers/compute/graph/block.py", False),
        ("docs/blocks/page.md", False),
    ],
)
def test_a_change_touches_a_case_by_its_file_its_name_or_its_packages(file, expected):
    assert is_touched("tests/numerics/test_x.py::test_y[qwen3_moe-blocks]", ["workers/rank/"], (file,)) == expected


def commit(folder, name, hour):
    (folder / name).write_text(name)
    identity = "-c user.name=test -c user.email=test@example.org -c commit.gpgsign=false"
    script = f"git init -q && git add . && git {identity} commit -q -m {name} && git rev-parse HEAD"
    environment = os.environ | {"GIT_COMMITTER_DATE": f"2026-01-01T{hour:02}:00:00Z"}
    return subprocess.check_output(["sh", "-c", script], cwd=folder, env=environment, text=True).strip()


def test_the_seed_comes_from_the_environment_or_the_date(tmp_path, monkeypatch):
    monkeypatch.delenv(BASE_VARIABLE, raising=False)
    monkeypatch.setenv(SEED_VARIABLE, "12")
    assert find_seed(tmp_path) == 12
    monkeypatch.setenv(SEED_VARIABLE, "twelve")
    with pytest.raises(pytest.UsageError, match="twelve"):
        find_seed(tmp_path)
    monkeypatch.delenv(SEED_VARIABLE)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert str(find_seed(tmp_path)).startswith("20")
    assert list_changed_files(tmp_path) == ()


@pytest.mark.system
def test_the_commits_of_one_change_draw_the_same_sample(tmp_path, monkeypatch):
    monkeypatch.delenv(SEED_VARIABLE)
    monkeypatch.delenv(BASE_VARIABLE, raising=False)
    old, landed, first = (commit(tmp_path, *each) for each in (("old", 1), ("landed", 12), ("first", 13)))
    assert (find_seed(tmp_path), list_changed_files(tmp_path)) == (int(first[:7], 16), ("first", "landed"))
    subprocess.run(["git", "update-ref", "refs/remotes/origin/main", landed], cwd=tmp_path, check=True)
    commit(tmp_path, "fix", 14)
    assert (find_seed(tmp_path), list_changed_files(tmp_path)) == (int(landed[:7], 16), ("first", "fix"))
    monkeypatch.setenv(BASE_VARIABLE, old)
    assert find_seed(tmp_path) == int(old[:7], 16)
    monkeypatch.setenv(BASE_VARIABLE, "missing")
    with pytest.raises(pytest.UsageError, match="missing"):
        find_seed(tmp_path)


SIX_CASES = """import pytest
@pytest.mark.sample(2)
@pytest.mark.parametrize("n", range(6))
def test_case(n): assert n < 3
def test_not_sampled(): assert False
"""


@pytest.mark.slow
def test_only_the_option_samples_and_workers_run_the_cases_that_have_failed(tmp_path):
    (tmp_path / "test_six.py").write_text(SIX_CASES)
    listed = tmp_path / "failed.txt"
    listed.touch()
    command = [sys.executable, "-m", "pytest", "-q", "-c", ROOT / "pyproject.toml", "-p", "tests.conftest"]
    command += ["--record-failures", f"--failed-cases={listed}", f"--rootdir={tmp_path}", tmp_path]
    environment = os.environ | {SEED_VARIABLE: "7", "PYTEST_ADDOPTS": "-p no:cacheprovider"}
    for options, outcome in [([], "4 failed, 3 passed"), (["--sample", "-n", "2"], "4 failed, 2 passed")]:
        ended = subprocess.run([*command, *options], cwd=ROOT, env=environment, capture_output=True, text=True)
        assert ended.stdout.startswith(f"{SEED_VARIABLE}=7\n"), ended.stdout + ended.stderr
        assert outcome in ended.stdout
        assert listed.read_text() == "".join(f"test_six.py::test_case[{n}]\n" for n in (3, 4, 5))
