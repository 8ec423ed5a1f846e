"""Recorded test durations, which order the test files and keep slow tests out of `make check`."""

import json
import time
from collections import Counter
from collections.abc import Collection, Mapping
from pathlib import Path

import psutil
import pytest

DURATIONS = Path(__file__).with_name("durations.json")
"""The seconds that each slow test took, as written by `pytest --record-durations`."""
MIN_RECORDED_SECONDS = 0.5
LONG_FILE_SHARE = 0.06
"""A file with this share of a session's time would keep one worker busy after the others if it started late."""
SUMMARY_FILES = 50


def read_durations() -> dict[str, float]:
    return json.loads(DURATIONS.read_text())


def get_file(test: str) -> str:
    return test.partition("::")[0]


def sum_by_file(seconds: Mapping[str, float]) -> Counter:
    totals = Counter()
    for test, value in seconds.items():
        totals[get_file(test)] += value
    return totals


def order_files(seconds: Mapping[str, float]) -> list[str]:
    """Return the files of these tests in the order in which the workers take them.

    The slowest files start first, so that all workers finish at about the same time. The end-to-end files stay
    together, because a worker stops its service when it leaves their folder.
    """
    totals = sum_by_file(seconds)

    def choose_group(file: str) -> int:
        if file.startswith("tests/e2e/"):
            return 1
        return 0 if totals[file] > LONG_FILE_SHARE * totals.total() else 2

    return sorted(totals, key=lambda file: (choose_group(file), -totals[file], file))


def merge_durations(
    recorded: Mapping[str, float], measured: Mapping[str, float], collected: Collection[str], root: Path
) -> dict[str, float]:
    """Update the durations, and drop the tests that no longer exist. `collected` lists every test of its files."""
    files = {get_file(test) for test in collected}

    def exists(test: str) -> bool:
        return test in collected if get_file(test) in files else (root / get_file(test)).exists()

    merged = {**recorded, **measured}
    return {test: round(value, 1) for test, value in merged.items() if value >= MIN_RECORDED_SECONDS and exists(test)}


def read_busy_seconds() -> float:
    """Return the CPU time of the whole machine, because services and fork servers leave pytest's process tree."""
    times = psutil.cpu_times()
    return times.user + times.nice + times.system


class DurationRecorder:
    """Updates durations.json, and prints the slowest files, the CPU utilization and each worker's finish time."""

    def __init__(self):
        self._seconds = Counter()
        self._collected = set()
        self._finished = {}
        self._began = time.monotonic()
        self._busy = read_busy_seconds()

    def pytest_itemcollected(self, item):
        self._collected.add(item.nodeid)

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, node):
        self._collected.update(getattr(node, "workeroutput", {}).get("collected", ()))

    def pytest_runtest_logreport(self, report):
        self._seconds[report.nodeid] += report.duration
        self._finished[getattr(report, "worker_id", "main")] = time.monotonic() - self._began

    def pytest_sessionfinish(self, session: pytest.Session):
        config = session.config
        if hasattr(config, "workeroutput"):
            config.workeroutput["collected"] = sorted(self._collected)
            return
        has_whole_files = not any("::" in argument for argument in config.args)
        collected = self._collected if has_whole_files else ()
        merged = merge_durations(read_durations(), self._seconds, collected, config.rootpath)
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
