"""The cadence and the names of a mixture's metrics, and the peak rates behind MFU."""

from types import SimpleNamespace

import pytest

from tests.programs.sources.source_data import Rows
from tests.support.messages import pattern
from workers.common.errors import ProgramError
from workers.common.wire.devices import find_peak_flops
from workers.common.wire.headers import MicroBatchRecord
from workers.common.wire.protocol import Precision
from workers.data.mixture import Mixture
from workers.numerics.records import StepRecords, pack_records
from workers.numerics.sampling import Sampling
from workers.program import Program
from workers.rank.telemetry.progress_metrics import ProgressMetrics, find_rank_peak, is_source_step

SAMPLING = Sampling(8, 256, 4, 0, is_stream=True)


def create_metrics(peak=None, **tokens):
    return ProgressMetrics(Mixture({name: Rows(4, count) for name, count in tokens.items()}), SAMPLING, peak)


def record(metrics=(), tokens=None):
    only = MicroBatchRecord(0, 4, 0.0, 1.0, b"", dict.fromkeys(metrics, (1.0, 1.0)), tokens)
    return StepRecords(pack_records([only]))


def test_a_long_job_and_its_branch_report_their_sources_early_and_rarely():
    steps = [step for step in range(1, 250_002) if is_source_step(step, 0, 250_001)]
    assert (len(steps), steps[:3], steps[9:12], steps[-1]) == (261, [1, 2, 4], [512, 1000, 2000], 250_001)
    assert [step for step in range(9001, 9026) if is_source_step(step, 9000, 9025)] == [
        *(9001, 9002, 9004, 9008),
        *(9010, 9020, 9025),
    ]


def test_token_counts_are_exact_beyond_a_trillion_and_need_every_source():
    assert create_metrics(a=4097, b=4097).measure_tokens(250_001) == {
        "tokens": 1024 * 4097,
        "tokens_trained": 1_048_836_195_328,
    }
    partly = create_metrics(a=8, b=None)
    assert partly.measure_tokens(2) == partly.describe_budget(0, 2) == {}
    assert [name for name in partly.measure_sources(2) if "tokens" in name] == ["source_tokens/a"]


def test_a_programs_own_metric_keeps_its_name_also_in_steps_without_it():
    metrics = create_metrics(1.0, a=8)
    metrics.note_program_metrics(record(["mfu", "tokens_trained", "source_share/a"]))
    metrics.note_program_metrics(record())
    measured = metrics.measure_tokens(2) | metrics.measure_sources(2) | metrics.measure_throughput(2, record(), 1, 1)
    assert measured.keys() == {"tokens", "tokens_per_second", "source_epochs/a", "source_tokens/a"}
    assert metrics.source_metric_names == {"source_epochs/a", "source_tokens/a"}


@pytest.mark.parametrize(
    ("name", "tflops"),
    [
        ("NPU Ascend910B2", 354),
        ("NPU Ascend910B4-1", 246),
        ("GPU NVIDIA A100-SXM4-80GB", 312),
        ("GPU NVIDIA H100 80GB HBM3", 989),
        ("GPU NVIDIA H100 PCIe", 756),
        *((name, None) for name in ("NPU Ascend910B", "NPU Ascend910B2C", "NPU Ascend910_9382", "GPU NVIDIA H200 NVL")),
        *((name, None) for name in ("GPU NVIDIA RTX A1000", "GPU NVIDIA GH200 480GB", "GPU NVIDIA A100 MIG 1g.5gb")),
        ("NPU simulated on CPU AMD EPYC", None),
    ],
)
def test_only_known_devices_have_a_peak(name, tflops):
    assert find_peak_flops(name) == (tflops and tflops * 1e12)


def test_mfu_counts_every_ranks_fraction_of_its_device():
    def find_peak(compute, npu):
        return find_rank_peak(SimpleNamespace(precision=Precision(compute), npu=npu, gpu=0.0), "NPU Ascend910B2")

    assert [find_peak("bf16", 1), find_peak("fp16", 0.5), find_peak("fp32", 1)] == [354e12, 177e12, None]
    metrics = ProgressMetrics([], SAMPLING, 1000.0)
    assert metrics.measure_throughput(1, record(tokens=4000), 2.0, 8) == {"tokens_per_second": 2000, "mfu": 0.25}
    assert metrics.measure_throughput(1, record(tokens=4000), 2.0, None) == {"tokens_per_second": 2000}
    assert metrics.measure_throughput(1, record(), 2.0, 8) == {}


@pytest.mark.parametrize("flops", [0, float("nan"), "6e9"])
def test_invalid_operations_per_token_are_refused(flops):
    with pytest.raises(ProgramError, match=pattern("refused_flops", flops=repr(flops))):
        Program(None, list, [], flops_per_token=flops)
