"""The step time through the host, compared with calculations by hand."""

import json
from dataclasses import replace

import pytest
from typer.testing import CliRunner

from api.cli.__main__ import app
from benchmarks.emulated.models import COMMON, QWEN3
from service.planning.accelerators import ClusterSpec, layer_seconds, step_seconds, update_seconds
from service.planning.assumptions import LAYER_LAUNCH_SECONDS
from service.planning.configs import parse_config
from service.planning.devices import devices
from service.planning.host_path import HcclPath, HostPath
from service.planning.parallel_config import (
    ParallelConfig,
    StageAssignment,
    count_parameters,
    enumerate_configs,
    list_sharded_configs,
)
from service.planning.plan import REACHED, USABLE_MEMORY_SHARE, count_buffers, plan_configs, plans
from service.planning.search import dynamic
from service.planning.topology import Topology
from service.planning.transformer import Transformer
from workers.common.wire.costs import Link
from workers.numerics.one_bit import COMPRESSION_RATIO

GB = 1e9
HOST = HostPath(pcie=20 * GB, copy=8 * GB, reduce=4 * GB, network=2 * GB)
CLUSTER = ClusterSpec(devices()["910B"], 100 * GB, REACHED, HOST)
LLAMA = Transformer(32, 4096, 32, 32000, 4096, inner=11008, gated=True, tied=False, flash=True)
CONFIG = {"model_type": "gpt2", "n_layer": 4, "n_embd": 768, "n_head": 12, "vocab_size": 50257, "n_positions": 1024}


@pytest.mark.parametrize(
    ("group", "stride", "seconds"),
    [
        (2, 1, 2 / 4),
        (8, 1, 2 * 7 / 8 * 2 / 4),
        (16, 1, 8 * 8 * 2 * 2 / 16 / 2),  # each of a node's 8 ranks gets 2 chunks from each of 8 remote ranks
        (2, 8, 8 * 2 / 2),
    ],
)
def test_all_reduce_of_two_gigabytes(group, stride, seconds):
    assert HOST.all_reduce_seconds(2 * GB, group, stride, 8) == pytest.approx(seconds, rel=1e-3)


