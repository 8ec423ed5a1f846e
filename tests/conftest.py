"""Shared pytest configuration: the selection and order of tests, and a lazily started PostgreSQL server."""

import gc
import os
from collections.abc import Iterator
from functools import cache

import pytest
from typer.main import get_command

from api.cli.overview import CompactHelp
from service.proxies import bypass_proxies
from tests.claims import CLAIM_TESTS, list_selectors
from tests.durations import DurationRecorder, get_file, order_files, read_durations
from tests.postgres import Postgres, running
from tests.sampling import SEED_VARIABLE, find_omitted, session_seed

# The tests connect to loopback servers, which must bypass any configured proxy.
os.environ.update(bypass_proxies(os.environ))
# The conformance check would add a process to each of several hundred jobs. tests/conformance turns it on.
os.environ.setdefault("MUSTER_CONFORMANCE", "off")

SLOW_FOLDERS = ("tests/numerics/", "tests/e2e/", "tests/nodes/", "tests/conformance/")
"""`make check` does not collect these, because importing MindSpore and MLflow takes seconds."""
RECORDED = read_durations()
YOUNG_OBJECTS = 20_000
"""The garbage collector's first threshold. With the default of 700, it traverses each test's objects many times."""


def pytest_addoption(parser):
    parser.addoption("--record-durations", action="store_true", help="update tests/durations.json, and summarize it")
    parser.addoption("--sample", action="store_true", help="run only a sample of the cases marked `sample`")


def pytest_configure(config):
    gc.set_threshold(YOUNG_OBJECTS)
    session_seed()  # before xdist starts its workers, which inherit the seed
    if config.getoption("record_durations"):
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


def pytest_itemcollected(item: pytest.Item) -> None:
    """Add the markers that follow from tests/claims.py and tests/durations.json, before `-m` reads them."""
    if list_selectors(item.nodeid) & CLAIM_TESTS:
        item.add_marker("claim")
    if item.nodeid in RECORDED or item.nodeid.startswith(SLOW_FOLDERS):
        item.add_marker("slow")


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Sample the cases that `-m` and `-k` left, and order them."""
    if config.getoption("sample"):
        omitted = set(find_omitted(items, session_seed()))
        config.hook.pytest_deselected(items=list(omitted))
        items[:] = [item for item in items if item not in omitted]
    files = order_files({item.nodeid: RECORDED.get(item.nodeid, 0) for item in items})
    items.sort(key=lambda item: files.index(get_file(item.nodeid)))


@pytest.fixture(scope="session", autouse=True)
def _private_data_cache(tmp_path_factory):
    os.environ["MUSTER_DATA_CACHE"] = str(tmp_path_factory.mktemp("data-cache"))


@pytest.fixture(scope="session", autouse=True)
def _reuse_cli_parser():
    """Build the CLI's parser once, instead of for each `CliRunner.invoke`. Printing help changes it, so drop it."""
    build = cache(get_command)
    format_help = CompactHelp.format_help

    def format_and_drop(*arguments):
        build.cache_clear()
        format_help(*arguments)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("typer.testing._get_command", build)
        patch.setattr(CompactHelp, "format_help", format_and_drop)
        yield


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
