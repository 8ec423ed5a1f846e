"""Estimate of a rank's peak RSS or device memory in blocks and eager mode, from the startup trace and its blocks.

See docs/decisions/parallelism.md for the components of the estimate.

On an accelerator, the model is of device memory, as MindSpore's allocator counts it. The partial gradient sums count
during the passes, and the uploaded gradients during the update. The buffers of all-reduces and checkpoints are on the
host. The driver's own memory and the allocator's cache are omitted. A temporary is freed once both Python and the
launching thread have passed it, so a block's peak varies with their timing.
"""

import math
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache, cached_property, lru_cache

import msgspec

from workers.collectives.footprint import estimate_gradient_memory
from workers.collectives.tensor_parallel import assign_partitions
from workers.common.storage.checkpoints.checkpoint import assign
from workers.common.storage.checkpoints.on_demand import MAX_FETCHED_BYTES
from workers.common.storage.checkpoints.staging import STAGING_BYTES
from workers.common.storage.interface import CHUNK_BYTES
from workers.common.wire.hccl import MESH_DEVICES, CheckedScope, HcclScope, choose_buffer_mib, list_passes
from workers.common.wire.protocol import Layout, Work
from workers.numerics.mesh import Mesh
from workers.numerics.placement import BlockCall, Partition, Trace
from workers.numerics.reduction import count_device_copies, count_partial_sums
from workers.numerics.sampling import split_rounds
from workers.numerics.schedules import Forward, Schedule, count_virtual_stages, schedule_passes
from workers.numerics.stage_partition import StageRanges
from workers.numerics.weight_sharding import (
    DEVICE_STAGING_BYTES,
    HOST_STAGING_BYTES,
    WeightShards,
    estimate_exchange_bytes,
    shard_weights,
)

ALL_REDUCE_BYTES = 1 << 30
"""The most staging memory of an all-reduce between devices (workers/compute/transport/all_reduce.py)."""
LANE_BYTES = 1 << 29
"""What its second level adds, if each block's micro-batches form one subtree."""
BOUNCE_BYTES = 2 * 4 << 20
"""The shared memory through which a rank exchanges weights and gradients with one peer."""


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


@dataclass(frozen=True, slots=True)
class RolloutCost:
    """What a rollout batch holds. Each mapping has bytes by the name of a weight, and counts where that weight runs."""

    batch_size: int
    calls: frozenset[int]
    """The indices of the calls that decode. A reference or a teacher does not."""
    caches: Mapping[str, int]
    """The key-value cache, and the states of linear attention."""
    logits: Mapping[str, int]
    converted: Mapping[str, int]
    """Copies in the compute type."""
    stacked: Mapping[str, int]
    """The copies of experts that a grouped matmul reads."""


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
    hccl_scope: HcclScope = "none"
    """Where the job's ranks use HCCL."""
    has_resident_gradients: bool = False
    """Whether gradients stay on the device if they need not pass through the host."""
    has_half_sums: bool = False
    """Whether the device keeps their sums in bfloat16."""
    hccl_ranks: Mapping[CheckedScope, int] = field(default_factory=dict)
    """The most ranks that use HCCL, in the scopes that have a limit."""
    hccl_speeds: Mapping[CheckedScope, float] = field(default_factory=dict)
    """The bytes per second to one peer, in the scopes in which `muster doctor` has measured them."""
    hccl_counts: Mapping[CheckedScope, tuple[int, ...]] = field(default_factory=dict)
    """The only rank counts that use HCCL, in the scopes in which it refuses some."""
    rollouts: RolloutCost | None = None
    group_size: int = 1
    """The micro-batches in an accumulation group."""

    @property
    def max_copies(self) -> int:
        """The most model copies that can have micro-batches."""
        return math.ceil(self.micro_batches / self.group_size)

    def uses_hccl(self, ranks: int, is_one_node: bool) -> bool:
        """Return whether the job's transport is direct."""
        is_in_scope = self.hccl_scope == "cluster" or (self.hccl_scope == "node" and is_one_node)
        scope: CheckedScope = "node" if is_one_node else "cluster"
        is_covered = ranks <= self.hccl_ranks.get(scope, ranks) and ranks in self.hccl_counts.get(scope, (ranks,))
        return is_in_scope and is_covered

    def get_weight_shards(self, mesh: Mesh, stages: StageRanges) -> WeightShards:
        """Return the weight shards of a rank's group, which the planner needs for each of its ranks."""
        key = msgspec.structs.replace(mesh.layout, optimizer=1), stages, mesh.stage, mesh.tensor_rank
        if key not in self._weight_shards:
            partitions = list_partitions(self.trace, mesh)
            self._weight_shards[key] = shard_weights(self.trace, stages, mesh, partitions, self.optimizer_bytes)
        return self._weight_shards[key]

    @cached_property
    def _weight_shards(self) -> dict[tuple[Layout, StageRanges, int, int], WeightShards]:
        return {}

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
    """Includes what a rollout holds."""
    snapshot: int = 0
    """The host memory of a checkpoint, for a rank on an accelerator."""
    has_host_gradients: bool = True
    """Whether the gradients also need their buffers on the host."""


