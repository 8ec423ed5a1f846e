"""The recorded durations, and the order of the test files."""

from tests.durations import merge_durations, order_files


def test_durations_are_updated_and_those_of_missing_tests_are_dropped(tmp_path):
    (tmp_path / "other.py").touch()
    kept = {"a.py::not_run": 5, "other.py::not_collected": 6}
    recorded = kept | {"a.py::slower": 2, "a.py::faster": 9, "a.py::renamed": 9, "deleted.py::test": 9}
    measured = {"a.py::slower": 7.23, "a.py::faster": 0.4, "a.py::new": 3.0}
    merged = merge_durations(recorded, measured, {*measured, "a.py::not_run"}, tmp_path)
    assert merged == kept | {"a.py::slower": 7.2, "a.py::new": 3}


def test_long_files_start_first_and_end_to_end_files_stay_together():
    files = {"tests/nodes/a.py": 100, "tests/e2e/b.py": 200, "tests/e2e/a.py": 1, "tests/b.py": 3, "tests/a.py": 0}
    assert order_files({f"{file}::test": files[file] for file in sorted(files)}) == list(files)
