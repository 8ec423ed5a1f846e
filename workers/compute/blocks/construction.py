"""Construction of a rank's block executor. The program is traced once; another layout needs no recompilation."""

import logging
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from typing import Any

import msgspec

from workers.collectives.tensor_parallel import TensorParallelGroup
from workers.collectives.tied import TiedWeight
from workers.common.collector import pause_collector
from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.common.wire.protocol import Work
from workers.compute.blocks.boundaries import find_boundaries
from workers.compute.blocks.dependencies import DependencyFinder
from workers.compute.blocks.executor import BlockExecutor, VirtualStage
from workers.compute.blocks.forward import MAX_WATCHED_SIZE, BlockNetwork
from workers.compute.blocks.memory import ParameterStore, generate_values
from workers.compute.blocks.sharded import ShardedExecutor
from workers.compute.blocks.structure import Structure
from workers.compute.blocks.tracing import (
    Example,
    LossPass,
    Traced,
    generate_weights,
    run_trace,
    substituting_weights,
    trace_network,
)
from workers.compute.blocks.upcasting import select_half_storage
from workers.compute.cells.loss_form import Returned, perturb
from workers.compute.cells.parameters import buffers, set_trained
from workers.compute.device.runtime import is_cpu_target
from workers.compute.engine.executor import MicroBatch
from workers.compute.engine.model import Model
from workers.compute.engine.network import Network
from workers.compute.internals.autograd import check_autograd
from workers.compute.internals.cells import sharing_load_operator
from workers.compute.internals.memory_pool import enlarge_pool_blocks
from workers.compute.loading.initialization import InitialWeights
from workers.compute.loading.recomputing import find_recomputed
from workers.compute.operators.grouped import list_frozen_stacks
from workers.compute.optimizers.eager.sharder import OptimizerSharder
from workers.compute.optimizers.unsharded import UnshardedNetwork
from workers.compute.rng.substitution import replace_eager_operators
from workers.compute.tensor_parallel.vocabulary import TablePartition
from workers.memory.system import read_reservable_memory
from workers.numerics.mesh import Mesh
from workers.numerics.placement import Partition, Trace, Use, mark_outer, order_calls, place_parameters
from workers.numerics.stage_partition import StageRanges
from workers.numerics.state import Array
from workers.numerics.weight_sharding import WeightShards, find_unscheduled, shard_weights
from workers.program import Program

Table = Mapping[str, Sequence[Use]]
log = logging.getLogger(__name__)