def choose_hccl_scope(work: Work) -> HcclScope:
    """Return where a rank of a job expects to use HCCL."""
    if work.npu != 1 or work.transport == "host":
        return "none"
    return "cluster" if work.transport == "hccl" else work.hccl_scope


def list_hccl_ranks(work: Work) -> dict[CheckedScope, int]:
    """Return the value of `BlockProfile.hccl_ranks`."""
    return {} if work.transport == "hccl" else {scope: each.ranks for scope, each in list_passes(work.hccl).items()}


def list_hccl_counts(work: Work) -> dict[CheckedScope, tuple[int, ...]]:
    """Return the value of `BlockProfile.hccl_counts`. HCCL refuses the other counts also with `transport: hccl`."""
    return {scope: each.counts for scope, each in list_passes(work.hccl).items() if each.counts}


def estimate_ranks(
    profile: BlockProfile, layout: Layout, stages: StageRanges, ranks: int = 0, *, is_one_node: bool = True
) -> list[RankMemory]:
    """Estimate each rank of a job with `ranks` ranks, or of one replica if that has more."""
    ranks = max(1, ranks // layout.ranks) * layout.ranks
    shares = split_rounds(profile.micro_batches, ranks // layout.network, layout.weights, profile.group_size)
    # Replicas with equal buffer counts are estimated once, because the planner asks for hundreds of ranks.
    kinds = [
        (end - begin, count_partial_sums(profile.micro_batches, begin, end, profile.group_size))
        for begin, end in shares
    ]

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
        flat,
        shares,
        index,
        overlaps=True,
        is_one_node=is_one_node,
        is_one_bit=profile.is_one_bit,
        group_size=profile.group_size,
    )
    mapped = gradients.mapped
    if is_one_node:  # stages read each other's gradients of a tied weight in place
        mapped += sum(size for name, size in trained.items() if uses[name] < all_uses[name])
    activations = _estimate_activations(profile, mesh, stages, range(*shares[index]))
    exchange = _estimate_exchange(profile, mesh, stages)
    decoding, converted = _estimate_rollouts(profile, mesh, stages, held)
    writers = max(1, len(shares) // mesh.layout.optimizer)
    if profile.is_on_device:
        is_direct = profile.uses_hccl(len(shares) * mesh.layout.network, is_one_node)
        is_resident = profile.has_resident_gradients and not profile.is_one_bit and (is_direct or len(shares) == 1)
        uploaded = sum(trained.values()) // mesh.layout.optimizer
        earlier, last = _estimate_device_sums(profile, flat, shares[index], mesh.layout.weights, is_resident)
        block = _estimate_block_size(mesh.layout, len(shares), is_one_node)
        staging = _estimate_staging(flat, block) if is_resident and len(shares) > 1 else 0
        # The gradients of the last round replace its activations. The update gets them in float32.
        # A rollout ends before the first pass.
        phases = (activations, earlier), (0, last + staging), (0, uploaded), (decoding + converted, 0)
        activations, held_gradients = max(phases, key=sum)
        # Within a round, an owner adds its peers' gradients of one tensor at a time, along a subtree.
        round_sums = (mesh.layout.weights - 1).bit_length() * max(trained.values(), default=0)
        buffers = exchange + round_sums + (estimate_hccl_buffers(mesh.layout, len(shares), block) if is_direct else 0)
        peak = max(process.peak, process.resident + weights + optimizer + activations + held_gradients + buffers)
        frozen = weights - sum(trained.values())
        snapshot = (uploaded + optimizer) // writers + min(frozen // writers, MAX_FETCHED_BYTES)
        return RankMemory(peak, 0, weights, held_gradients, optimizer, activations, snapshot, not is_resident)
    # The staging buffer is filled only if the write lags behind training, so half of it counts.
    staging = min(STAGING_BYTES, (sum(trained.values()) + optimizer) // writers) // 2 + CHUNK_BYTES
    # The pool keeps its pages during a rollout. Upcast weights reuse them, but NumPy's arrays cannot.
    activations = max(activations, converted) + decoding
    training = weights + optimizer + gradients.owned + mapped + activations + exchange + staging
    loading = weights + process.pool + process.initial_values
    peak = max(process.peak, process.resident + max(training, loading))
    return RankMemory(peak, process.shared + mapped, weights, gradients.owned, optimizer, activations)


def _estimate_rollouts(
    profile: BlockProfile, mesh: Mesh, stages: StageRanges, held: Collection[str]
) -> tuple[int, int]:
    """Return the bytes of a rollout's cache, temporaries and gathered weights, and those of its converted weights."""
    if (cost := profile.rollouts) is None:
        return 0, 0
    local = {None, *list_partitions(profile.trace, mesh)}
    calls = (call for call in _list_calls(profile.trace, mesh, stages) if call.index in cost.calls)
    infos = {name: profile.trace.parameters[name] for call in calls for name in call.parameters}
    names = {name for name, info in infos.items() if info.partition in local}
    cast = {name for name in names if infos[name].is_cast and mesh.layout.weights > 1}
    gathered = sum(infos[name].gathered_bytes for name in names if name in cast or name not in held)
    caches = [cost.caches.get(name, 0) for name in names]
    # Removing finished sequences copies one layer's cache at a time.
    temporary = max([0, *caches, *(cost.logits.get(name, 0) for name in names)])
    stacked = sum(cost.stacked.get(name, 0) for name in names)
    return sum(caches) + temporary + gathered, stacked + sum(cost.converted.get(name, 0) for name in names - cast)


def _estimate_device_sums(
    profile: BlockProfile, flat: int, share: tuple[int, int], width: int, is_resident: bool
) -> tuple[int, int]:
    """Return the bytes of the copies that `count_device_copies` counts."""
    if profile.is_one_bit:
        return 0, 0
    copy_bytes = flat // 2 if profile.has_half_sums else flat
    earlier, last = count_device_copies(profile.micro_batches, share, width, is_resident, profile.group_size)
    return earlier * copy_bytes, last * copy_bytes


def _estimate_block_size(layout: Layout, copies: int, is_one_node: bool) -> int:
    """Return the ranks in a block of a two-level all-reduce on full nodes, or 1 if it has one level."""
    size = MESH_DEVICES // layout.network
    return size if 1 < size <= copies // 2 and not is_one_node else 1


def _estimate_staging(flat: int, block: int) -> int:
    return min(flat, ALL_REDUCE_BYTES) + (min(flat // block, LANE_BYTES) if block > 1 else 0)


def estimate_hccl_buffers(layout: Layout, copies: int, block: int = 1) -> int:
    """Return the most device memory that a rank's communicators take (see `list_communicators`)."""
    # Each direction to an adjacent stage has its own. With two stages, one of them is the pipeline group.
    directions = {1: 0, 2: 1}.get(layout.stages, 4)
    sizes = (copies, block, layout.tensor, layout.weights, layout.stages, *[2] * directions)
    return sum(2 * choose_buffer_mib(size) << 20 for size in sizes if size > 1)


def _estimate_exchange(profile: BlockProfile, mesh: Mesh, stages: StageRanges) -> int:
    """Return the buffers for the weights and gradients that pass between the ranks of a weight sharding group."""
    if mesh.layout.weights == 1:
        return 0
    weight_shards = profile.get_weight_shards(mesh, stages)
    if profile.is_on_device:
        return estimate_exchange_bytes(profile.trace, weight_shards, mesh, DEVICE_STAGING_BYTES)
    bounce_buffers = (mesh.layout.weights - 1) * BOUNCE_BYTES
    return estimate_exchange_bytes(profile.trace, weight_shards, mesh, HOST_STAGING_BYTES) + bounce_buffers


def estimate_resharding(profile: BlockProfile, *placements: tuple[Mesh, StageRanges]) -> int:
    """Return the RSS of a rank that holds the state of several layouts at once, without gradients."""
    weights: dict[str, int] = {}
    optimizer: dict[str, int] = {}
    for mesh, stages in placements:
        held = _list_weights(profile, mesh, stages)
        weights |= held
        optimizer |= _list_optimizer_state(profile, mesh, held)
    activations = _estimate_activations(profile, *placements[0], range(1), has_gradients=False)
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
    """Return the bytes of each parameter in a rank's state."""
    used = _list_used_weights(profile, mesh, stages)
    if mesh.layout.weights == 1:
        return used
    weight_shards = profile.get_weight_shards(mesh, stages)
    return {name: size for name, size in used.items() if weight_shards.is_held(name, mesh.weight_rank)}


def _list_used_weights(profile: BlockProfile, mesh: Mesh, stages: StageRanges) -> dict[str, int]:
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
    profile: BlockProfile, mesh: Mesh, stages: StageRanges, micro_batches: range, *, has_gradients: bool = True
) -> int:
    """Simulate the schedule, and return the high-water mark of saved activations and of one block's temporaries."""
    trace = profile.trace
    layout = mesh.layout
    remote = get_remote_share(profile.trace, mesh)
    used = _list_used_weights(profile, mesh, stages) if has_gradients else {}
    is_gathered = layout.weights > 1
    runs = [_estimate_pass(trace, stages[stage], remote, used, is_gathered) for stage in mesh.virtual_stages]
    rounds = len(micro_batches[:: layout.weights])
    peaks = (
        runs[run][1] + sum(count * saved for count, (saved, _) in zip(counts, runs, strict=True))
        for run, *counts in _count_in_flight(layout.schedule, layout.stages, mesh.stage, rounds)
    )
    # The outputs that recomputation keeps are NumPy's copies, so they cannot reuse the pool's pages.
    kept = sum(_count_outputs(call, remote) for call in _list_calls(trace, mesh, stages) if call.cost.is_recomputed)
    return max([profile.process.pool + kept, *peaks])


def _count_outputs(call: BlockCall, remote: float) -> int:
    """Return the bytes of a call's outputs on one tensor-parallel rank."""
    return round(sum(call.output_bytes) * (1 - remote if call.cost.is_split else 1))


def _estimate_pass(
    trace: Trace, calls: tuple[int, int], remote: float, used: Mapping[str, int], is_gathered: bool
) -> tuple[int, int]:
    """Return the bytes that one micro-batch keeps between its passes through a stage, and its peak."""
    saved = 0
    peak = 0
    for call in trace.calls[slice(*calls)]:
        cost = call.cost
        others = (trace.parameters[name] for name in call.parameters if name not in used)
        remote_saved = round(remote * cost.partitioned_bytes)
        # A partition's gradients replace its activations, so the peak includes only the larger of the two.
        remote_peak = max(remote_saved, sum(info.nbytes for info in others if info.is_trained))
        if is_gathered and call.index < len(trace.calls) - 1:
            # The trace has measured the 16-bit copies of the weights, which the gather buffers replace.
            infos = (trace.parameters[name] for name in call.parameters if name in used)
            casts = sum(info.gathered_bytes for info in infos if info.is_cast)
            remote_saved = min(cost.saved_bytes, remote_saved + casts)
            remote_peak += casts
        saved += cost.argument_bytes
        peak = max(peak, saved + max(cost.peak_bytes - remote_peak, cost.saved_bytes - remote_saved))
        saved += _count_outputs(call, remote) if cost.is_recomputed else cost.saved_bytes - remote_saved
    return saved, max(saved, peak)
