"""The recorded durations, and the order of the test files."""

import pytest

from tests.support.selection.durations import (
    COLLECTED,
    CURRENCY_TEST,
    estimate_seconds,
    has_whole_files,
    list_obsolete,
    list_remedies,
    merge_durations,
    order_files,
    read_durations,
)


@pytest.mark.slow  # `make check` does not collect the folders of the real-rank tests
def test_the_recorded_durations_are_current(request):
    assert request.node.nodeid == CURRENCY_TEST
    config = request.config
    collected = config.stash[COLLECTED] if has_whole_files(config) else {}
    remedies = list_remedies(read_durations(), collected, config.rootpath)
    assert not remedies, "\n".join(["tests/durations.json is outdated:", *remedies])


def test_obsolete_and_missing_functions_are_reported_but_other_cases_are_not(tmp_path):
    (tmp_path / "other.py").touch()
    recorded = ["a.py::seeded[1]", "a.py::renamed[1]", "deleted.py::test", "other.py::not_collected"]
    collected = {"a.py::seeded[2]": True, "a.py::new[1]": True, "a.py::without_ranks": False}
    remedies = list_remedies(recorded, collected, tmp_path)
    assert [remedy.split()[0] for remedy in remedies] == ["a.py::renamed", "deleted.py::test", "a.py::new"]


def test_a_function_keeps_its_old_cases_until_a_current_one_has_an_entry(tmp_path):
    collected = {"a.py::seeded[2]"}
    assert list_obsolete({"a.py::seeded[1]"}, collected, tmp_path) == set()
    assert list_obsolete({"a.py::seeded[1]", *collected}, collected, tmp_path) == {"a.py::seeded[1]"}
    assert estimate_seconds({"a[1]": 2, "a[2]": 4}, ["a[1]", "a[3]", "b"]) == {"a[1]": 2, "a[3]": 3, "b": 0}


def test_durations_are_updated_and_those_of_obsolete_and_fast_tests_are_dropped():
    recorded = {"not_run": 0.1, "slower": 2, "faster": 9, "renamed": 9}
    measured = {"slower": 7.23, "faster": 0.4, "new": 3.0, "real_ranks": 0.2}
    merged = merge_durations(recorded, measured, needed={"real_ranks"}, obsolete={"renamed"})
    assert merged == {"not_run": 0.1, "slower": 7.2, "new": 3, "real_ranks": 0.2}


def test_long_files_start_first_and_end_to_end_files_stay_together():
    service_files = {"tests/e2e/b.py": 200, "tests/e2e/a.py": 1}
    files = {"tests/nodes/a.py": 100, "tests/e2e/page.py": 2, **service_files, "tests/b.py": 3, "tests/a.py": 0}
    assert order_files({f"{file}::test": files[file] for file in sorted(files)}, service_files) == list(files)
