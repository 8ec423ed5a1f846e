"""The rehearsal's measurements of the store: database growth, the job page's requests, and `muster diff`.

The records have the names and sizes of a pretraining job of Qwen3-30B-A3B on NPUs. Their values are random.
"""

import random
import time
import tracemalloc
from collections.abc import Callable
from functools import cache, partial
from typing import Any, Protocol

from benchmarks.rehearsing.tensors import Model, list_weights, place_weights
from benchmarks.report import Report
from service.backend import Backend
from service.housekeeping.tasks import archive_fingerprints
from service.store.engine import Engines
from workers.common.wire.fingerprints import ITEM, Fingerprint, FingerprintSchema, RankAssignment, pack_names
from workers.common.wire.protocol import Layout
from workers.common.wire.reports import Record
from workers.numerics.digests import find_block

MAX_BYTES_PER_STEP = 1000
MAX_PAGE_SECONDS = 2
MAX_DIFF_SECONDS = 10
LAYOUT = Layout(weights=16)
TOKENS_PER_STEP = 1024 * 4096
METRICS = ("loss", "learning_rate", "gradient_norm", "aux_loss", "expert_imbalance", "idle_experts")
READINGS = ("tokens_per_second", "mfu", "host_device_bytes", "hccl_bytes")
PAGE_REQUESTS = (
    *("", "/sources", "/events?after=0&limit=1000", "/ranks", "/newcomers", "/checkpoints?deleted=false"),
    *("/generations", "/drills", "/profiles", "/advice", "/export/formats", "/logs?after=0&limit=2000&tail=true"),
    *("/sources", "/metrics?buckets=400&source=", "/relatives", "/replays"),
)
"""What job.js requests until the page is complete."""
ANCESTOR_REQUESTS = ("/metrics?buckets=400&source=", "/events?kind=ANOMALY", "")


class Client(Protocol):
    """An HTTP client that has a token."""

    def get(self, url: str) -> Any:
        """Return the response, as httpx does."""


@cache
def list_blocks() -> tuple[str, ...]:
    """Return the model's blocks, as a fingerprint orders them."""
    return tuple(sorted({find_block(weight.name) for weight in list_weights(Model())}))


@cache
def _pack_partitions() -> tuple[bytes, ...]:
    return tuple(pack_names(weight.name for weight in share.trained) for share in place_weights(Model(), LAYOUT))


def list_step_records(
    step: int, generation: int, ranks: int, micro_batches: int = 1024, deviates: bool = False, has_schema: bool = False
) -> list[Record]:
    """Return a step's default metrics and its fingerprint. If it `deviates`, its gradients differ in one block."""
    draw = random.Random(step)
    values = {name: draw.random() for name in METRICS}
    values |= {"tokens": float(TOKENS_PER_STEP), "tokens_trained": float(step * TOKENS_PER_STEP)}
    records = [Record("metric", generation, step, name, value) for name, value in values.items()]
    records += [Record("reading", generation, step, name, draw.random()) for name in READINGS]
    gradients = draw.getrandbits(63) ^ deviates
    blocks = bytearray(draw.randbytes(ITEM.size * len(list_blocks())))
    blocks[-1] ^= deviates
    losses = draw.randbytes(ITEM.size * micro_batches)
    schema = _build_schema(generation, ranks, micro_batches) if has_schema else None
    fingerprint = Fingerprint(gradients, losses, bytes(blocks), draw.randbytes(ITEM.size * ranks), schema, True)
    return [*records, Record("fingerprint", generation, step, fingerprint.to_text(), 0.0)]


def _build_schema(generation: int, ranks: int, micro_batches: int) -> FingerprintSchema:
    partitions = _pack_partitions()
    each = max(1, micro_batches // ranks)
    assigned = (
        RankAssignment(rank + 1, rank * each, (rank + 1) * each, rank % len(partitions)) for rank in range(ranks)
    )
    return FingerprintSchema(generation, list_blocks(), tuple(assigned), partitions, None)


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


def report_growth(report: Report, bytes_added: int, steps: int) -> None:
    """Record the growth between two calls of `measure_database`."""
    growth = bytes_added / steps
    report.row("time", "database growth per step, bytes", growth)
    report.goal("the database grows by at most 1 KB per step", growth, growth <= MAX_BYTES_PER_STEP)


def report_reads(report: Report, client: Client, job: str, other: str) -> None:
    """Time the requests of a job's page, one after the other, and its comparison with another job.

    The browser's own time is not included. The memory is that of Python and NumPy, with the API in this process.
    """
    page = partial(request_page, client, job)
    diff = partial(_request, client, f"/v1/jobs/{job}/diff?other={other}")
    for name, read, limit in (("job page", page, MAX_PAGE_SECONDS), ("muster diff", diff, MAX_DIFF_SECONDS)):
        peak = _measure_peak(read)  # first, since it also compiles the statements
        began = time.perf_counter()
        read()
        seconds = time.perf_counter() - began
        report.row("time", f"{name}, s", seconds)
        report.row("time", f"{name}: peak memory, MB", peak / 1e6)
        report.goal(f"{name} takes at most {limit} s", seconds, seconds <= limit)


def request_page(client: Client, job: str) -> None:
    """Make the requests of a job's page, with those for its ancestors' curves."""
    for path in PAGE_REQUESTS:
        response = _request(client, f"/v1/jobs/{job}{path}")
        relatives = response.json()["items"] if path == "/relatives" else []
        for ancestor in (each["id"] for each in relatives if each["relation"] == "ancestor"):
            for part in ANCESTOR_REQUESTS:
                _request(client, f"/v1/jobs/{ancestor}{part}")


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
