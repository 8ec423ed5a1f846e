"""A job with a mixture reports its tokens and each source's metrics, bitwise identically in every layout."""

import numpy as np
import pytest

from api.doctor import jobs
from service.settings import ROOT
from tests.cann.node import create_node
from tests.numerics.training.test_training_metrics import collect_metrics
from tests.programs.sources.source_data import SOURCES, WEIGHTS
from tests.support.fork_servers import SERVERS
from tests.support.ranks.runs import train
from workers.local import run_local

pytestmark = [pytest.mark.mindspore]
PROGRAM = ROOT / "tests" / "programs" / "sources"
CODE = "代码 <b>"


def compute_evaluation(has_sums):
    errors = {
        f"/{name}": np.array([WEIGHTS[1] @ WEIGHTS[0] @ inputs - label for inputs, label in source.validation])
        for name, source in SOURCES.items()
    }
    errors[""] = np.concatenate([*errors.values()])
    expected = {f"eval_loss{part}": np.mean(values**2) for part, values in errors.items()}
    return expected | {f"eval_error{part}": np.mean(abs(values)) for part, values in errors.items() if has_sums}


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("execution", "layout", "params"),
    [
        ("blocks", {"weights": 2}, {"drop_remainder": True}),
        ("graph", {"stages": 2}, {"sums": True}),
    ],
)
def test_source_metrics_match_numpy_in_any_layout(tmp_path, execution, layout, params):
    spec = {"execution": execution, "params": params, "keep_best": {"metric": "eval_loss/web/en"}}
    parallel = train(PROGRAM, 2, tmp_path / "two", layout=layout, **spec)
    alone = train(PROGRAM, 1, tmp_path / "one", **spec)
    metrics = collect_metrics(alone.records)
    assert collect_metrics(parallel.records) == metrics
    assert alone.result.evaluation == pytest.approx(compute_evaluation(params.get("sums")), rel=1e-5)
    assert (alone.result.best.metric, alone.result.best.step) == ("eval_loss/web/en", 6)

    # Eight steps of 3 + 9 samples, and four of 6 + 6.
    total = (24 << 40) + 120 * 3
    assert (metrics["tokens"][8], metrics["tokens"][9], metrics["tokens_trained"][12]) == ((3 << 40) + 27, 36, total)
    assert metrics["source_share/math"] == {1: 0, 2: 0, 4: 0, 8: 0, 10: 12 / 120, 12: 24 / 144}
    assert (metrics[f"source_epochs/{CODE}"][12], metrics["source_tokens/web/en"][12]) == (1.5, 96 * 3)
    reported = alone.reports[0].metrics
    assert (reported["tokens_trained"], reported["token_budget"], alone.reports[0].epoch) == (total, total, 1)
    assert reported["tokens_per_second"] > 0
    assert [name for name in reported if name.startswith(("source_", "mfu", "host_busy"))] == []


def test_a_job_on_half_an_npu_reports_its_mfu(tmp_path):
    spec = {"execution": "eager", "steps": 1, "shards": 1, "precision": {"compute": "bf16"}, "resources": {"npu": 0.5}}
    environment = create_node(tmp_path, tracing=False).variables
    [report] = train(PROGRAM, 1, tmp_path / "job", environment=environment, **spec).reports
    assert report.metrics["mfu"] == pytest.approx(report.metrics["tokens_per_second"] * 100 / (354e12 / 2), 1e-9, 0)


def test_the_hosts_share_is_small_if_large_kernels_keep_it_waiting(tmp_path):
    spec = {"execution": "blocks", "steps": 4, "shards": 1, "shard_batch": 2048, "resources": {"npu": 1}}
    spec |= {"params": {"width": 512, "samples": 2048}, "environment": create_node(tmp_path, tracing=False).variables}
    [report] = run_local(jobs.PROGRAM | spec, jobs.WORKLOAD, 1, tmp_path / "job", servers=SERVERS).reports
    assert 0 < report.metrics["host_busy_share"] < 0.5