class BlockProgram:
    """A built program without memory for its weights. Call `trace` before `create_executor`."""

    traced: Traced

    def __init__(self, program: Program, work: Work) -> None:
        check_autograd()
        if is_cpu_target():
            enlarge_pool_blocks(read_reservable_memory())
        program.network.check_names_and_refresh_name()
        self._initial: InitialWeights | None = InitialWeights(program, work.seed)
        self.initial_bytes = self._initial.nbytes
        unsharded = UnshardedNetwork(program)
        network = Network(program)
        replace_eager_operators(network.shared_generators)
        network.set_train()
        keys = {cell.key.name: cell.key for cell in network.generators}
        own = {item.name: item for item in network.list_parameters()}
        store = ParameterStore({item.name: item for item in program.extra_state} | own | keys)
        self._replicated = store.parameters.keys() - own.keys()
        declared = frozenset(item.parameter.name for item in buffers(network.roots, program))
        structure = Structure(network, find_recomputed(program.network, work.recompute))
        precision = work.precision
        if work.device == "cpu" and precision.compute == "bf16":  # the CPU kernels round, so all tensors are float32
            precision = msgspec.structs.replace(precision, compute="fp32")
        self.blocks = BlockNetwork(
            network, structure, store, declared, frozenset(keys), work.seed, precision, work.execution == "blocks"
        )
        self._dependencies = DependencyFinder(self.blocks)
        self._allocate(self._replicated)
        self.optimizers = OptimizerSharder(program, unsharded)
        for name, item in store.parameters.items():
            set_trained(item, name in self.optimizers.trained)
        with sharing_load_operator(), pause_collector():  # each storage is a parameter
            self._select_half_storage(self._initial)
        store.stacks = list_frozen_stacks(structure.cells)

    def trace(self, arrays: Sequence[Array]) -> None:
        """Trace the first micro-batch."""
        assert self._initial is not None
        batch = MicroBatch((self.blocks.seed, 0, 0), len(arrays[0]), arrays)
        with self.blocks.starting():
            self.traced = trace_network(self.blocks, batch, generate_weights(self.blocks, self._initial.fill))
        self._add_dependencies(batch, self.traced.examples)

    def measure_loss(self, arrays: Sequence[Array], nudge: float, *, is_training: bool, key: int = 0) -> Returned:
        """Return what the loss returns for a batch, with perturbed weights unless `nudge` is 0."""
        weights = dict(self.traced.weights)
        trained = sorted(self.optimizers.trained, key=lambda name: (weights[name].size, name))
        perturbed = trained if nudge else []
        for number, name in enumerate(perturbed, 1):
            if number == 1 or weights[name].size <= MAX_WATCHED_SIZE:
                weights[name] = perturb(weights[name], nudge)
            else:  # a perturbed copy would take memory
                weights[name] = generate_values(weights[name].shape, weights[name].dtype, -number)
        forward = LossPass(self.blocks, MicroBatch((self.blocks.seed, -1, key), len(arrays[0]), arrays))
        with substituting_weights(self.blocks, weights), self.blocks.network.isolating_samples(is_training=is_training):
            try:
                forward.run()
            finally:
                self.blocks.store.reattach(())
        return forward.returned

    def find_non_finite_buffers(self, arrays: Sequence[Array]) -> set[str]:
        """Return the buffers that a training pass makes non-finite."""
        batch = MicroBatch((self.blocks.seed, 0, 0), len(arrays[0]), arrays)
        if not self.blocks.buffers:
            return set()
        return run_trace(self.blocks, batch, self.traced.weights).non_finite_buffers

    def warm_up(self, arrays: Sequence[Array], *, is_training: bool) -> list[float]:
        """Compile for a batch, and return its loss and weight or its sums."""
        batch = MicroBatch((self.blocks.seed, 0 if is_training else -1, 0), len(arrays[0]), arrays)
        with self.blocks.starting():
            tracing = run_trace(self.blocks, batch, self.traced.weights)
        self._add_dependencies(batch, tracing.examples)
        calls = ((record.block, [name for name, _ in record.uses]) for record in tracing.tape.records)
        trace = mark_outer(self.traced.trace, tracing.outer_uses)
        self.traced = replace(self.traced, trace=mark_outer(trace, find_unscheduled(trace, calls)))
        if not is_training:
            self.traced = replace(self.traced, evaluation_examples=tuple(tracing.examples))
        return [float(item.array.item()) for item in tracing.results]

    def evaluate(
        self, arrays: Sequence[Array], number: int, keep_outputs: Callable[[Any], None] | None, samples: int
    ) -> list[float]:
        """Evaluate a batch on the trace's weights. See PassRunner.evaluate."""
        batch = MicroBatch((self.blocks.seed, -1, number), samples, arrays, keep_outputs=keep_outputs)
        return [float(item.array.item()) for item in run_trace(self.blocks, batch, self.traced.weights).results]

    def create_executor(
        self, mesh: Mesh, ranges: StageRanges, tp_group: TensorParallelGroup, previous: Model | None
    ) -> BlockExecutor:
        """Return a rank's executor. Raises ProgramError if the program does not support the layout.

        The first one gets the initial weights. A later one shares memory with `previous`, and must receive the rest.
        """
        blocks = self.blocks
        full_table = place_parameters(self.traced.trace, ranges)
        boundaries = [*find_boundaries(blocks, self.traced, ranges, full_table), None]
        table = self._select_partitions(full_table, mesh, tp_group)
        sharding = self._shard_weights(mesh, ranges, tp_group)
        stages = []
        for run, stage in enumerate(mesh.virtual_stages):
            slots = dict(_list_slots(table, stage))
            used_by_stage = dict(_list_slots(full_table, stage))  # on any tensor-parallel rank
            held_later = (name for name in blocks.buffers if name in table and table[name][-1].stage > stage)
            stages.append(
                VirtualStage(
                    calls=range(*ranges[stage]) if len(ranges) > 1 else None,
                    receives=boundaries[stage] or (),
                    sends=boundaries[stage + 1],
                    parameters=frozenset(slots),
                    slots={name: each for name, each in slots.items() if name in self.optimizers.trained},
                    remote=frozenset(full_table.keys() - used_by_stage.keys()),
                    later_buffers=frozenset(held_later),
                    windowed=() if sharding is None else sharding.schedules[run].windowed,
                )
            )
        cast = frozenset() if sharding is None else self._cast_weights
        used = (name for name in table if any(name in stage.parameters for stage in stages))
        names = [name for name in used if sharding is None or sharding.is_held(name, mesh.weight_rank)]
        self._allocate(names)
        self._initial = None  # frees the values that `build` made
        held = [blocks.store.parameters[name] for name in names]
        update = self.optimizers.shard(mesh, held, None if previous is None else previous.update)
        shared = (name for name in table if name in self.optimizers.trained or name in blocks.buffers)
        in_pipeline = (name for name in shared if sharding is None or sharding.is_held(name, mesh.weight_rank))
        tied = [_tie(name, table[name], mesh.layout.stages) for name in in_pipeline if len(table[name]) > 1]
        model = Model(blocks.network, held, update, mesh, blocks.precision, tp_group.zeros, tied, previous)
        arguments = model, blocks, self.traced, stages, tp_group, self._dependencies.saves_buffers
        if sharding is None:
            return BlockExecutor(*arguments)
        # A fixed loss scale multiplies each micro-batch's gradient, which is then no bfloat16 value.
        return ShardedExecutor(sharding, () if model.scales_mean else cast, *arguments)

    def release_except(self, model: Model) -> None:
        """Free the weights and the optimizer state of all other executors."""
        self.blocks.store.retain({*model.weight_names(), *self._replicated})
        self.optimizers.release_except(model.update)

    def _shard_weights(self, mesh: Mesh, ranges: StageRanges, tp_group: TensorParallelGroup) -> WeightShards | None:
        trace = self.traced.trace
        if mesh.layout.weights == 1:
            return None
        if trace.weights_obstacle:
            raise ProgramError(trace.weights_obstacle)
        return shard_weights(trace, ranges, mesh, _list_partitions(trace, tp_group), self.optimizers.state_bytes)

    @cached_property
    def _cast_weights(self) -> frozenset[str]:
        """The weights that are gathered in bfloat16. There are none unless that changes no bit of the trace."""
        traced = self.traced
        names = frozenset(name for name, info in traced.trace.parameters.items() if info.is_cast and not info.is_outer)
        if not names or run_trace(self.blocks, traced.batch, traced.weights, names).digest.hexdigest() == traced.digest:
            return names
        log.info("weights are gathered in float32, because gathering them in bfloat16 would change the results")
        return frozenset()

    def _select_half_storage(self, initial: InitialWeights) -> None:
        blocks = self.blocks
        changing = {*blocks.buffers, *(item.name for item in blocks.network.program.extra_state)}
        for each in [*select_half_storage(blocks.structure, initial.get_file_dtype, blocks.precision.compute)]:
            if each.name not in changing:
                blocks.store.use_half_storage(each.name, each.stored_type, each.read_type)
        for cell in blocks.structure.cells:
            if isinstance(cell, TablePartition) and cell.weight.name in blocks.store.half_stored:
                # A graph would need the whole table in float32.
                cell.has_half_storage = True
                cell.muster_eager = True

    def _add_dependencies(self, batch: MicroBatch, examples: Sequence[Example]) -> None:
        self.traced = replace(self.traced, trace=order_calls(self._dependencies.amend(self.traced, batch, examples)))

    def _allocate(self, names: Collection[str]) -> None:
        store = self.blocks.store
        store.allocate(names)
        if self._initial is not None:
            filled = (name for name in names if name not in self.blocks.keys)
            self._initial.fill_all([(store.parameters[name], store.arrays[name]) for name in filled])

    def _select_partitions(self, table: Table, mesh: Mesh, tp_group: TensorParallelGroup) -> Table:
        """Return the rows of the parameters that this tensor-parallel rank holds in any stage."""
        trace = self.traced.trace
        tensor = mesh.layout.tensor
        is_partitioned = tensor > 1 and bool(trace.partition_counts)
        if is_partitioned and trace.tensor_obstacle:
            raise ProgramError(trace.tensor_obstacle)
        fewest = min(trace.partition_counts, default=tensor)
        if fewest < tensor:
            raise ProgramError(Reason.of("refused_few_parts", parts=fewest, tensor=tensor))
        local = {None, *_list_partitions(trace, tp_group)}  # None stands for a replicated parameter
        for name, uses in table.items():
            speeds = {mesh.get_speeds(use.stage % mesh.layout.stages) for use in uses}
            is_split = tensor > 1 and trace.parameters[name].partition
            if is_split and len(speeds) > 1:
                raise ProgramError(Reason.of("blocks_tied_speeds", name=name))
        return {name: uses for name, uses in table.items() if trace.parameters[name].partition in local}


def _list_partitions(trace: Trace, tp_group: TensorParallelGroup) -> set[Partition]:
    return {(index, count) for count in trace.partition_counts for index in range(*tp_group.parts(count))}


def _tie(name: str, uses: Sequence[Use], ranks: int) -> TiedWeight:
    own = tuple((use.slot, use.stage % ranks) for use in uses if not use.is_copy)
    copies = tuple((use.slot, use.stage % ranks) for use in uses if use.is_copy)
    return TiedWeight(name, own, copies)


def _list_slots(table: Table, stage: int) -> Iterator[tuple[str, dict[str, str]]]:
    for name, uses in table.items():
        if slots := {use.block: use.slot for use in uses if use.stage == stage}:
            yield name, slots
