"""Recorded test durations, which order the test files and keep slow tests out of `make check`."""

import json
import time
from collections import Counter, defaultdict
from collections.abc import Collection, Mapping
from pathlib import Path
from statistics import fmean

import psutil
import pytest

from tests.support.selection.sampling import runs_always

DURATIONS = Path(__file__).parents[2] / "durations.json"
"""The seconds that each slow or real-rank test took, as written by `pytest --record-durations`."""
MIN_RECORDED_SECONDS = 0.5
LONG_FILE_SHARE = 0.06
"""A file with this share of a session's time would keep one worker busy after the others if it started late."""
SUMMARY_FILES = 50
CURRENCY_TEST = "tests/unit/support/test_durations.py::test_the_recorded_durations_are_current"
COLLECTED = pytest.StashKey[dict[str, bool]]()
"""Every collected test, including the deselected ones, and whether its function needs a recorded duration."""


def read_durations() -> dict[str, float]:
    return json.loads(DURATIONS.read_text())


def get_file(test: str) -> str:
    return test.partition("::")[0]


def get_function(test: str) -> str:
    return test.partition("[")[0]


def needs_entry(item: pytest.Item) -> bool:
    """Return whether a test has real ranks, and its function is part of every CI run, whatever the sample."""
    return item.get_closest_marker("mindspore") is not None and runs_always(item)


def has_whole_files(config: pytest.Config) -> bool:
    """Return whether the session collects every test of its files."""
    return not any("::" in argument for argument in config.args)


def estimate_seconds(recorded: Mapping[str, float], tests: Collection[str]) -> dict[str, float]:
    """Return each test's duration. A case without an entry, such as a new seed, gets its function's mean."""
    cases = defaultdict(list)
    for test, seconds in recorded.items():
        cases[get_function(test)].append(seconds)
    return {test: recorded.get(test, fmean(cases[get_function(test)] or [0])) for test in tests}


def list_obsolete(recorded: Collection[str], collected: Collection[str], root: Path) -> set[str]:
    """Return the entries of tests that no longer exist. `collected` lists every test of its files.

    Cases may vary with the seed, so a function keeps its old cases until one of the current ones has an entry.
    """
    files = set(map(get_file, collected))
    unrecorded = set(map(get_function, collected)) - {get_function(test) for test in recorded if test in collected}

    def exists(test: str) -> bool:
        if get_file(test) not in files:
            return (root / get_file(test)).exists()
        return test in collected or get_function(test) in unrecorded

    return {test for test in recorded if not exists(test)}


def list_remedies(recorded: Collection[str], collected: Mapping[str, bool], root: Path) -> list[str]:
    """Return a remedy for each function that has an entry but no longer exists, or that lacks a needed entry."""
    functions = set(map(get_function, recorded))
    obsolete = list_obsolete(functions, set(map(get_function, collected)), root)
    missing = {get_function(test) for test, is_needed in collected.items() if is_needed} - functions
    return [
        *(f"{name} no longer exists; rename or delete its entries" for name in sorted(obsolete)),
        *(f'{name} has no entry; run make one T="--record-durations {name}"' for name in sorted(missing)),
    ]


def sum_by_file(seconds: Mapping[str, float]) -> Counter:
    totals = Counter()
    for test, value in seconds.items():
        totals[get_file(test)] += value
    return totals


def order_files(seconds: Mapping[str, float], service_files: Collection[str]) -> list[str]:
    """Return the files of these tests in the order in which the workers take them.

    The slowest files start first, so that all workers finish at about the same time. The end-to-end files stay
    together, because a worker stops its service when it leaves their folder. Those that do not use it come
    before the `service_files`, because an idle service takes up to a tenth of a core.
    """
    totals = sum_by_file(seconds)

    def choose_group(file: str) -> int:
        if file.startswith("tests/e2e/"):
            return 2 if file in service_files else 1
        return 0 if totals[file] > LONG_FILE_SHARE * totals.total() else 3

    return sorted(totals, key=lambda file: (choose_group(file), -totals[file], file))


def merge_durations(
    recorded: Mapping[str, float], measured: Mapping[str, float], needed: Collection[str], obsolete: Collection[str]
) -> dict[str, float]:
    """Update the durations. Drop the obsolete tests, and the fast ones unless they are `needed`."""
    kept = {test: value for test, value in recorded.items() if test not in measured and test not in obsolete}
    new = {test: value for test, value in measured.items() if value >= MIN_RECORDED_SECONDS or test in needed}
    return kept | {test: round(value, 1) for test, value in new.items()}


def read_busy_seconds() -> float:
    """Return the CPU time of the whole machine, because services and fork servers leave pytest's process tree."""
    times = psutil.cpu_times()
    return times.user + times.nice + times.system


class DurationRecorder:
    """Updates durations.json, and prints the slowest files, the CPU utilization and each worker's finish time."""

    def __init__(self):
        self._seconds = Counter()
        self._finished = {}
        self._began = time.monotonic()
        self._busy = read_busy_seconds()

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, node):
        node.config.stash[COLLECTED].update(getattr(node, "workeroutput", {}).get("collected", {}))

    def pytest_runtest_logreport(self, report):
        self._seconds[report.nodeid] += report.duration
        self._finished[getattr(report, "worker_id", "main")] = time.monotonic() - self._began

    def pytest_sessionfinish(self, session: pytest.Session):
        config = session.config
        collected = config.stash[COLLECTED]
        if hasattr(config, "workeroutput"):
            config.workeroutput["collected"] = collected
            return
        recorded = read_durations()
        needed = {test for test, is_needed in collected.items() if is_needed}
        obsolete = list_obsolete(
            {*recorded, *self._seconds}, collected if has_whole_files(config) else (), config.rootpath
        )
        merged = merge_durations(recorded, self._seconds, needed, obsolete)
        DURATIONS.write_text(json.dumps(merged, indent=0, sort_keys=True) + "\n")

    def pytest_terminal_summary(self, terminalreporter):
        elapsed = time.monotonic() - self._began
        busy = read_busy_seconds() - self._busy
        counts = Counter(map(get_file, self._seconds))
        terminalreporter.section("slowest files")
        for file, seconds in sum_by_file(self._seconds).most_common(SUMMARY_FILES):
            terminalreporter.write_line(f"{seconds:6.0f} s {counts[file]:4} tests  {file}")
        finished = ", ".join(f"{seconds:.0f}" for seconds in sorted(self._finished.values()))
        terminalreporter.write_line(
            f"tests: {self._seconds.total():.0f} s; machine: {busy:.0f} CPU seconds, "
            f"{busy / elapsed / psutil.cpu_count():.0%} utilization; workers finished after {finished} s"
        )
