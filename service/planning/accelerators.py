"""Analytical step-time model for transformers on accelerators.

Uses datasheet peak rates, with factors fitted to public single-node measurements (benchmarks/studies/planner).
Devices communicate over their direct links, or through the host (host_path.py).

The fit assumes that its data uses full recomputation, that kernel launches cost at least 3.5 ms per layer, and that a
parameter takes 18 bytes, as with fp32 gradients. The last is conservative: it rejects three of vTrain's 109 multi-node
layouts that did run.
"""

from dataclasses import dataclass

import numpy as np

from service.planning.assumptions import LAYER_LAUNCH_SECONDS, TENSOR_LAUNCH_FACTOR
from service.planning.devices import DeviceSpec
from service.planning.host_path import ELEMENT_BYTES, HcclPath, HostPath
from service.planning.parallel_config import (
    WEIGHT,
    ParallelConfig,
    Recompute,
    StageAssignment,
    count_feed_forward_bytes,
    count_trained,
)
from service.planning.search import pipelined
from service.planning.transformer import Transformer, divide_heads

LINKS = 0.75
"""Fraction of the intra-node bandwidth that all-reduce achieves."""
LATENCY = 15e-6
"""Fixed latency of an all-reduce, in seconds."""
BACKWARD_SHARE = 2 / 3
"""The backward pass's fraction of a micro-batch."""
OVERLAP = 0.9
"""The assumed fraction of a direct transfer of weights that computation can hide."""


@dataclass(frozen=True, slots=True)
class Efficiency:
    """Fitted efficiency factors, relative to the datasheet peak rates."""

    idle: float
    """Wave quantization overhead of a matmul, as an equivalent number of extra output elements."""
    moved: float
    """Fraction of peak memory bandwidth."""
    floor: float
    """Kernel launch time per layer, in seconds."""
    more: float
    """Relative increase in launch time per additional tensor-parallel device."""
    products: float = 0.85
    """Fraction of peak FLOP/s in large matmuls; the highest observed value."""


@dataclass(frozen=True, slots=True)
class ClusterSpec:
    """Device type, interconnect and efficiency of a cluster."""

    device: DeviceSpec
    far: float
    """Inter-node bandwidth per node, in bytes/s."""
    reached: Efficiency
    host: HostPath | None = None
    """If set, all communication takes this path instead of the direct links."""

    def product_seconds(self, operations: float, depth: float = 0.0) -> float:
        """Return the time of a set of matmuls. `depth` is the sum of their inner dimensions."""
        return (operations + 2 * self.reached.idle * depth) / (self.device.flops * self.reached.products)

    def moving_seconds(self, size: float) -> float:
        """Return the time to read or write `size` bytes of device memory."""
        return size / (self.device.bandwidth * self.reached.moved)

    def link(self, group: int, apart: int) -> float:
        """Return the bandwidth per device, in bytes/s, of a group whose members have stride `apart`.

        The interleaved groups communicate concurrently and share the inter-node link.
        """
        device = self.device
        if group * apart > device.each:
            return self.far / min(apart, device.each)
        return LINKS * device.near * ((group - 1) / (device.each - 1) if device.mesh else 1.0)


def step_seconds(
    model: Transformer, parallel: ParallelConfig, assignment: StageAssignment, cluster: ClusterSpec
) -> float:
    """Return the predicted step time."""
    hop = hop_seconds(model, parallel, cluster) * assignment.runs
    per_layer = {mode: layer_seconds(model, parallel, mode, cluster) for mode in set(assignment.recompute)}
    times = np.array(
        [layers * per_layer[mode] + hop for layers, mode in zip(assignment.layers, assignment.recompute, strict=True)]
    )
    times[-1] += head_seconds(model, parallel, cluster)
    passes = float(pipelined(times, parallel.micro_batch_count, assignment.runs))
    if cluster.host is None:
        return passes + update_seconds(model, parallel, assignment.layers[0], cluster)
    # Through the host, a later stage's update can outlast its head start, the earlier stages' last backward passes.
    head_starts = BACKWARD_SHARE * (times.cumsum() - times) / assignment.runs
    updates = [
        update_seconds(model, parallel, layers, cluster, stage) for stage, layers in enumerate(assignment.layers)
    ]
    return passes + float(max(updates - head_starts))


