"""Rank startup for `execution: graph`: builds the whole model, and keeps this rank's stages and partitions."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import CodeType

from workers.collectives.tensor_parallel import TensorParallelGroup
from workers.common.errors import ProgramError
from workers.common.messages.reason import NOTHING, Reason
from workers.common.wire.activity import ActivityPage
from workers.common.wire.protocol import Work
from workers.compute.cells.modes import settle_modes
from workers.compute.cells.parameters import get_root_cells
from workers.compute.cells.precision import add_boundary_casts
from workers.compute.checks.batch_statistics import check_single_sample
from workers.compute.checks.loss_check import check_invariance, check_loss, find_non_finite_buffers, settle_loss_forms
from workers.compute.checks.probe import mark_corrections, probe
from workers.compute.checks.python_semantics import PythonCheck, list_functions
from workers.compute.device.trials import naming_trial
from workers.compute.engine.evaluation import warm_up_metrics
from workers.compute.engine.side_effects import describe_python_state, read_numeric_attributes
from workers.compute.engine.step import Step
from workers.compute.graph.construction import create_graph_executor, plan_stages
from workers.compute.graph.executor import GraphExecutor
from workers.compute.loading.building import refuse_free_gradients
from workers.compute.loading.pretrained import find_file_sources, load_parameters
from workers.compute.loading.recomputing import recompute
from workers.compute.loading.rewriting import slice_marked
from workers.compute.optimizers.lazy_rows import has_lazy_rows
from workers.compute.optimizers.search import OptimizerSearch
from workers.compute.optimizers.unsharded import UnshardedNetwork
from workers.compute.tensor_parallel.sums import drop_remote_partitions, refuse_tied
from workers.memory.admission import check_graph_rank
from workers.memory.system import read_node_memory
from workers.numerics.flat_buffer import Floats
from workers.numerics.mesh import Mesh
from workers.numerics.state import State
from workers.program import Program, evaluates_loss
from workers.rank.preparation.loading import Prepared, assemble, explaining_pass, load_program


def prepare_graph(work: Work, zeros: Callable[[int], Floats], *, for_planning: bool) -> Prepared:
    """Build and partition the program. Its graphs are compiled by the probe."""
    mesh = Mesh(work.layout, work.mesh_position)
    tp_group = TensorParallelGroup(work.layout.tensor, mesh.tensor_rank, zeros, mesh.get_speeds(mesh.stage))
    loaded = load_program(work, tp_group)
    program = loaded.program
    feed = loaded.feed
    sampling = loaded.sampling
    loaded.notes.extend(settle_modes(get_root_cells(program)))
    refuse_tied(program.network)
    refuse_free_gradients(program, work.layout)
    pretrained = find_file_sources(program)
    unsharded = UnshardedNetwork(program)
    program = drop_remote_partitions(program)
    load_parameters(program, pretrained)
    if marked := loaded.hooks.marked:
        batch = feed.fetch(sampling.ids(0, 0), 0).arrays
        loaded.notes.extend(slice_marked(program, marked, batch, tp_group, unties=work.legacy_numerics))
    recompute(program.network, work.recompute)
    program = add_boundary_casts(program, work.precision)
    stages = plan_stages(work, program, feed, sampling)
    functions = list_functions(program) if work.layout.stages > 1 else []
    executor = create_graph_executor(program, unsharded, mesh, stages, work.precision, tp_group)
    run_probe = partial(_probe_and_check, work, functions)
    prepared = assemble(loaded, executor, tp_group, loaded.read_numeric_class(), run_probe)
    _check_memory(prepared, work)
    obstacle = OptimizerSearch(program, unsharded).find_obstacle() if for_planning else ""
    return replace(prepared, sharding_obstacle=obstacle)


def _check_memory(prepared: Prepared, work: Work) -> None:
    """Refuse a rank that cannot fit its node. Exceeding `resources.memory` is only a warning: such jobs run."""
    if work.device != "cpu":
        return
    state_bytes = sum(array.nbytes for array in prepared.state.arrays.values())
    gradient_bytes = prepared.step.model.reduced.nbytes
    if not work.memory.is_admitted:
        refusal = check_graph_rank(state_bytes, gradient_bytes, read_node_memory())
        if refusal:
            raise ProgramError(refusal)
    if work.memory.limit:
        warning = check_graph_rank(state_bytes, gradient_bytes, work.memory.limit)
        if warning:
            prepared.notes.append(warning)


def _probe_and_check(
    work: Work, functions: Sequence[CodeType], prepared: Prepared, page: ActivityPage
) -> dict[str, str]:
    # A joining rank skips the checks: the running ranks have done them and are waiting.
    checks_loss = not work.is_newcomer and work.layout.stages == 1
    # It does compare with Python, because it may record for the conformance check, or compile a later draw.
    python = PythonCheck(prepared.step, prepared.state, Path(work.code), functions)
    is_repeated = work.is_newcomer and work.memory.is_admitted
    defers_evaluation = is_repeated and _should_defer_evaluation(work, prepared.step.model.program, python)
    run_probe = partial(probe, is_repeated=is_repeated, defers_evaluation=defers_evaluation)
    with python.watching():
        digests = probe_graphs(prepared, page, Path(work.code), checks_loss=checks_loss, run_probe=run_probe)
    prepared.notes.extend(python.conclude(prepared.notes, is_default=work.is_execution_default))
    if checks_loss:
        notes = check_invariance(prepared.step, prepared.state)
        prepared.notes.extend(note for note in notes if note and note not in prepared.notes)
    if not work.is_newcomer:
        sampling = prepared.step.sampling
        find = partial(find_non_finite_buffers, prepared.step)
        is_fatal = work.anomaly.action == "fail"
        prepared.notes.extend(
            check_single_sample(sampling, sampling.steps_total(*work.duration), find, is_fatal=is_fatal)
        )
        engine = prepared.step
        prepared.notes.extend(warm_up_metrics(engine.evaluate, engine.model.program, work.shard_batch, work.monitor))
        engine.drop_metrics()
    return digests


def _should_defer_evaluation(work: Work, program: Program, python: PythonCheck) -> bool:
    """Return whether a joining rank compiles the evaluation only when it runs.

    All ranks wait for that compilation, so it pays only if the job evaluates at its end alone. No result may depend on
    the order of the compilations: they must not draw numbers, change Python state or show how the loss is read.
    """
    is_periodic = bool(work.evaluate_every) or work.monitor is not None
    if program.evaluate is None or is_periodic or work.device != "cpu":  # a device could lack the memory later
        return False
    return not evaluates_loss(program.evaluate) and not python.may_depend_on_order()


def probe_graphs(
    prepared: Prepared,
    page: ActivityPage,
    code: Path = Path(),
    *,
    checks_loss: bool = True,
    run_probe: Callable[[Step, State, ActivityPage], tuple[dict[str, str], list[str]]] = probe,
) -> dict[str, str]:
    """Compile the graphs, and run the reproducibility probe."""
    engine = prepared.step
    model = prepared.step.model
    assert isinstance(engine.executor, GraphExecutor)
    trial = NOTHING if engine.executor.stages[-1].stage.is_first else Reason.of("trial_generated_inputs")
    with naming_trial(trial), explaining_pass(code, lambda: engine.last_batch, engine.sampling.shard_batch):
        attributes = read_numeric_attributes(model.program.network)
        digests, notes = run_probe(engine, prepared.state, page)
        notes += describe_python_state(attributes, read_numeric_attributes(model.program.network))
        notes += [note for form in settle_loss_forms(engine, prepared.state) for note in form.notes]
        if model.network.has_misread_weight:  # the first graphs took a returned scalar for the loss weight
            engine.executor.reset_graphs()
            model.reduced.fill(0)  # a weight of 0 leaves NaN in the padding
            digests, _ = run_probe(engine, prepared.state, page)
        if checks_loss:
            notes += check_loss(engine, prepared.state)
    prepared.notes.extend(filter(None, dict.fromkeys(notes)))
    return mark_corrections(digests, model, has_lazy_rows=has_lazy_rows(model.optimizer, model.network.sparse_tables))
