"""The rehearsal's measurements of the store: database growth, the job page in a browser, and `muster diff`."""

import time
import tracemalloc
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial
from statistics import median
from typing import Any, Protocol

import psutil
from playwright.sync_api import Page

from benchmarks.report import format_runs
from benchmarks.studies.output import print_row
from service.backend import Backend
from service.housekeeping.tasks import archive_fingerprints
from service.store.engine import Engines
from tests.support.api.bench import Bench
from tests.support.e2e.served import chromium, enter, served

VISITS = 3
WAIT_FOR_PAGE = """() => new Promise((resolve, reject) => {
  const parts = ["#ranks tbody tr", "#events li", "#logs div", ".chart"];
  const hasEmptyChart = () => document.querySelector(".chart:not(:has(.js-line, .point))");
  const check = () => {
    const isDrawn = parts.every((part) => document.querySelector(part)) && !hasEmptyChart();
    if (isDrawn) requestAnimationFrame(() => setTimeout(resolve));
  };
  new MutationObserver(check).observe(document, { childList: true, subtree: true });
  setTimeout(() => reject(new Error(`the page is incomplete: ${document.body.innerText}`)), 300_000);
  check();
})"""
"""Returns after the first frame that has the job's ranks, events, log and all of its charts."""
STOP_POLLING = """{
  const schedule = setTimeout;
  window.setTimeout = (act, delay, ...rest) => ([200, 1000, 2000].includes(delay) ? 0 : schedule(act, delay, ...rest));
}"""
"""Disables the page's periodic refreshes, whose number would grow with the load on the machine."""


@dataclass(frozen=True, slots=True)
class Visit:
    """The seconds from the navigation to a page until it is drawn."""

    wall: float
    cpu: dict[str, float]
    """Those of the browser, the API and the database."""


class Client(Protocol):
    """An HTTP client that has a token."""

    def get(self, url: str) -> Any:
        """Return the response, as httpx does."""


def maintain(back: Backend, engines: Engines) -> None:
    """Do what the API's housekeeping and PostgreSQL's autovacuum do in real time, and cannot on a fast clock.

    A plain VACUUM only makes the space of deleted rows reusable. It does not compact tables or indexes.
    """
    archive_fingerprints(back)
    if engines[1].dialect.name == "postgresql":
        with engines[1].connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
            connection.exec_driver_sql("VACUUM points, blocks, pending_fingerprints")


def measure_database(engines: Engines) -> int:
    """Return the bytes that the databases occupy, with their indexes and unused space."""
    total = 0
    for engine in {str(engine.url): engine for engine in engines}.values():
        query = "SELECT page_count * page_size FROM pragma_page_count, pragma_page_size"
        if engine.dialect.name == "postgresql":
            query = "SELECT sum(pg_total_relation_size(relid)) FROM pg_stat_user_tables"
        with engine.connect() as connection:
            total += int(connection.exec_driver_sql(query).scalar_one())
    return total


def report_reads(client: Client, job: str, other: str) -> None:
    """Time the comparison of two jobs. The memory is that of Python and NumPy, with the API in this process."""
    diff = partial(_request, client, f"/v1/jobs/{job}/diff?other={other}")
    peak = _measure_peak(diff)  # first, since it also compiles the statements
    began = time.perf_counter()
    diff()
    seconds = time.perf_counter() - began
    print_row("muster diff, s", seconds)
    print_row("muster diff: peak memory, MB", peak / 1e6)


def report_page(name: str, bench: Bench, job: str) -> None:
    """Time a running job's page in Chromium, with an empty cache and again with the files of that visit.

    Other work on the machine adds to the wall time, and the CPU time counts parallel work twice. Each therefore bounds
    the time on an idle machine.
    """
    first = []
    repeated = []
    database = bench.engine.url.render_as_string(hide_password=False)
    with served(bench.folder, database=database) as (api, url), chromium() as browser:
        operator: Any = api.operator  # a TestClient, which has the interface of httpx.Client
        address = f"{url}/jobs/{job}"
        for number in range(VISITS + 1):
            with closing(browser.new_page(locale="en", reduced_motion="reduce")) as page:
                enter(page, operator, url).add_init_script(STOP_POLLING)
                visit = partial(_visit_page, page, address, _find_database_server(api))
                if number == 0:  # this also compiles the API's statements
                    print_row(f"{name}: job page, peak memory of the API, MB", _measure_peak(visit) / 1e6)
                else:
                    first.append(visit())
                    repeated.append(visit())
    _report_visits(f"{name}: job page, repeated visit", repeated)
    _report_visits(f"{name}: job page, first visit", first)


def _report_visits(name: str, visits: Sequence[Visit]) -> None:
    """Report the wall time and the CPU time."""
    walls = [visit.wall for visit in visits]
    totals = [sum(visit.cpu.values()) for visit in visits]
    parts = ", ".join(f"{part} {median([visit.cpu[part] for visit in visits]):.2f}" for part in visits[0].cpu)
    print_row(f"{name}, wall seconds", format_runs(walls))
    print_row(f"{name}, CPU seconds", f"{format_runs(totals)}: {parts}")


def _visit_page(page: Page, address: str, database: psutil.Process) -> Visit:
    before = _read_cpu_seconds(database)
    began = time.perf_counter()
    page.goto(address, wait_until="commit")
    page.evaluate(WAIT_FOR_PAGE)
    wall = time.perf_counter() - began
    cpu = {part: seconds - before[part] for part, seconds in _read_cpu_seconds(database).items()}
    page.goto("about:blank")
    time.sleep(1)  # for the requests in flight
    return Visit(wall, cpu)


def _find_database_server(bench: Bench) -> psutil.Process:
    with bench.engine.connect() as connection:
        backend = psutil.Process(connection.exec_driver_sql("SELECT pg_backend_pid()").scalar_one())
        return psutil.Process(backend.ppid())


def _read_cpu_seconds(database: psutil.Process) -> dict[str, float]:
    """Return the CPU time of Chromium, of this process, which has the API, and of PostgreSQL."""
    api = time.process_time()
    browser = _sum_cpu_seconds(psutil.Process().children(recursive=True), "chrom")
    return {"browser": browser, "API": api, "database": _sum_cpu_seconds([database, *database.children()], "postgres")}


def _sum_cpu_seconds(processes: Sequence[psutil.Process], prefix: str) -> float:
    """Return the CPU time of the processes whose name has this prefix, with that of their ended children."""
    total = 0.0
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            total += sum(process.cpu_times()[:4]) if process.name().startswith(prefix) else 0
    return total


def _request(client: Client, url: str) -> Any:
    response = client.get(url)
    response.raise_for_status()
    return response


def _measure_peak(read: Callable[[], object]) -> int:
    tracemalloc.start()
    try:
        read()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
