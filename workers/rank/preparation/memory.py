"""A rank's memory planning: measures the traced program, chooses stage boundaries and refuses what cannot fit."""

import gc
from dataclasses import replace
from functools import cached_property
from pathlib import Path

import msgspec

from workers.common.errors import ProgramError, RestartRequired, StorageError
from workers.common.messages.reason import Reason
from workers.common.storage.checkpoints.lineage import folder
from workers.common.storage.retrying import open_job_storage
from workers.common.wire.hccl import list_peer_speeds
from workers.common.wire.protocol import Layout, MemoryBudget, Work
from workers.compute.blocks.construction import BlockProgram
from workers.compute.device.runtime import get_device, is_cpu_target
from workers.compute.internals.memory_pool import HIGH_WATER_MARK, USED, read_pool
from workers.data.rollouts import Rollouts
from workers.memory.admission import HostMemory, check_device_layout, check_layout, check_resharding
from workers.memory.estimate import BlockProfile, ProcessMemory, choose_hccl_scope, list_hccl_counts, list_hccl_ranks
from workers.memory.fitting import fit_stages
from workers.memory.heap import add_heap_growth
from workers.memory.system import measure_mapped_data, read_counters, read_node_memory
from workers.numerics.mesh import Mesh
from workers.numerics.stage_partition import StageRanges
from workers.rollouts.memory import measure_rollouts


