"""Estimate of a rank's peak RSS or device memory in blocks and eager mode, from the startup trace and its blocks.

See docs/decisions/planner.md for the components of the estimate.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache, cached_property, lru_cache

import msgspec

from workers.collectives.footprint import estimate_gradient_memory
from workers.collectives.tensor_parallel import assign_partitions
from workers.common.storage.checkpoint import assign
from workers.common.storage.interface import CHUNK_BYTES
from workers.common.storage.on_demand import MAX_FETCHED_BYTES
from workers.common.storage.staging import STAGING_BYTES
from workers.common.wire.protocol import Layout
from workers.numerics.mesh import Mesh
from workers.numerics.placement import BlockCall, Partition, Trace
from workers.numerics.reduction import count_partial_sums, cover
from workers.numerics.sampling import split_evenly
from workers.numerics.schedules import Forward, Schedule, count_virtual_stages, schedule_passes
from workers.numerics.stage_partition import StageRanges


@dataclass(frozen=True, slots=True)
class ProcessMemory:
    """A rank's memory after the trace, before it allocates weights. All values are bytes.

    On an accelerator, `resident` is what stays allocated there, such as constants, and `peak` is the trace's.
    """

    resident: int
    """Libraries, graphs, the dataset and everything else outside MindSpore's pool."""
    shared: int = 0
    """The part of `resident` that the ranks of a node share."""
    pool: int = 0
    """The pages of the pool that the trace touched. Activations reuse them."""
    peak: int = 0
    """The peak RSS so far."""
    initial_values: int = 0
    """Weights that `build` computed itself. They are freed once the rank has copied its own."""


@dataclass(frozen=True)
class BlockProfile:
    """Everything that stage boundaries and memory estimates depend on, apart from the layout."""

    trace: Trace
    optimizer_bytes: Mapping[str, int]
    """The optimizer state of each trained weight."""
    process: ProcessMemory
    micro_batches: int
    limit: int
    """The bytes per rank that stage boundaries must respect."""
    is_one_bit: bool = False
    """Whether gradients are quantized to one bit."""
    is_on_device: bool = False
    """Whether the estimates are of an accelerator's memory, which has no buffers for all-reduces and checkpoints."""

    @cached_property
    def use_counts(self) -> Counter[str]:
        """The number of blocks that use each parameter."""
        return _count_uses(self.trace.calls)

    @cached_property
    def unplaced(self) -> list[str]:
        """The parameters that every stage holds, or that no block uses."""
        return [name for name, info in self.trace.parameters.items() if info.is_global or not self.use_counts[name]]

    def to_json(self) -> str:
        """Serialize the profile. The trace's obstacles lose their message codes."""
        return msgspec.json.encode(replace(self), enc_hook=str).decode()

    @staticmethod
    def from_json(text: str | bytes) -> "BlockProfile":
        """Parse the result of `to_json`."""
        return msgspec.json.decode(text, type=BlockProfile)


@dataclass(frozen=True, slots=True)
class RankMemory:
    """A rank's peak RSS or device memory, and its main parts, in bytes."""

    peak: int
    shared: int
    """The part of the peak that other ranks on the node also count."""
    weights: int
    gradients: int
    optimizer: int
    activations: int
    snapshot: int = 0
    """The host memory of a checkpoint, for a rank on an accelerator."""