def hop_seconds(model: Transformer, parallel: ParallelConfig, cluster: ClusterSpec) -> float:
    """Return the time to send a micro-batch's activations to the next stage and their gradients back."""
    if parallel.stages == 1:
        return 0.0
    if cluster.host is not None:
        # An upper bound: without sequence parallelism, each rank sends the whole tensor.
        size: float = ELEMENT_BYTES * parallel.samples * model.length * model.hidden
        # Muster gives the stages of a replica consecutive ranks.
        return 2 * cluster.host.send_seconds(
            size, parallel.stages, parallel.tensor * parallel.weights, cluster.device.each
        )
    size = 4 * parallel.samples * model.length * model.hidden / parallel.tensor
    return size / cluster.link(parallel.stages, parallel.tensor * parallel.copies)


def update_seconds(
    model: Transformer, parallel: ParallelConfig, layers: int, cluster: ClusterSpec, stage: int = 0
) -> float:
    """Return the gradient all-reduce and optimizer time of a stage; by default the first, which starts them last."""
    weights = count_trained(model, parallel, stage, layers)
    optimizer_seconds = 16 * weights / cluster.device.bandwidth
    if cluster.host is not None:
        return optimizer_seconds + _host_gradient_seconds(model, parallel, stage, layers, cluster, cluster.host)
    copies = parallel.copies // parallel.weights
    if copies == 1:
        return optimizer_seconds
    link = cluster.link(copies, parallel.tensor * parallel.weights)
    return optimizer_seconds + 4 * weights * (copies - 1) / copies / link


def _host_gradient_seconds(
    model: Transformer, parallel: ParallelConfig, stage: int, layers: int, cluster: ClusterSpec, host: HostPath
) -> float:
    """Return the time that a stage's gradients spend outside the backward pass, on their way through the host.

    They accumulate on the device, and cross PCIe once per step in each direction. A layer's download overlaps with the
    last micro-batch's backward pass; that of the embedding or the output head is assumed not to.
    """
    size = ELEMENT_BYTES * count_trained(model, parallel, stage, layers)
    embedding = ELEMENT_BYTES * count_trained(model, parallel, stage, 0)
    backward = BACKWARD_SHARE * layer_seconds(model, parallel, "none", cluster)
    layer = ELEMENT_BYTES * count_trained(model, parallel, stage, 1) - embedding
    exposed = max(0.0, host.download_seconds(layer) - backward)
    transfers = layers * exposed + host.download_seconds(embedding) + host.upload_seconds(size)
    copies = parallel.copies // parallel.weights
    if copies == 1:
        return transfers
    stride = parallel.tensor * parallel.weights * parallel.stages
    return transfers + host.all_reduce_seconds(size, copies, stride, cluster.device.each)


def head_seconds(model: Transformer, parallel: ParallelConfig, cluster: ClusterSpec) -> float:
    """Return the forward and backward time of the output head per micro-batch."""
    logits = parallel.samples * model.length * model.words / parallel.tensor
    products = cluster.product_seconds(2 * logits * model.hidden, model.hidden)
    uses = _count_weight_uses(model)
    busy = (1 + model.predictors) * (uses * products + 3 * cluster.moving_seconds(6 * logits))
    tables = (2 if parallel.stages == 1 else 1) * model.table / parallel.tensor  # with the embedding
    return busy + _exposed_gather_seconds(tables, tables, uses, busy, parallel, cluster)


def _count_weight_uses(model: Transformer) -> int:
    """Return the matmuls, or the transfers, of a weight: for the output, the input's gradient and its own gradient."""
    return 2 if model.lora else 3


