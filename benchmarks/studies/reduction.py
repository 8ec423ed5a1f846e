"""What the fixed order of additions costs on emulated NPUs: the all-reduce's host time, and the gradients' memory."""

import argparse
import ctypes
import math
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any
from unittest.mock import Mock, patch

import numpy as np

from benchmarks.emulated.models import COMMON, QWEN3
from benchmarks.emulated.training import train
from benchmarks.report import Json, format_runs, print_table
from service.planning.accelerators import ClusterSpec
from service.planning.configs import parse_config
from service.planning.devices import devices
from service.planning.host_path import HcclPath
from service.planning.parallel_config import ParallelConfig
from service.planning.plan import REACHED, estimate_after_loss, plan_accumulation, plan_configs
from service.planning.search import dynamic
from tests.cann.node import create_node
from tests.cann.worker import Worker
from workers.common.wire.hccl import MESH_DEVICES
from workers.memory.estimate import BlockProfile, estimate_ranks
from workers.memory.fitting import fit_stages
from workers.numerics.reduction import cover
from workers.numerics.rounds import Buckets, find_blocks, plan_level, plan_two_levels
from workers.numerics.sampling import split_evenly

LAYER = [4096 * width for width in (4096, 1024, 1024, 4096, 12288, 12288, 12288)]
"""The matrices of a layer of Qwen3-8B."""
TIMED_RANKS = 256, 255, 248
TIMED_MICRO_BATCHES = 1024
RUNS = 3
MODEL = QWEN3.change(num_hidden_layers=4, vocab_size=32000)
LENGTH = 2048
JOBS = {
    "2 replicas": (ParallelConfig(1, 1, 2, 1, 8), 0),
    "3 of 4 replicas": (ParallelConfig(1, 1, 4, 1, 8), 1),
    "2 of 3 replicas, with accumulation groups": (ParallelConfig(1, 1, 3, 1, 32), 1),
    "2 weight shards": (ParallelConfig(1, 1, 2, 1, 4, weights=2), 0),
    "2 pipeline stages": (ParallelConfig(1, 2, 1, 1, 8), 0),
    "2 tensor-parallel ranks": (ParallelConfig(2, 1, 1, 1, 4, sequence=True), 0),
}
"""The plan of each job, and how many of its replicas are missing."""
FLOAT32 = np.dtype(np.float32)


class Idle:
    """Stands in for the process group and the device's context."""

    def poll(self) -> None:
        """No peer is lost."""

    def bind(self) -> None:
        """The thread has its context."""


def create_communicator(ranks: Sequence[int]) -> Any:
    """Return the first rank's communicator, without peers."""
    from workers.compute.transport.hccl import HcclCommunicator, Supervision
    from workers.compute.transport.hccl_stream import HcclStream

    idle: Any = Idle()
    stream = HcclStream(1, tuple(ranks), 0, is_one_mesh=len(ranks) <= MESH_DEVICES)
    return HcclCommunicator(stream, Supervision(idle, idle, idle, Mock()))


def time_all_reduce(count: int, has_two_levels: bool) -> float:
    """Return the first rank's CPU seconds per billion parameters, without those of HCCL and the emulator."""
    import mindspore as ms

    from workers.compute.device.arrays import make_empty
    from workers.compute.transport import hccl_library
    from workers.compute.transport.all_reduce import ROUND_ELEMENTS, DeviceAllReduce, TwoLevelAllReduce

    ms._c_expression.disable_multi_thread()  # the calling thread's clock then includes the dispatch
    read_seconds = ctypes.CFUNCTYPE(ctypes.c_double)(("read_host_seconds", ctypes.CDLL("libascendcl.so")))
    ranks = tuple(range(count))
    nodes = dict(enumerate(cover(TIMED_MICRO_BATCHES, *each) for each in split_evenly(TIMED_MICRO_BATCHES, count)))
    sizes = LAYER * (6 if has_two_levels else 1)  # several rounds of each level
    buckets = Buckets(sizes, [ranks] * len(sizes), range(len(sizes)))
    sums = [{node: make_empty((size,), FLOAT32) for node in nodes[0]} for size in sizes]
    whole = create_communicator(ranks)
    if has_two_levels:
        blocks = find_blocks(ranks, [str(rank // MESH_DEVICES) for rank in ranks])
        levels = plan_two_levels(0, nodes, buckets, ROUND_ELEMENTS, blocks)
        reduction: DeviceAllReduce = TwoLevelAllReduce((create_communicator(blocks[0]), whole), levels, sums, FLOAT32)
    else:
        reduction = DeviceAllReduce(whole, plan_level(0, nodes, buckets, ROUND_ELEMENTS), sums, FLOAT32)
    with patch.multiple(hccl_library, _find_function=lambda _: lambda *_: 0, is_event_complete=lambda _: True):
        began = read_seconds()
        reduction.finish()
        return float(read_seconds() - began) / sum(sizes) * 1e9


def list_times() -> Iterator[tuple[int, str, str]]:
    """Yield the times with one level and with two, for each rank count."""
    with tempfile.TemporaryDirectory() as folder, patch("tests.cann.node.SHAPES_ONLY_BYTES", 1):
        worker: Any = Worker(create_node(folder, 1, shapes_only=True, tracing=False))  # type: ignore[no-untyped-call]
        try:
            for count in TIMED_RANKS:
                one, two = ([worker.call(time_all_reduce, count, each) for _ in range(RUNS)] for each in (False, True))
                yield count, format_runs(one), format_runs(two)
        finally:
            worker.close()


def measure_peak(parallel: ParallelConfig, lost: int) -> tuple[float, str, str]:
    """Return the GB that a job takes on the emulator, and those that the planner and admission estimate."""
    model = replace(parse_config(COMMON | MODEL.config, length=LENGTH).model, flash=True)
    cluster = ClusterSpec(devices()["910B"], HcclPath().network, REACHED, HcclPath())
    [plan] = plan_configs(model, cluster, [parallel], dynamic, ("none",))
    planned = (estimate_after_loss(model, plan, cluster) or 0) if lost else plan.needs.total
    accumulation = plan_accumulation(model, parallel, cluster)
    layout = {"tensor": parallel.tensor, "stages": parallel.stages, "weights": parallel.weights}
    ranks = (accumulation.model_copies - lost) * math.prod(layout.values())
    spec: Json = {"shards": accumulation.micro_batch_count, "accumulation_group_size": accumulation.group_size}
    run = train(MODEL, LENGTH, ranks, **spec, shard_batch=1, layout=layout, params={"lora": 0})
    profile = BlockProfile.from_json(run.survey.blocks)
    stages = fit_stages(profile, run.spec.layout.wire)
    admitted = max(rank.peak for rank in estimate_ranks(profile, run.spec.layout.wire, stages, ranks))
    estimates = [f"{each / 1e9:.1f} ({each / run.peak_bytes - 1:+.0%})" for each in (planned, admitted)]
    return run.peak_bytes / 1e9, estimates[0], estimates[1]


def main() -> None:
    """Print the tables."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", choices=("time", "memory"))
    only = parser.parse_args().only
    if only != "memory":
        print_table("CPU seconds per billion parameters", ("Replicas", "One level", "Two levels"), list_times())
    if only != "time":
        peaks = ((name, *measure_peak(*job)) for name, job in JOBS.items())
        print_table("Peak device memory, GB", ("Job", "Emulator", "`muster plan`", "Admission"), peaks)


if __name__ == "__main__":
    from benchmarks.studies import reduction  # the worker imports its functions by this name

    reduction.main()