def estimate_ranks(
    profile: BlockProfile, layout: Layout, stages: StageRanges, ranks: int = 0, *, is_one_node: bool = True
) -> list[RankMemory]:
    """Estimate each rank of a job with `ranks` ranks, or of one replica if that has more."""
    ranks = max(1, ranks // layout.ranks) * layout.ranks
    shares = split_evenly(profile.micro_batches, ranks // layout.network)
    # Replicas with equal buffer counts are estimated once, because the planner asks for hundreds of ranks.
    kinds = [(end - begin, count_partial_sums(profile.micro_batches, begin, end)) for begin, end in shares]

    @cache
    def estimate(mesh_position: int, index: int) -> RankMemory:
        return estimate_rank(profile, Mesh(layout, mesh_position), stages, shares, index, is_one_node)

    return [estimate(rank % layout.ranks, kinds.index(kinds[rank // layout.network])) for rank in range(ranks)]


def estimate_rank(
    profile: BlockProfile,
    mesh: Mesh,
    stages: StageRanges,
    shares: Sequence[tuple[int, int]],
    index: int,
    is_one_node: bool = True,
) -> RankMemory:
    """Estimate rank `index` of a data-parallel group whose ranks compute the micro-batches `shares`."""
    trace = profile.trace
    process = profile.process
    held = _list_weights(profile, mesh, stages)
    trained = {name: size for name, size in held.items() if trace.parameters[name].is_trained}
    weights = sum(held.values())
    optimizer = sum(_list_optimizer_state(profile, mesh, held).values())
    uses = _count_uses(_list_calls(trace, mesh, stages))
    all_uses = profile.use_counts
    flat = sum(size * max(1, uses[name]) for name, size in trained.items())
    gradients = estimate_gradient_memory(
        flat, shares, index, overlaps=True, is_one_node=is_one_node, is_one_bit=profile.is_one_bit
    )
    mapped = gradients.mapped
    if is_one_node:  # stages read each other's gradients of a tied weight in place
        mapped += sum(size for name, size in trained.items() if uses[name] < all_uses[name])
    activations = _estimate_activations(profile, mesh, stages, range(*shares[index]), trained)
    writers = max(1, len(shares) // mesh.layout.optimizer)
    if profile.is_on_device:
        # The partial sums exist during the passes. The reduced gradients are uploaded after them.
        partial_sums = flat * _count_device_sums(profile, *shares[index])
        uploaded = sum(trained.values()) // mesh.layout.optimizer
        activations, held_gradients = max((activations, partial_sums), (0, uploaded), key=sum)
        peak = max(process.peak, process.resident + weights + optimizer + activations + held_gradients)
        frozen = weights - sum(trained.values())
        snapshot = (uploaded + optimizer) // writers + min(frozen // writers, MAX_FETCHED_BYTES)
        return RankMemory(peak, 0, weights, held_gradients, optimizer, activations, snapshot)
    # The staging buffer is filled only if the write lags behind training, so half of it counts.
    staging = min(STAGING_BYTES, (sum(trained.values()) + optimizer) // writers) // 2 + CHUNK_BYTES
    training = weights + optimizer + gradients.owned + mapped + activations + staging
    loading = weights + process.pool + process.initial_values
    peak = max(process.peak, process.resident + max(training, loading))
    return RankMemory(peak, process.shared + mapped, weights, gradients.owned, optimizer, activations)


def _count_device_sums(profile: BlockProfile, begin: int, end: int) -> int:
    """Return the most partial sums on a device. Each subtree's sum is downloaded once it is complete."""
    depths = ((last - first).bit_length() - 1 for first, last in cover(profile.micro_batches, begin, end))
    return 0 if profile.is_one_bit else max(depths, default=0)


def estimate_resharding(profile: BlockProfile, *placements: tuple[Mesh, StageRanges]) -> int:
    """Return the RSS of a rank that holds the state of several layouts at once, without gradients."""
    weights: dict[str, int] = {}
    optimizer: dict[str, int] = {}
    for mesh, stages in placements:
        held = _list_weights(profile, mesh, stages)
        weights |= held
        optimizer |= _list_optimizer_state(profile, mesh, held)
    activations = _estimate_activations(profile, *placements[0], range(1), {})
    return profile.process.resident + activations + sum(weights.values()) + sum(optimizer.values())


def list_partitions(trace: Trace, mesh: Mesh) -> set[Partition]:
    """Return a rank's tensor-parallel partitions."""
    tensor = mesh.layout.tensor
    speeds = mesh.get_speeds(mesh.stage)
    counts = {count for count in trace.partition_counts if count >= tensor}
    return {(index, n) for n in counts for index in range(*assign_partitions(n, tensor, speeds)[mesh.tensor_rank])}


def get_remote_share(trace: Trace, mesh: Mesh) -> float:
    """Return the fraction of the partitions that other tensor-parallel ranks compute."""
    total = sum(set(trace.partition_counts))
    return 1 - len(list_partitions(trace, mesh)) / total if total else 0.0


def _list_calls(trace: Trace, mesh: Mesh, stages: StageRanges) -> list[BlockCall]:
    return [call for stage in mesh.virtual_stages for call in trace.calls[slice(*stages[stage])]]


def _count_uses(calls: Iterable[BlockCall]) -> Counter[str]:
    return Counter(name for name, _ in {(name, call.block) for call in calls for name in call.parameters})


def _list_weights(profile: BlockProfile, mesh: Mesh, stages: StageRanges) -> dict[str, int]:
    trace = profile.trace
    local = {None, *list_partitions(profile.trace, mesh)}
    names = {name for name in profile.unplaced if mesh.stage == 0 or trace.parameters[name].is_global}
    names.update(*(call.parameters | call.reads for call in _list_calls(trace, mesh, stages)))
    return {name: info.nbytes for name in names if (info := trace.parameters[name]).partition in local}


@lru_cache(maxsize=4096)
def _count_in_flight(schedule: Schedule, stages: int, stage: int, micro_batches: int) -> set[tuple[int, ...]]:
    """Return, for each distinct backward pass, its virtual stage and the other micro-batches that each one keeps."""
    counts = [0] * count_virtual_stages(schedule)
    found: set[tuple[int, ...]] = set()
    for each in schedule_passes(schedule, stages, stage, range(micro_batches)):
        if isinstance(each, Forward):
            counts[each.run] += 1
        else:
            counts[each.run] -= 1
            found.add((each.run, *counts))
    return found


def _list_optimizer_state(profile: BlockProfile, mesh: Mesh, held: Mapping[str, int]) -> dict[str, int]:
    trained = {name: size for name, size in held.items() if name in profile.optimizer_bytes}
    owned = assign(trained, mesh.layout.optimizer)[mesh.optimizer_rank] if mesh.layout.optimizer > 1 else trained
    return {name: profile.optimizer_bytes[name] for name in owned}


def _estimate_activations(
    profile: BlockProfile, mesh: Mesh, stages: StageRanges, micro_batches: range, trained: Mapping[str, int]
) -> int:
    """Simulate the schedule, and return the high-water mark of saved activations and of one block's temporaries."""
    trace = profile.trace
    layout = mesh.layout
    remote = get_remote_share(profile.trace, mesh)
    runs = [_estimate_pass(trace, stages[stage], remote, trained) for stage in mesh.virtual_stages]
    peaks = (
        runs[run][1] + sum(count * saved for count, (saved, _) in zip(counts, runs, strict=True))
        for run, *counts in _count_in_flight(layout.schedule, layout.stages, mesh.stage, len(micro_batches))
    )
    # The outputs that recomputation keeps are NumPy's copies, so they cannot reuse the pool's pages.
    kept = sum(sum(call.output_bytes) for call in _list_calls(trace, mesh, stages) if call.cost.is_recomputed)
    return max([profile.process.pool + kept, *peaks])


def _estimate_pass(trace: Trace, calls: tuple[int, int], remote: float, trained: Mapping[str, int]) -> tuple[int, int]:
    """Return the bytes that one micro-batch keeps between its passes through a stage, and its peak."""
    saved = 0
    peak = 0
    for call in trace.calls[slice(*calls)]:
        cost = call.cost
        others = (trace.parameters[name] for name in call.parameters if name not in trained)
        remote_saved = round(remote * cost.partitioned_bytes)
        # A partition's gradients replace its activations, so the peak includes only the larger of the two.
        remote_peak = max(remote_saved, sum(info.nbytes for info in others if info.is_trained))
        saved += cost.argument_bytes
        peak = max(peak, saved + max(cost.peak_bytes - remote_peak, cost.saved_bytes - remote_saved))
        saved += sum(call.output_bytes) if cost.is_recomputed else cost.saved_bytes - remote_saved
    return saved, max(saved, peak)
