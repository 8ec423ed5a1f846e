"""Each mechanism whose repeats are sampled keeps its other tests in every CI run."""

from types import SimpleNamespace

import pytest

from tests.support.selection.claims import list_selectors
from tests.support.selection.durations import get_file, has_whole_files
from tests.support.selection.repeats import (
    INSTALLATIONS,
    LOCAL,
    MECHANISMS,
    NEVER_SAMPLED,
    RUNS_ALWAYS,
    SAMPLED,
    Mechanism,
    find_mechanism,
    list_problems,
)
from tests.support.selection.sampling import ROOT, runs_always


@pytest.mark.slow  # `make check` does not collect the folders of the real-rank tests
def test_the_table_of_repeats_is_current(request):
    config = request.config
    problems = list_problems(MECHANISMS, config.stash[RUNS_ALWAYS] if has_whole_files(config) else {})
    assert not problems, "\n".join(["tests/support/selection/repeats.py is outdated:", *problems])


@pytest.mark.slow
@pytest.mark.parametrize("test", NEVER_SAMPLED)
def test_the_gate_does_not_depend_on_the_sample(request, test):
    stash = request.config.stash
    collected = {name for case in stash[RUNS_ALWAYS] for name in list_selectors(case)}
    cases = [case for case in stash[RUNS_ALWAYS] if f"tests/{test}" in list_selectors(case)]
    assert (ROOT / "tests" / get_file(test)).exists()
    assert stash[SAMPLED].isdisjoint(cases)
    if has_whole_files(request.config) and f"tests/{get_file(test)}" in collected:
        assert any(stash[RUNS_ALWAYS][case] for case in cases)


def test_a_missing_test_and_a_mechanism_that_depends_on_the_sample_are_reported():
    always = ["a.py", "a.py::certain", "a.py::sampled", "a.py::renamed"]
    mechanism = Mechanism(always, ["b.py", "c.py", "e2e/test_demo.py"], LOCAL, ["api/", "moved/"])
    tests = {"tests/a.py::certain[1]": False, "tests/a.py::certain[2]": True, "tests/a.py::sampled": False}
    problems = list_problems({"kills": mechanism}, tests | {"tests/b.py::repeat": False})
    assert [problem.split()[0] for problem in problems] == ["moved/", "a.py::sampled", "a.py::renamed", "c.py"]


def test_every_case_of_a_repeat_joins_its_sample():
    assert find_mechanism("tests/e2e/operations/test_light_client.py::test_job[3.11]").sample is INSTALLATIONS
    assert find_mechanism("tests/e2e/test_demo.py::test_job") is None


@pytest.mark.parametrize(
    ("marker", "expected"),
    [(pytest.mark.slow, True), (pytest.mark.sample(1), True), (LOCAL, False), (pytest.mark.endurance, False)],
)
def test_a_function_runs_always_unless_it_shares_a_sample_or_is_outside_ci(marker, expected):
    item = SimpleNamespace(get_closest_marker={marker.name: marker.mark}.get)
    assert runs_always(item) == expected