class MemoryPlanner:
    """Create it after the trace, before any weights are allocated.

    `has_mixed_sizes` says whether some micro-batches have fewer tokens than the traced one.
    """

    def __init__(self, program: BlockProgram, work: Work, *, has_mixed_sizes: bool = False) -> None:
        self._program = program
        self._work = work
        self._node_bytes = read_node_memory()
        process = _measure_process(program.initial_bytes)
        limit = work.memory.limit or self._node_bytes
        self._process_bytes = process.resident - process.shared
        self.device_bytes = 0
        if work.device != "cpu":  # stage boundaries then follow the device's memory
            limit = int(get_device(work.device).read_memory() * work.device_share)
            self.device_bytes = limit
            process = _measure_device()
        is_ascend = work.device == "npu" and not is_cpu_target()
        dataset = program.blocks.network.program.dataset
        global_batch = work.shards * work.shard_batch
        self.profile = BlockProfile(
            add_heap_growth(program.traced.trace) if has_mixed_sizes else program.traced.trace,
            program.optimizers.state_bytes,
            process,
            work.shards,
            limit,
            work.precision.is_one_bit,
            is_on_device=work.device != "cpu",
            hccl_scope=choose_hccl_scope(work),
            has_resident_gradients=is_ascend,
            has_half_sums=is_ascend and work.precision.gradients == "bf16",
            hccl_ranks=list_hccl_ranks(work),
            hccl_counts=list_hccl_counts(work),
            hccl_speeds=list_peer_speeds(work.hccl),
            rollouts=measure_rollouts(dataset, program, global_batch) if isinstance(dataset, Rollouts) else None,
            group_size=work.accumulation_group_size,
        )

    def place(self, mesh: Mesh, active: Mesh | None) -> StageRanges:
        """Return the stage boundaries for a start, or for a live change from `active`.

        Raises ProgramError if the layout cannot fit, and RestartRequired if only the live change cannot.
        """
        is_pipelined = any(each is not None and each.layout.stages > 1 for each in (mesh, active))
        profile = self._agreed_profile if is_pipelined else self.profile
        budget = self._work.memory
        if active is not None:  # the job may have shrunk since this rank started
            budget = msgspec.structs.replace(budget, node_ranks=min(budget.node_ranks, mesh.layout.ranks))
        needs_admission = active is not None or not budget.is_admitted
        if needs_admission:
            why = self._check_layout(profile, mesh, budget)
            if why:
                raise ProgramError(why)
        budget = msgspec.structs.replace(budget, limit=self.device_bytes or budget.limit)
        if active is not None:
            why = check_resharding(profile, active, mesh, budget, self._node_bytes)
            if why:
                raise RestartRequired(why)
        return fit_stages(profile, mesh.layout)

    def count_joint_tokens(self, mesh: Mesh, most: int) -> int:
        """Return the tokens of a joint pass, up to `most`, for which twice the activations would be admitted."""
        traced = self._program.traced.batch.arrays[0].size
        factor = 1
        while factor * traced < most and self._admits_activations(mesh, 4 * factor):
            factor *= 2
        return min(factor * traced, most)

    def _admits_activations(self, mesh: Mesh, factor: int) -> bool:
        calls = []
        for call in self.profile.trace.calls:
            cost = replace(call.cost, saved_bytes=factor * call.cost.saved_bytes)
            calls.append(replace(call, cost=replace(cost, peak_bytes=factor * cost.peak_bytes)))
        profile = replace(self.profile, trace=replace(self.profile.trace, calls=tuple(calls)))
        return not check_layout(profile, mesh, self._work.memory, self._node_bytes, lambda layout: False)

    @cached_property
    def sharding_obstacle(self) -> str:
        """Why the program supports data parallelism only, or ""."""
        if self._program.optimizers.program.on_gradients is not None:
            return Reason.of("heard_optimizer_on_gradients")
        return self._program.optimizers.search.find_obstacle()

    def _check_layout(self, profile: BlockProfile, mesh: Mesh, budget: MemoryBudget) -> Reason | None:
        if not self.device_bytes:
            return check_layout(profile, mesh, budget, self._node_bytes, self._is_supported)
        host = HostMemory(budget.limit or self._node_bytes // budget.node_ranks, self._process_bytes)
        profile = replace(profile, limit=self.device_bytes)
        return check_device_layout(profile, mesh.layout, budget, self._work.device, host, self._is_supported)

    def _is_supported(self, layout: Layout) -> bool:
        return layout.ranks == 1 or not self.sharding_obstacle

    @cached_property
    def _agreed_profile(self) -> BlockProfile:
        """The measurements of the first rank that stored its own, so that all ranks choose equal boundaries."""
        storage = open_job_storage(self._work.storage)
        key = f"{folder(self._work.job)}/block-profile.json"
        if (stored := storage.read(key)) is None:
            storage.put(key, self.profile.to_json().encode())
            stored = storage.read(key)
        if stored is None:
            raise StorageError(Reason.of("refused_cut_gone", key=key))
        first = BlockProfile.from_json(stored)
        trace = self.profile.trace
        pairs = zip(trace.calls, first.trace.calls, strict=True)
        calls = tuple(replace(own, seconds=other.seconds, cost=other.cost) for own, other in pairs)
        agreed = replace(self.profile, process=first.process, limit=first.limit, hccl_scope=first.hccl_scope)
        agreed = replace(agreed, hccl_ranks=first.hccl_ranks, hccl_counts=first.hccl_counts)
        return replace(agreed, trace=replace(trace, calls=calls))


def _measure_device() -> ProcessMemory:
    if is_cpu_target():  # a simulated accelerator
        return ProcessMemory(0)
    gc.collect()  # the trace's passes have reference cycles, which keep their outputs
    return ProcessMemory(read_pool(USED), peak=read_pool(HIGH_WATER_MARK))


def _measure_process(initial_bytes: int) -> ProcessMemory:
    status = read_counters(Path("/proc/self/status"))
    pool = read_pool(HIGH_WATER_MARK) if is_cpu_target() else 0
    mapped = min(measure_mapped_data(), status.get("RssFile", 0))
    libraries = status.get("RssFile", 0) - mapped
    resident = max(libraries, status["VmRSS"] - mapped - pool - initial_bytes)
    return ProcessMemory(resident, libraries, pool, max(0, status.get("VmHWM", 0) - mapped), initial_bytes)
