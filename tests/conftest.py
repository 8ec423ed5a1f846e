"""Shared pytest configuration: a lazily started PostgreSQL server per session, and the order of test files."""

import gc
import json
import os
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from service.proxies import bypass_proxies
from tests.postgres import Postgres, running
from tests.sampling import SEED_VARIABLE, find_omitted, session_seed

# The tests connect to loopback servers, which must bypass any configured proxy.
os.environ.update(bypass_proxies(os.environ))
# The conformance check would add a process to each of several hundred jobs. tests/conformance turns it on.
os.environ.setdefault("MUSTER_CONFORMANCE", "off")

DURATIONS = Path(__file__).with_name("durations.json")
"""The seconds that each slow test took, as written by `pytest --record-durations`."""
MIN_RECORDED_SECONDS = 3


class DurationRecorder:
    """Updates the recorded durations of the tests that ran, and drops those of deleted files."""

    def __init__(self):
        self._seconds = Counter()

    def pytest_runtest_logreport(self, report):
        self._seconds[report.nodeid] += report.duration

    def pytest_sessionfinish(self, session):
        kept = {
            test: round(seconds)
            for test, seconds in (json.loads(DURATIONS.read_text()) | dict(self._seconds)).items()
            if seconds >= MIN_RECORDED_SECONDS and (session.config.rootpath / test.partition("::")[0]).exists()
        }
        DURATIONS.write_text(json.dumps(kept, indent=0, sort_keys=True) + "\n")


def pytest_addoption(parser):
    parser.addoption("--record-durations", action="store_true", help="update tests/durations.json")
    parser.addoption("--sample", action="store_true", help="run only a sample of the cases marked `sample`")


def pytest_configure(config):
    session_seed()  # before xdist starts its workers, which inherit the seed
    if config.getoption("record_durations") and not hasattr(config, "workerinput"):
        config.pluginmanager.register(DurationRecorder())


@pytest.hookimpl(trylast=True)
def pytest_sessionstart(session):
    """Print the seed in the header. `pytest_report_header` would be hidden by `-q`."""
    if reporter := session.config.pluginmanager.get_plugin("terminalreporter"):
        reporter.write_line(f"{SEED_VARIABLE}={session_seed()}")


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Exclude imported modules from garbage collection, which would otherwise traverse them again and again."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Sample the cases that `-m` and `-k` left, and order them."""
    if config.getoption("sample"):
        omitted = set(find_omitted(items, session_seed()))
        config.hook.pytest_deselected(items=list(omitted))
        items[:] = [item for item in items if item not in omitted]
    order_tests(items)


def order_tests(items: list[pytest.Item]) -> None:
    """Run the end-to-end tests first, so that their service can shut down.

    Within each group, the slowest files start first, so that all workers finish at about the same time.
    """
    recorded, seconds = json.loads(DURATIONS.read_text()), Counter()
    for item in items:
        seconds[item.path] += recorded.get(item.nodeid, 0)
    items.sort(key=lambda item: (item.path.parent.name != "e2e", -seconds[item.path], item.path))


@pytest.fixture(scope="session", autouse=True)
def _private_data_cache(tmp_path_factory):
    os.environ["MUSTER_DATA_CACHE"] = str(tmp_path_factory.mktemp("data-cache"))


@pytest.fixture(scope="module", autouse=True)
def freeze_heap():
    """Hide the objects of earlier tests from the heap scans of data loaders and script snapshots."""
    gc.collect()
    gc.freeze()


@pytest.fixture(scope="session")
def postgres() -> Iterator[Postgres]:
    """Start a private PostgreSQL server."""
    with running() as server:
        yield server


@pytest.fixture(params=["sqlite", pytest.param("postgres", marks=pytest.mark.postgres)])
def database(request: pytest.FixtureRequest) -> str | None:
    """The address of an empty PostgreSQL database; None: SQLite files."""
    return None if request.param == "sqlite" else request.getfixturevalue("postgres").fresh()
