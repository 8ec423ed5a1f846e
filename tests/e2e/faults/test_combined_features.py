"""Jobs with random features and faults end as an undisturbed local run does, and train during S3 outages.

A test's id is the seed of its draw. To replay draw 123, whose faults then have the same steps but other timing:

    TEST_SEED=123 make one T="tests/e2e/faults/test_combined_features.py::test_hundred_draws[seed=123]"
"""

import json
import math
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec
import pytest

from service.settings import ROOT
from tests.e2e.faults.draws import (
    LEARNING_RATES,
    PROGRAM,
    STEPS,
    THIRD,
    Draw,
    Driver,
    JobOutages,
    make_draw,
    select_covering_seeds,
)
from tests.migrations.releases import run_service
from tests.support.e2e.jobs import Json
from tests.support.fork_servers import SERVERS
from tests.support.selection.sampling import draw_seeds, session_seed
from tests.support.servers.s3_server import run_moto
from tests.support.service_fixture import Muster
from workers.local import run_local

pytestmark = [pytest.mark.ray, pytest.mark.mindspore]
CONCURRENT_DRAWS = 5
"""Enough to keep two cores busy while some draws wait for a timeout or a backoff."""
COMPARED = ("weights_sha256", "ledger", "samples", "steps", "step_counts", "evaluation")


@pytest.fixture(scope="module")
def proxy() -> Iterator[JobOutages]:
    with run_moto() as server, JobOutages(server) as proxy:
        yield proxy


@pytest.fixture(scope="module")
def service(proxy, tmp_path_factory) -> Iterator[Muster]:
    with pytest.MonkeyPatch.context() as patch:
        for name, value in proxy.environment().items():
            patch.setenv(name, value)
        with run_service(ROOT, tmp_path_factory.mktemp("home") / "m", 8) as muster:
            patch.undo()
            yield muster


@pytest.fixture(scope="module")
def runs(request, service, proxy, tmp_path_factory) -> Iterator[dict[int, Future[Driver]]]:
    """The draws of all selected tests by seed. They run in the background, several at a time."""

    def run_draw(seed: int, folder: Path) -> Driver:
        driver = Driver(service, proxy, make_draw(seed), folder)
        driver.run()
        return driver

    seeds = [item.callspec.params["seed"] for item in request.session.items if item.path == request.path]
    pool = ThreadPoolExecutor(CONCURRENT_DRAWS)
    yield {seed: pool.submit(run_draw, seed, tmp_path_factory.mktemp(f"draw-{seed}-")) for seed in seeds}
    pool.shutdown(cancel_futures=True)


def run_baseline(draw: Draw, learning_rate: float) -> tuple[Json, Json]:
    """Return the result and the metrics of a run on one rank, without faults, audits and the conformance check."""
    return _run_baseline(json.dumps(draw.build_plain_spec(learning_rate)))


@cache
def _run_baseline(spec: str) -> tuple[Json, Json]:
    with TemporaryDirectory() as folder:
        run = run_local(json.loads(spec), PROGRAM, 1, Path(folder), servers=SERVERS)
    metrics = {}
    for record in run.records:
        if record.kind == "metric":
            metrics.setdefault(record.name, {})[record.step] = record.value
    return msgspec.to_builtins(run.result), metrics


def read_metric(muster: Muster, job: str, name: str) -> dict[int, float]:
    points = muster.client.rows(job, "metrics", name=name)
    return {point["step"]: point["value"] for point in points}


def check_job(muster: Muster, job: str, draw: Draw) -> None:
    ended = muster.client.job(job)
    assert ended["phase"] == "SUCCEEDED", ended["reason"]
    result = ended["result"]
    expected, metrics = run_baseline(draw, LEARNING_RATES[0])
    assert {name: result[name] for name in COMPARED} == {name: expected[name] for name in COMPARED}
    assert result["step_counts"]["skipped"] == len(draw.bad_steps)
    assert bool(result["step_counts"]["overflowed"]) == ("fp16" in draw.features)
    assert len(metrics["loss"]) >= STEPS - len(draw.bad_steps)
    for name, values in metrics.items():
        finite = {step: value if math.isfinite(value) else None for step, value in values.items()}
        assert read_metric(muster, job, name) == finite, name
    if "keep_best" in draw.features:
        best = min(metrics["eval_loss"], key=metrics["eval_loss"].get)
        assert (result["best"]["step"], result["best"]["value"]) == (best, metrics["eval_loss"][best])
    if "conformance" in draw.features:
        assert [verdict["outcome"] for verdict in result["conformance"]] == ["passed"], result["conformance"]
    assert "DIVERGENCE" not in muster.kinds(job)
    assert ended["faults"] <= sum(fault.change == "kill" for fault in draw.faults), "only kills count as faults"


def check_sweep(muster: Muster, driver: Driver, draw: Draw) -> None:
    sweep = muster.client.wait_sweep(driver.sweep, 120)
    assert sweep["winner"] == driver.job
    assert [trial["steps"] for trial in sweep["trials"]] == [[THIRD, STEPS], [THIRD]]
    expected = [run_baseline(draw, rate)[1]["eval_loss"][THIRD] for rate in LEARNING_RATES]
    assert [trial["scores"][0] for trial in sweep["trials"]] == expected


def check_draw(muster: Muster, run: Future[Driver], seed: int) -> None:
    draw = make_draw(seed)
    try:
        driver = run.result()
        check_job(muster, driver.job, draw)
        if driver.sweep:
            check_sweep(muster, driver, draw)
    except Exception as error:
        error.add_note(describe_draw(muster, draw))
        raise


def describe_draw(muster: Muster, draw: Draw) -> str:
    """Return a draw and the events of its jobs."""
    jobs = [job["id"] for job in muster.client.jobs(label=[f"draw={draw.seed}"])]
    events = [f"{job} {row['kind']}: {row['text']}" for job in jobs for row in muster.client.rows(job, "events")]
    return "\n".join([str(draw), *events])


@pytest.mark.cluster
@pytest.mark.sample(1)
@draw_seeds(select_covering_seeds(session_seed(), 3))
def test_sampled_draws(seed, service, runs):
    check_draw(service, runs[seed], seed)


@pytest.mark.endurance
@draw_seeds(range(session_seed(), session_seed() + 100))
def test_hundred_draws(seed, service, runs):
    check_draw(service, runs[seed], seed)
