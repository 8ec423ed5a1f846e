"""Sampled cases that have failed. They are listed in failed_cases.txt, and run in every session from then on."""

import re
from collections.abc import Collection
from pathlib import Path

import pytest

FAILED_CASES = Path(__file__).parents[2] / "failed_cases.txt"
SEED_IN_ID = re.compile(r"[\[-]seed=(\d+)[\]-]")


def read_failed_cases(path: Path = FAILED_CASES) -> set[str]:
    return set(path.read_text("utf-8").splitlines())


def list_failed_seeds(function: str, failed: Collection[str]) -> set[int]:
    """Return the seeds with which a function of `draw_seeds` has failed."""
    cases = (case for case in failed if case.startswith(f"{function}["))
    return {int(match[1]) for case in cases if (match := SEED_IN_ID.search(case))}


def list_missing_cases(failed: Collection[str], collected: Collection[str], root: Path) -> list[str]:
    """Return the listed cases that no longer exist. `collected` lists every test of its files."""
    files = {test.partition("::")[0] for test in collected}

    def exists(case: str) -> bool:
        file = case.partition("::")[0]
        return case in collected if file in files else (root / file).exists()

    return sorted(case for case in failed if not exists(case))


class FailureRecorder:
    """Adds the sampled and the seeded cases that fail to the list, and prints them, since CI discards its checkout."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._failed = set()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        depends_on_seed = "sample" in report.keywords or SEED_IN_ID.search(report.nodeid)
        if report.failed and depends_on_seed:
            self._failed.add(report.nodeid)

    def pytest_terminal_summary(self, terminalreporter) -> None:
        listed = read_failed_cases(self._path)
        if new := sorted(self._failed - listed):
            self._path.write_text("".join(f"{case}\n" for case in sorted(listed | self._failed)), "utf-8")
            terminalreporter.section(f"added to {self._path.name}; commit these lines with the fix")
            terminalreporter.write_line("\n".join(new))
