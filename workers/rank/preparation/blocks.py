"""Rank startup for `execution: blocks` and `eager`: traces the model, and allocates only this rank's parameters."""

# ruff: noqa: E402
from workers.rank.late_imports import require_same_release

require_same_release()  # before the other imports, which could fail

import gc
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np
from msgspec.structs import replace as replace_fields

from workers.collectives.tensor_parallel import TensorParallelGroup
from workers.common.errors import ProgramError
from workers.common.messages.reason import NOTHING, Reason
from workers.common.wire.activity import ActivityPage
from workers.common.wire.progress import STARTUP
from workers.common.wire.protocol import Work
from workers.compute.blocks.construction import BlockProgram
from workers.compute.blocks.custom_gradients import may_correct_later_steps
from workers.compute.blocks.sharded import ShardedExecutor
from workers.compute.blocks.tracing import has_generated_weights
from workers.compute.cells.loss_form import Returned, settle_form
from workers.compute.cells.modes import settle_modes
from workers.compute.cells.parameters import get_root_cells
from workers.compute.checks.batch_statistics import check_single_sample
from workers.compute.checks.loss_invariance import NUDGE, check_reduction, check_row_order
from workers.compute.checks.probe import mark_corrections
from workers.compute.device.trials import naming_trial
from workers.compute.engine.evaluation import (
    batches_of_each_size,
    check_sums,
    explaining_missing_loss,
    list_trials,
    warm_up_metrics,
)
from workers.compute.engine.notes import describe_fallbacks
from workers.compute.loading.building import refuse_free_gradients
from workers.compute.optimizers.eager.probe import probe_optimizer
from workers.compute.optimizers.lazy_rows import has_lazy_rows
from workers.data.rollouts import Rollouts
from workers.numerics.flat_buffer import Floats
from workers.numerics.mesh import Mesh
from workers.numerics.sampling import Ids
from workers.numerics.square_sums import BLOCK
from workers.numerics.stage_partition import StageRanges
from workers.numerics.state import Array
from workers.rank.preparation.block_costs import store_cost_profile
from workers.rank.preparation.loading import Prepared, assemble, explaining_pass, load_program
from workers.rank.preparation.memory import MemoryPlanner


def prepare_blocks(work: Work, zeros: Callable[[int], Floats]) -> Prepared:
    """Build, trace and place the program."""
    partitioner = BlockPartitioner(work, zeros)
    mesh = Mesh(work.layout, work.mesh_position)
    if work.device != "cpu":  # `layout: auto` may be requested at any time, and no other process can use the device
        partitioner.admit(mesh)  # a layout that cannot fit is refused without waiting for the profile
        with STARTUP.track("checking"), partitioner.loaded.hooks.aside():
            store_cost_profile(work, partitioner.program, partitioner.memory)
    return partitioner.prepare(mesh)