def _exposed_gather_seconds(
    total: float, largest: float, transfers: int, busy: float, parallel: ParallelConfig, cluster: ClusterSpec
) -> float:
    """Return the wait for two gathers of a block's sharded weights and for any gradients, beside `busy` seconds.

    A device computes with `total` of the block's parameters. Muster gives their `largest` tensor to one owner, whereas
    collectives split it.
    """
    if parallel.weights == 1:
        return 0.0
    share = WEIGHT * total / parallel.weights
    if cluster.host is None:
        seconds = transfers * (
            (parallel.weights - 1) * share / cluster.link(parallel.weights, parallel.tensor) + LATENCY
        )
    else:
        owned = max(share, WEIGHT * largest)
        seconds = transfers * cluster.host.scatter_seconds(
            owned, parallel.weights, parallel.tensor, cluster.device.each
        )
    overlaps = cluster.host is None or isinstance(cluster.host, HcclPath)
    return seconds - (OVERLAP * min(seconds, busy) if overlaps else 0.0)


def layer_seconds(model: Transformer, parallel: ParallelConfig, recompute: Recompute, cluster: ClusterSpec) -> float:
    """Return a layer's time per micro-batch: forward, backward (twice the forward work) and recomputation."""
    tokens = parallel.samples * model.length
    width = model.head * model.heads
    head_share = divide_heads(model.groups, parallel.tensor)
    scores = cluster.product_seconds(4 * tokens * model.length * width * head_share)
    if not model.flash:
        scores += cluster.moving_seconds(10 * tokens * model.heads * model.length * head_share)
    scores *= model.full_share
    depth = 2 * model.hidden + (width + model.active_inner) / parallel.tensor
    operations = 2 * (model.products / parallel.tensor + model.count_excess(parallel.tensor))
    operations += (
        (1 - model.full_share) * model.linear_operations * divide_heads(model.linear.num_key_heads, parallel.tensor)
    )
    products = cluster.product_seconds(tokens * operations, depth)
    # A micro-batch reads every expert's weights, although each token is multiplied by only a few.
    products += cluster.moving_seconds(WEIGHT * model.inactive / model.layers / parallel.tensor)
    # Memory traffic of norms and residuals, and of the elementwise operators between the partitioned matmuls.
    norm_bytes = 22 * model.hidden / (parallel.tensor if parallel.sequence else 1)
    elementwise_bytes = 12 * model.hidden / parallel.tensor + count_feed_forward_bytes(model, parallel.tensor)
    forward = products + scores + cluster.moving_seconds(tokens * (norm_bytes + elementwise_bytes))
    recomputation = {"none": scores / 2 if model.flash else 0.0, "selective": scores, "full": forward}[recompute]
    all_reduces = 6 if recompute == "full" else 4
    passes = 4 if recompute == "full" else 3
    uses = _count_weight_uses(model)
    busy = uses * products + 3 * (forward - products) + recomputation
    busy += all_reduces * _all_reduce_seconds(model, parallel, cluster)
    largest = model.hidden * model.active_inner / parallel.tensor
    busy += _exposed_gather_seconds(model.count_held(parallel.tensor), largest, uses, busy, parallel, cluster)
    floor = passes / 4 * _launch_seconds(parallel, cluster)
    return float((busy**8 + floor**8) ** (1 / 8))  # soft maximum: kernel launches overlap with compute


def _launch_seconds(parallel: ParallelConfig, cluster: ClusterSpec) -> float:
    """Return the host's time for a layer with full recomputation. On NPUs, that of Muster's programs is measured."""
    if cluster.host is not None and cluster.device.is_npu:
        return LAYER_LAUNCH_SECONDS * (TENSOR_LAUNCH_FACTOR if parallel.tensor > 1 else 1)
    return cluster.reached.floor * (1 + cluster.reached.more * (parallel.tensor - 1))


def _all_reduce_seconds(model: Transformer, parallel: ParallelConfig, cluster: ClusterSpec) -> float:
    """Return the time of one tensor-parallel all-reduce."""
    if parallel.tensor == 1:
        return 0.0
    if cluster.host is not None:
        size: float = ELEMENT_BYTES * parallel.samples * model.length * model.hidden
        return cluster.host.partial_sum_seconds(size, parallel.tensor, cluster.device.each)
    size = 4 * parallel.samples * model.length * model.hidden * (parallel.tensor - 1) / parallel.tensor
    return size / cluster.link(parallel.tensor, 1) + LATENCY