def test_with_hccl_an_eighth_of_the_gradients_leaves_each_device():
    expected = 2 * 8 / 8 / 21 + 2 * 31 / 32 * 8 / 8 / 12.5
    assert HcclPath().all_reduce_seconds(8 * GB, 256, 1, 8) == pytest.approx(expected, rel=1e-2)
    topology = Topology([rank // 8 for rank in range(256)], 21 * GB, Link(turn=0.0, speed=12.5 * GB), is_direct=True)
    assert topology.estimate_dp_all_reduce(1, 8 * GB) == pytest.approx(expected)


def test_activations_cross_pcie_twice():
    pcie = 2 / 20 + 1 / 8
    assert HOST.partial_sum_seconds(GB, 4, 8) == pytest.approx(pcie + 3 / 4, rel=1e-3)
    assert HOST.send_seconds(GB, 4, 2, 8) == pytest.approx(pcie + 1 / 4, rel=1e-3)
    assert HOST.send_seconds(GB, 4, 4, 8) == pytest.approx(pcie + 4 / 2, rel=1e-3)


@pytest.mark.parametrize("samples", [1, 16], ids=["partly hidden", "hidden"])
def test_gradients_cross_once_per_step_and_overlap_with_the_last_backward_pass(samples):
    of = ParallelConfig(1, 4, 2, samples, 4)
    weights = count_parameters(LLAMA, of, 0, 8)
    backward = 8 * 2 / 3 * layer_seconds(LLAMA, of, "none", CLUSTER)
    layers, embedding = (4 * count / GB * (1 / 20 + 1 / 8) for count in (8 * LLAMA.of_layer, LLAMA.table))
    assert (layers > backward) == (samples == 1)
    expected = max(0, layers - backward) + embedding + 4 * weights / GB * (1 / 4 + 1 / 20) + 16 * weights / 1.6e12
    for micro_batch_count in (4, 64):
        assert update_seconds(LLAMA, replace(of, micro_batch_count=micro_batch_count), 8, CLUSTER) == pytest.approx(
            expected, rel=1e-3
        )


def test_moving_layers_off_the_first_stage_does_not_hide_their_gradients():
    of = ParallelConfig(1, 4, 2, 1, 8)
    uneven, even = (StageAssignment(layers, ("none",) * 4) for layers in ((1, 10, 11, 10), (8, 8, 8, 8)))
    assert step_seconds(LLAMA, of, uneven, CLUSTER) > step_seconds(LLAMA, of, even, CLUSTER)
    best = next(plan for plan in plans(LLAMA, CLUSTER, 8, 16, ways=("none",)) if plan.parallel == of)
    assert best.seconds <= step_seconds(LLAMA, of, even, CLUSTER)


@pytest.mark.parametrize(("micro_batch_count", "messages"), [(2, 2), (7, 5)])
def test_one_bit_gradients_cross_nodes_once_per_micro_batch(micro_batch_count, messages):
    topology = Topology([0, 1], GB, Link(turn=0.0, speed=GB), one_bit_micro_batches=micro_batch_count)
    assert topology.estimate_dp_all_reduce(1, GB) == pytest.approx(messages / 2 / COMPRESSION_RATIO)


@pytest.fixture
def plan(tmp_path):
    (tmp_path / "config.json").write_text(json.dumps(CONFIG))
    argv = ["plan", str(tmp_path), "--device", "910B", "--ranks", "2", "--batch", "2"]
    return lambda *more: CliRunner().invoke(app, [*argv, *more])


def test_layouts_are_ordered_by_the_chosen_transport(plan):
    def list_unsharded(*options):
        return [row for row in json.loads(plan("--json", *options).output) if row["weights"] == 1]

    hccl = list_unsharded()
    host = list_unsharded("--transport=host")
    direct = list_unsharded("--transport=direct")
    slow = list_unsharded("--transport=host", "--host=pcie=1")
    orders = (
        (host, "host_seconds", "seconds"),
        (direct, "seconds", "host_seconds"),
        (hccl, "hccl_seconds", "host_seconds"),
    )
    for rows, key, other in orders:
        assert rows == sorted(rows, key=lambda row: row[key]) != sorted(rows, key=lambda row: row[other])
    assert slow[0]["host_seconds"] > host[0]["host_seconds"] > hccl[0]["hccl_seconds"] > direct[0]["seconds"]
    assert {"host_step_s", "hccl_step_s", "direct_step_s"} < set(plan().output.split())


@pytest.mark.parametrize(
    ("host", "full", "after_loss"),
    [(HcclPath(), 7, 10), (HOST, 7, 7), (None, 1, 1)],
    ids=["hccl", "host", "direct"],
)
def test_the_reduction_trees_gradient_buffers_are_counted(host, full, after_loss):
    """Before its 128th micro-batch, a replica has sums of 64 to 1."""
    parallel = ParallelConfig(8, 4, 8, 1, 128)
    cluster = replace(CLUSTER, host=host)
    assert [count_buffers(LLAMA, parallel, cluster, lost) for lost in (0, 1)] == [full, after_loss]
    [found] = plan_configs(LLAMA, cluster, [parallel], dynamic, ("none",))
    assert found.needs.gradients == pytest.approx(full * 2 * found.needs.weights)
    assert (found.needs.rest > GB) == isinstance(host, HcclPath), "staging and communicators"


@pytest.mark.parametrize(
    ("parallel", "measured"),
    [
        (ParallelConfig(1, 1, 2, 1, 8), 31.5),
        (ParallelConfig(1, 1, 2, 1, 4, weights=2), 18.0),
        (ParallelConfig(1, 2, 1, 1, 8), 18.6),
    ],
    ids=["replicas", "weights", "stages"],
)
def test_the_planned_memory_is_near_the_emulators_peak(parallel, measured):
    """The peaks are from `python -m benchmarks.studies.reduction --only memory`."""
    config = COMMON | QWEN3.config | {"num_hidden_layers": 4, "vocab_size": 32000}
    model = replace(parse_config(config, length=2048).model, flash=True)
    cluster = replace(CLUSTER, device=devices()["910B"], host=HcclPath())
    [found] = plan_configs(model, cluster, [parallel], dynamic, ("none",))
    assert found.needs.total == pytest.approx(measured * 1e9, rel=0.15)


def test_a_layout_that_would_not_fit_after_the_loss_of_a_replica_is_named(plan):
    options = "--ranks=8", "--batch=1024"
    first = json.loads(plan("--json", *options).stdout)[0]
    assert first["memory_after_loss"] > first["memory"]
    between = (first["memory"] + first["memory_after_loss"]) / 2 / USABLE_MEMORY_SHARE
    assert "After the loss of a replica" in plan(*options, f"--memory={round(between / 1e6)}MB").output
    assert "After the loss of a replica" not in plan(*options).output


def test_weight_sharding_fits_a_model_that_data_parallelism_does_not():
    parallel = ParallelConfig(1, 1, 8, 1, 2)
    found = plan_configs(
        LLAMA, replace(CLUSTER, host=HcclPath()), list_sharded_configs(parallel, 8), dynamic, ("full",)
    )
    sharded, plain = found
    assert [(plan.parallel.weights, plan.fits) for plan in found] == [(8, True), (1, False)]
    assert sharded.needs.optimizer == pytest.approx(plain.needs.optimizer / 8)
    assert step_seconds(LLAMA, sharded.parallel, sharded.assignment, CLUSTER) > 5 * sharded.seconds, "through the host"


@pytest.mark.parametrize("option", ["--host=pci=1", "--host=pcie=0", "--host=copy=nan", "--host=pcie", "--transport=x"])
def test_invalid_transport_options_are_refused(plan, option):
    ended = plan(option)
    assert ended.exit_code == 3
    assert f"{option.partition('=')[0]} is" in ended.output


def test_short_micro_batches_on_npus_take_the_measured_host_time():
    short = replace(LLAMA, length=16)
    parallel = next(iter(enumerate_configs(short, 1, 1)))
    assert layer_seconds(short, parallel, "full", CLUSTER) == pytest.approx(LAYER_LAUNCH_SECONDS, rel=0.05)
    assert layer_seconds(short, parallel, "full", replace(CLUSTER, host=None)) == pytest.approx(REACHED.floor, rel=0.2)
