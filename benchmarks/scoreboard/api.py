"""The API's 99th percentile latency while ten clients poll a job 200 times per second, with 10,000 jobs in SQLite.

Each release has an API process, without a controller or ranks. The load generator `hey` queries them in turns, after
their first hourly housekeeping run, which measures the storage of all jobs and slows down requests for some seconds.
"""

import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

from api.client import Client, NotReachable
from benchmarks.repeats import alternate
from benchmarks.scoreboard import api_database
from benchmarks.scoreboard.elasticity.jobs import create_result, wait_until
from benchmarks.scoreboard.model import Request, Result
from benchmarks.service import THIS_TREE, prepare_trees, run_in_tree
from service.settings import load_settings, read_token
from service.store.engine import open_engine
from service.store.job_state.storage_usage import StorageUsageStore
from tests.migrations.releases import build_environment

ROUNDS = 3
LOAD = ("-z", "4s", "-c", "10", "-q", "20")
"""The duration, the clients, and each client's requests per second."""
POLLED_JOB = "j000000007"


def measure(request: Request) -> Iterator[Result]:
    """Load both releases' APIs in turns."""
    if shutil.which("hey") is None:
        yield Result("api", crash="hey was not found; install it with `apt-get install hey`")
        return
    trees = prepare_trees({request.release: request.commit}, request.scratch)
    homes = {name: request.scratch / f"home-{number}" for number, name in enumerate(trees)}
    with ExitStack() as stack:
        for name, tree in trees.items():
            stack.enter_context(serve_api(tree, homes[name]))
        for home in homes.values():
            wait_for_housekeeping(home)
        latencies = alternate({name: partial(time_polls, home) for name, home in homes.items()}, ROUNDS)
        yield create_result("api", latencies, check_sorting(homes[THIS_TREE]))


@contextmanager
def serve_api(tree: Path, home: Path) -> Iterator[None]:
    """Fill a database, and run a tree's API on it."""
    run_in_tree(tree, api_database.__file__, str(home))
    command = [sys.executable, "-P", "-m", "service", "api", "--home", str(home)]
    with subprocess.Popen(command, env=build_environment(tree, home)) as process, Client.of_home(home) as client:
        try:
            wait_until(lambda: is_serving(process, client), f"the API of {tree}", 0.1)
            yield
        finally:
            process.terminate()


def is_serving(process: subprocess.Popen[bytes], client: Client) -> bool:
    """Return whether the API responds. Raises RuntimeError if its process has exited."""
    if process.poll() is not None:
        raise RuntimeError(f"the API exited with code {process.returncode}")
    try:
        return bool(client.jobs(limit=1))
    except NotReachable:
        return False


def wait_for_housekeeping(home: Path) -> None:
    """Wait until the API has published the storage totals, which ends a housekeeping run."""
    engine = open_engine(load_settings(home).database_url)
    wait_until(StorageUsageStore(engine).read_totals, "the API's housekeeping", 0.2)
    engine.dispose()


def time_polls(home: Path) -> float:
    """Poll an unchanged job, and return the 99th percentile latency in milliseconds."""
    with Client.of_home(home) as client:
        etag = client.job(POLLED_JOB)["etag"]
    headers = ["-H", f"Authorization: Bearer {read_token(home, 'user')}", "-H", f'If-None-Match: "{etag}"']
    command = ["hey", *LOAD, *headers, f"{load_settings(home).url}/v1/jobs/{POLLED_JOB}"]
    text = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout
    latency = re.search(r"99%+ in ([\d.]+) secs", text)
    has_errors = re.findall(r"\[(\d+)\]\s+\d+ responses", text) != ["304"] or "Error distribution" in text
    if latency is None or has_errors:
        raise RuntimeError(f"expected at least 100 responses, all with status 304:\n{text}")
    return 1000 * float(latency[1])


def check_sorting(home: Path) -> str:
    """Return what is wrong with the list of the 100 jobs that have the lowest loss, or ""."""
    with Client.of_home(home) as client:
        jobs = client.jobs(sort="metrics.loss", column=["metrics.loss"])
    losses = [job["columns"]["metrics.loss"] for job in jobs]
    return "" if losses == list(range(100)) else f"the lowest losses are listed as {losses}"
