"""The seeded sample of test cases."""

import os
import subprocess
import sys
from dataclasses import dataclass

import pytest

from tests.sampling import ROOT, SEED_VARIABLE, find_omitted, find_seed


@dataclass(frozen=True)
class Case:
    nodeid: str
    marker: pytest.MarkDecorator | None = None

    def get_closest_marker(self, name):
        return self.marker and self.marker.mark


def make_cases(function, count, marker):
    return [Case(f"{function}[{index}]", marker) for index in range(count)]


def choose(cases, seed):
    return {case.nodeid for case in cases} - {case.nodeid for case in find_omitted(cases, seed)}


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


def test_the_seed_comes_from_the_environment_the_commit_or_the_date(tmp_path, monkeypatch):
    monkeypatch.setenv(SEED_VARIABLE, "12")
    assert find_seed(tmp_path) == 12
    monkeypatch.setenv(SEED_VARIABLE, "twelve")
    with pytest.raises(pytest.UsageError, match="twelve"):
        find_seed(tmp_path)
    monkeypatch.delenv(SEED_VARIABLE)
    git = tmp_path / "git"
    monkeypatch.setenv("PATH", str(tmp_path))
    assert str(find_seed(tmp_path)).startswith("20")
    git.write_text("#!/bin/sh\necho 00000ff123456789\n")
    git.chmod(0o755)
    assert find_seed(tmp_path) == 255


@pytest.mark.slow
@pytest.mark.parametrize(("options", "outcome"), [(["--sample", "-n", "2"], "2 passed"), ([], "6 passed")])
def test_only_the_option_samples_and_workers_agree(tmp_path, options, outcome):
    (tmp_path / "test_six.py").write_text(
        "import pytest\n@pytest.mark.sample(2)\n@pytest.mark.parametrize('n', range(6))\ndef test_case(n): pass\n"
    )
    command = [sys.executable, "-m", "pytest", "-q", "-c", ROOT / "pyproject.toml", "-p", "tests.conftest", *options]
    environment = os.environ | {SEED_VARIABLE: "7", "PYTEST_ADDOPTS": "-p no:cacheprovider"}
    ended = subprocess.run([*command, tmp_path], cwd=ROOT, env=environment, capture_output=True, text=True)
    assert ended.stdout.startswith(f"{SEED_VARIABLE}=7\n"), ended.stdout + ended.stderr
    assert outcome in ended.stdout
