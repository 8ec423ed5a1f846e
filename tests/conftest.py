"""Shared pytest configuration: the selection and order of tests, and a lazily started PostgreSQL server."""

import gc
import os
import signal
import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest
import structlog
from typer.main import get_command

from api.cli.overview import CompactHelp
from service.proxies import bypass_proxies
from tests.support.selection.changes import is_touched, list_changed_files
from tests.support.selection.durations import (
    COLLECTED,
    CURRENCY_TEST,
    DurationRecorder,
    estimate_seconds,
    get_file,
    needs_entry,
    order_files,
    read_durations,
)
from tests.support.selection.failed_cases import FAILED_CASES, FailureRecorder, read_failed_cases
from tests.support.selection.repeats import RUNS_ALWAYS, SAMPLED, find_mechanism
from tests.support.selection.sampling import ROOT, SEED_VARIABLE, find_omitted, runs_always, session_seed
from tests.support.servers.postgres import Postgres, running

# The tests connect to loopback servers, which must bypass any configured proxy.
os.environ.update(bypass_proxies(os.environ))
# The conformance check would add a process to each of several hundred jobs. tests/conformance turns it on.
os.environ.setdefault("MUSTER_CONFORMANCE", "off")

SLOW_FOLDERS = ("tests/numerics/", "tests/e2e/", "tests/nodes/", "tests/conformance/", "tests/cuda/")
"""`make check` does not collect these, because importing MindSpore and MLflow takes seconds."""
RECORDED = read_durations()
YOUNG_OBJECTS = 20_000
"""The garbage collector's first threshold. With the default of 700, it traverses each test's objects many times."""


class FailOnSkip:
    """Turns each skipped test or file into a failure, so that a green CI run has run everything that it selected."""

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_makereport(self):
        return self._fail_if_skipped((yield))

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_make_collect_report(self):
        return self._fail_if_skipped((yield))

    @staticmethod
    def _fail_if_skipped(report):
        if report.skipped and not hasattr(report, "wasxfail"):
            *_, reason = report.longrepr
            report.outcome = "failed"
            report.longrepr = f"{reason}; provide this prerequisite, or run without --fail-on-skip"
        return report


def pytest_addoption(parser):
    parser.addoption("--record-durations", action="store_true", help="update tests/durations.json, and summarize it")
    parser.addoption("--sample", action="store_true", help="run only a sample of the cases marked `sample`")
    parser.addoption("--record-failures", action="store_true", help="add failed samples to the --failed-cases")
    parser.addoption("--failed-cases", type=Path, default=FAILED_CASES, help="the sampled cases that always run")
    parser.addoption(
        "--fail-on-skip", action="store_true", help="fail the tests that lack root or another prerequisite"
    )


def pytest_configure(config):
    gc.set_threshold(YOUNG_OBJECTS)
    config.stash[COLLECTED] = {}
    config.stash[RUNS_ALWAYS] = {}
    config.stash[SAMPLED] = set()
    session_seed()  # before xdist starts its workers, which inherit the seed
    if config.getoption("record_durations"):
        config.pluginmanager.register(DurationRecorder())
    if config.getoption("record_failures") and not hasattr(config, "workerinput"):
        config.pluginmanager.register(FailureRecorder(config.getoption("failed_cases")))
    if config.getoption("fail_on_skip"):
        config.pluginmanager.register(FailOnSkip())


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
    """Add the markers that follow from repeats.py and durations.json, before `-m` reads them."""
    if mechanism := find_mechanism(item.nodeid):
        item.add_marker(mechanism.sample, append=False)
    if item.get_closest_marker("sample"):
        item.config.stash[SAMPLED].add(item.nodeid)
    item.config.stash[RUNS_ALWAYS][item.nodeid] = runs_always(item)
    item.config.stash[COLLECTED][item.nodeid] = needs_entry(item)
    if item.get_closest_marker("skipif"):  # it has a prerequisite, such as root
        item.add_marker("system")
    if item.nodeid in RECORDED or item.nodeid.startswith(SLOW_FOLDERS):
        item.add_marker("slow")


def list_touched_cases(sampled: set[str]) -> set[str]:
    """Return the sampled cases that concern the change under test."""
    files = list_changed_files(ROOT)

    def list_packages(test: str) -> list[str]:
        mechanism = find_mechanism(test)
        return mechanism.packages if mechanism else []

    return {test for test in sampled if is_touched(test, list_packages(test), files)}


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Sample the cases that `-m` and `-k` left, and order them."""
    omitted = set()
    if config.getoption("sample"):
        failed = read_failed_cases(config.getoption("failed_cases"))
        omitted.update(find_omitted(items, session_seed(), list_touched_cases(config.stash[SAMPLED]), failed))
    if config.getoption("record_durations"):  # this session is the remedy for that test's failure
        omitted.update(item for item in items if item.nodeid == CURRENCY_TEST)
    config.hook.pytest_deselected(items=list(omitted))
    items[:] = [item for item in items if item not in omitted]
    service_files = {get_file(item.nodeid) for item in items if "muster" in item.fixturenames}
    files = order_files(estimate_seconds(RECORDED, [item.nodeid for item in items]), service_files)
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


@pytest.fixture(autouse=True)
def _restore_process_state():
    """Undo what commands and components change when a test runs them in this process instead of their own."""
    variables = dict(os.environ)
    folder = os.getcwd()
    handlers = {number: signal.getsignal(number) for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM)}
    yield
    for name in os.environ.keys() - variables.keys():
        del os.environ[name]
    os.environ.update(variables.items() - os.environ.items())
    os.chdir(folder)
    for number, handler in handlers.items():
        if handler not in (None, signal.getsignal(number)):  # None is a native handler, which Python cannot set
            signal.signal(number, handler)
    structlog.contextvars.clear_contextvars()


@pytest.fixture(scope="module", autouse=True)
def freeze_heap():
    """Hide the objects of earlier tests from garbage collections, such as those before compilations."""
    gc.collect()
    gc.freeze()


@pytest.fixture(scope="module", autouse=True)
def _reset_generator_monitor():
    """Forget the batches of earlier files. The more a process has read, the fewer it checks for reproducibility."""
    if seeding := sys.modules.get("workers.data.seeding"):
        vars(seeding.GENERATOR_MONITOR).update(vars(seeding.GeneratorMonitor()))


@pytest.fixture(scope="session")
def postgres() -> Iterator[Postgres]:
    """Start a private PostgreSQL server."""
    with running() as server:
        yield server


@pytest.fixture(params=["sqlite", pytest.param("postgres", marks=pytest.mark.postgres)])
def database(request: pytest.FixtureRequest) -> str | None:
    """The address of an empty PostgreSQL database; None: SQLite files."""
    return None if request.param == "sqlite" else request.getfixturevalue("postgres").fresh()


@pytest.fixture(scope="session")
def npu(tmp_path_factory):
    """A process with MindSpore on an emulated NPU; see tests/cann/README.md."""
    from tests.cann.node import create_node
    from tests.cann.worker import Worker

    worker = Worker(create_node(tmp_path_factory.mktemp("npu")), is_deterministic=True)
    yield worker
    worker.close()