class BlockPartitioner:
    """A traced program, which allocates no weights until `prepare` is called. See Partitioner."""

    def __init__(self, work: Work, zeros: Callable[[int], Floats]) -> None:
        self._work = work
        self._zeros = zeros
        self.loaded = load_program(work, TensorParallelGroup())
        if self.loaded.hooks.marked:
            raise ProgramError(Reason.of("blocks_slice", execution=work.execution))
        gc.freeze()  # MindSpore's compiler allocates enough objects to trigger full collections
        self.loaded.notes.extend(settle_modes(get_root_cells(self.loaded.program)))
        is_compiled = self.loaded.hooks.operators.cpu_kernels is None  # a graph cannot call the CPU kernels
        self.program = BlockProgram(
            self.loaded.program, work if is_compiled else replace_fields(work, execution="eager")
        )
        state = self.program.blocks.structure.state
        with STARTUP.track("checking"), self.loaded.hooks.aside(), state.reusing_snapshots():
            self._trace_training()
            self._trace_evaluation()
            self._settle_loss_forms()
            # Trace again if the first trace mistook a returned scalar for the loss weight.
            if self.program.blocks.network.has_misread_weight:
                self._trace_training()
                self._trace_evaluation()
            self._check_training()
            if not work.is_newcomer:  # the running ranks have tried the metrics
                notes = warm_up_metrics(self.program.evaluate, self.loaded.program, work.shard_batch, work.monitor)
                self.loaded.notes.extend(notes)
            self._numeric_class = self.loaded.read_numeric_class()
        self.loaded.notes.extend(describe_fallbacks(self.program.blocks.fallbacks))
        self._repeats_bprop = may_correct_later_steps(self.program.blocks.separated)  # later steps may add classes
        self.memory = MemoryPlanner(self.program, work, has_mixed_sizes=self._has_mixed_sizes())

    def admit(self, mesh: Mesh, active: Prepared | None = None) -> StageRanges:
        """Return a layout's stage boundaries. Raises as MemoryPlanner.place does, or if the program forbids it."""
        refuse_free_gradients(self.loaded.program, mesh.layout)
        return self.memory.place(mesh, None if active is None else active.step.model.mesh)

    def prepare(self, mesh: Mesh, active: Prepared | None = None) -> Prepared:
        """See Partitioner.prepare. Without `active`, the state gets its initial values."""
        stages = self.admit(mesh, active)
        tp_group = TensorParallelGroup(mesh.layout.tensor, mesh.tensor_rank, self._zeros, mesh.get_speeds(mesh.stage))
        previous = None if active is None else active.step.model
        with self.loaded.hooks.aside():  # its checks run the program's code
            executor = self.program.create_executor(mesh, stages, tp_group, previous)
        prepared = assemble(self.loaded, executor, tp_group, self._numeric_class, self._probe)
        prepared.step.warnings = self.program.blocks.warnings
        if isinstance(executor, ShardedExecutor):
            prepared.step.weight_exchange = executor.weight_exchange
        if kernels := self.loaded.hooks.cpu_kernels:
            prepared.step.model.hasher.list_block_squares = partial(kernels.list_block_squares, block=BLOCK)
        # A fixed loss scale has a divisor for each pass, which decides what underflows.
        if self._can_join_micro_batches(mesh) and not prepared.step.model.scales_mean:
            prepared.step.max_joint_tokens = self.memory.count_joint_tokens(mesh, self.loaded.hooks.max_joint_tokens)
        return replace(prepared, partitioner=self)

    def release_except(self, active: Prepared) -> None:
        """Free the tensors that the active partition does not use."""
        self.program.release_except(active.step.model)

    def _can_join_micro_batches(self, mesh: Mesh) -> bool:
        """Compression rounds each micro-batch's values, and the ranks of one model copy must make the same passes."""
        precision = self._work.precision
        is_compressed = precision.gradients != "fp32" or precision.activations != "fp32" or precision.is_one_bit
        has_whole_network = mesh.layout.tensor == mesh.layout.stages == mesh.layout.weights == 1
        adds_along_tree = not is_compressed and self._work.accumulation_group_size == 1
        return bool(self.loaded.hooks.joint_padding) and has_whole_network and adds_along_tree

    def _has_mixed_sizes(self) -> bool:
        """Return whether micro-batches differ in their lengths, or the last of an epoch in its samples."""
        program = self.loaded.program
        has_mixed_lengths = program.largest_sample is not None or isinstance(program.dataset, Rollouts)
        return has_mixed_lengths or len(self.loaded.sampling.list_ids_of_each_size()) > 1

    def _trace_training(self) -> None:
        loaded = self.loaded
        batches = loaded.sampling.list_ids_of_each_size()
        if (largest := loaded.program.largest_sample) is not None:
            if not 0 <= largest < loaded.feed.length:
                raise ProgramError(Reason.of("refused_largest_sample", index=largest, samples=loaded.feed.length))
            batches.insert(0, np.append(batches[0][1:], largest))
        first, *smaller = (loaded.feed.fetch(ids, 0).arrays for ids in batches)
        with self._explaining(first):
            self.program.trace(first)
        for arrays in smaller:
            with self._explaining(arrays):
                self.program.warm_up(arrays, is_training=True)

    def _trace_evaluation(self) -> None:
        if (evaluation := self.loaded.program.evaluate) is not None:
            batches = batches_of_each_size(self.loaded.program, self._work.shard_batch)
            for arrays, trial in zip(batches, list_trials(self.loaded.program, self._work.shard_batch), strict=True):
                with self._explaining(arrays, trial), explaining_missing_loss(self.loaded.program):
                    check_sums(evaluation, self.program.warm_up(arrays, is_training=False))
        elif isinstance(dataset := self.loaded.program.dataset, Rollouts) and dataset.evaluates_loss:
            arrays = self.loaded.feed.fetch(self.loaded.sampling.ids(0, 0), 0).arrays
            with self._explaining(arrays):
                self.program.warm_up(arrays, is_training=False)

    def _settle_loss_forms(self) -> None:
        sampling = self.loaded.sampling
        readers = self.program.blocks.network.loss_readers.items()
        forms = [settle_form(reader, partial(self._measure_loss, mode), sampling) for mode, reader in readers]
        self.loaded.notes.extend(dict.fromkeys(note for form in forms for note in form.notes))

    def _measure_loss(self, is_training: bool, ids: Ids, repeats: int, nudge: float) -> Returned:
        return self.program.measure_loss(self._fetch(np.tile(ids, repeats)), nudge, is_training=is_training)

    def _check_training(self) -> None:
        loaded = self.loaded
        if not self._work.is_newcomer:
            self._check_invariance()
        if logs := self.program.traced.logs:
            loaded.notes.append(Reason.of("heard_note_logs", names=logs))
        notes = check_single_sample(
            loaded.sampling,
            loaded.sampling.steps_total(*self._work.duration),
            lambda ids: self.program.find_non_finite_buffers(self._fetch(ids)),
            is_fatal=self._work.anomaly.action == "fail",
        )
        loaded.notes.extend(notes)

    def _check_invariance(self) -> None:
        def compute(arrays: Sequence[Array], key: int) -> float:
            return self.program.measure_loss(arrays, NUDGE, is_training=True, key=key).first

        loaded = self.loaded
        reduction = check_reduction(self.program.blocks.network, loaded.feed, loaded.sampling, compute)
        order = check_row_order(loaded.feed, loaded.sampling, self._work.precision, [compute])
        loaded.notes.extend(filter(None, (reduction, order)))

    def _fetch(self, ids: Ids) -> Sequence[Array]:
        return self.loaded.feed.fetch(ids, 0).arrays

    @contextmanager
    def _explaining(self, arrays: Sequence[Array], trial: Reason = NOTHING) -> Iterator[None]:
        if not trial and has_generated_weights(self.program.blocks):
            trial = Reason.of("trial_generated_weights")
        with naming_trial(trial), explaining_pass(Path(self._work.code), lambda: arrays, self._work.shard_batch):
            yield

    def _probe(self, prepared: Prepared, page: ActivityPage) -> dict[str, str]:
        """Return digests that do not depend on the layout."""
        update = probe_optimizer(self.program.optimizers, lambda: prepared.step.model.reseed(self._work.seed, 0, -1))
        is_lazy = has_lazy_rows(self.program.optimizers.search.whole, self.program.blocks.network.sparse_tables)
        digests = {"gradient": self.program.traced.digest, "result": update}
        return mark_corrections(digests, prepared.step.model, has_lazy_rows=is_lazy, repeats_bprop=self._repeats_bprop)
