"""Detection of programs that graph mode would not train as their Python code does, by watching and by trial runs.

The compiler turns random draws into constants and drops many side effects, and no other rank or checkpoint sees those
that it keeps. Only a program whose source may have such effects runs as Python, after its graphs have been compiled.

The conformance check cannot find these cases, because a rare draw or a counter has no effect in the steps that it
compares. No number of trial values shows that nothing depends on a counter, so its flow is read from the source.

A dropped or changed effect is found if, on perturbed weights, the first micro-batch's loss or a stage's output differs
from Python's by more than 0.005%, or 3% in 16 bits and on accelerators, and by more than rounding errors explain.
"""

import logging
import math
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from types import CodeType
from typing import Any
from unittest.mock import patch

import numpy as np
from mindspore import Tensor, nn

from workers.common.errors import ProgramError, WorkerError
from workers.common.messages.codes import Code
from workers.common.messages.reason import NOTHING, Reason, kind_of
from workers.compute.blocks.carried_state import DISTANT_PASS, extrapolate, find_counters
from workers.compute.blocks.python_state import Change, Opaque, PythonState, join_names
from workers.compute.blocks.reachable import MAX_COPIED_SIZE, capture_state, is_user_module, reaches_hidden_code
from workers.compute.checks.source_effects import (
    ENTROPY,
    GLOBAL_GENERATOR,
    WRITES_ARGUMENT,
    Line,
    describe_places,
    list_augmented,
    list_draws,
    list_effects,
    list_uses,
    reaches_result,
)
from workers.compute.checks.stage_runner import StageRunner
from workers.compute.device.faults import raise_if_fault
from workers.compute.device.restoring import restore_tensor
from workers.compute.device.runtime import is_cpu_target
from workers.compute.engine.step import Step
from workers.compute.graph.executor import GraphExecutor
from workers.compute.internals.cells import get_buffers, get_own_parameters, get_primitives
from workers.compute.rng.eager_checks import read_generators
from workers.compute.rng.idle_draws import replacing_unit_draws
from workers.data.seeding import preserving_generators
from workers.numerics.state import Array, State
from workers.program import Program

log = logging.getLogger(__name__)
NUDGE = 0.01
"""The noise on the weights of a trial. Initial zeros would hide the terms that they multiply."""
ROUNDING_NUDGE = 1e-6
"""A change of the weights that stands for rounding errors."""
SPREAD_FACTOR = 10
MAX_DIFFERENCE = 5e-5
MAX_HALF_DIFFERENCE = 3e-2
HALF_NAMES = frozenset({"float16", "bfloat16", "half"})
SYMPTOMS = (
    Code.REFUSED_GRADIENTS,
    Code.REFUSED_GRADIENTS_IN_SCRIPT,
    Code.HEARD_CONSTANT_NOISE,
    Code.HEARD_CONSTANT_NOISE_IN_SCRIPT,
)
"""The refusals whose cause this check may be able to name."""
ASSIGNMENTS = "assign()", "assign_add()", "assign_sub()"
NAME_SUFFIX = re.compile(r"(\.cell_contents|\[.*\])+$")


def list_functions(program: Program) -> list[CodeType]:
    """Return the user's functions that a program's training and evaluation passes may call."""
    return _list_code(capture_state(_list_roots(program)))


@contextmanager
def restoring_python_state(program: Program) -> Iterator[None]:
    """Undo what the enclosed passes change in the Python objects that a program reaches."""
    state = capture_state(_list_roots(program), MAX_COPIED_SIZE)
    try:
        yield
    finally:
        _restore(state)


@dataclass(frozen=True, slots=True)
class Trial:
    """What consecutive passes do as Python. Each output has one array for each of the rank's stages."""

    output: Sequence[Array]
    draws: Sequence[str] = ()
    """The generators that a repeated pass uses."""
    allowed_draws: float = 0
    """How many compilations may draw: one if a cache keeps the numbers, and all if the pass seeds the generator."""
    changes: Sequence[Change] = ()
    """All that the first pass changes."""
    counters: Sequence[Change] = ()
    """What every pass changes further, which includes logs."""
    varying: Sequence[Change] = ()
    """What has other values after a pass on other weights and samples."""
    is_repeatable: bool = True
    """Whether the output is the same after all earlier passes that were tried."""
    has_idle_draws: bool = False
    """Whether the passes draw numbers, but no result can depend on them."""


class PythonCheck:
    """Checks a rank's stages. Create it before they are compiled. `functions` are those of all stages."""

    def __init__(self, engine: Step, state: State, folder: Path, functions: Sequence[CodeType] = ()) -> None:
        model = engine.model
        self._engine = engine
        self._runner = StageRunner(engine, state)
        self._folder = folder.absolute()
        self._roots = _list_roots(model.program)
        self._own = list_functions(model.program)
        self._foreign = [code for code in functions if code not in self._own]
        self._cells = [cell for root in model.network.roots for _, cell in root.cells_and_names()]
        update_roots = [("optimizer", model.optimizer), ("on_gradients", model.program.on_gradients)]
        self._update = capture_state(update_roots)
        self._draws = list_draws([*self._own, *_list_code(self._update)])
        self._effects = list_effects(self._own)
        self._initial = capture_state(self._roots, MAX_COPIED_SIZE) if self._may_have_effects(self._cells) else None
        self._generators = _list_generators(capture_state([*self._roots, *update_roots], 1)) if self._draws else []
        self._compiled_draws: list[Sequence[str]] = []
        """The generators of each compilation that has drawn."""
        self._on_draw: Callable[[Sequence[str]], object] = self._compiled_draws.append
        self._ignores_draws = False

    def may_depend_on_order(self) -> bool:
        """Return whether the order of the compilations may change a graph. MindSpore's layers write only parameters."""
        user_cells = [cell for cell in self._cells if is_user_module(type(cell).__module__)]
        return self._may_have_effects(user_cells) or reaches_hidden_code(self._roots)

    def _may_have_effects(self, cells: Sequence[nn.Cell]) -> bool:
        """Return whether the source or the primitives of `cells` may draw, or change anything but parameters.

        SideEffectGuard watches the parameters.
        """
        others = {name for cell in self._cells for name in (*vars(cell), *get_buffers(cell))}
        parameters = self._list_parameter_names() - others
        has_writes = any(line.is_local or not line.names <= parameters for line in self._effects)
        primitives = (type(item).__name__ for cell in cells for item in get_primitives(cell).values())
        has_writing_primitive = bool(self._own) and any(map(WRITES_ARGUMENT.search, primitives))
        return has_writes or has_writing_primitive or bool(self._draws)

    def _list_parameter_names(self) -> set[str]:
        return {name for cell in self._cells for name in get_own_parameters(cell)}

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Enclose the compilations at startup. If one fails because of Python state or a draw, name the line."""
        executor = self._engine.executor
        assert isinstance(executor, GraphExecutor)
        if self._draws:
            executor.watch_compilation = self._noting_draws
        try:
            yield
        except Exception as error:
            raise_if_fault(error)
            is_symptom = kind_of(Reason.from_error(error)) in SYMPTOMS
            has_advice = isinstance(error, ProgramError) and error.__cause__ is not None  # for an error of MindSpore
            if isinstance(error, WorkerError) and not is_symptom and not has_advice:
                raise
            if cause := self._find_cause(is_compiled=is_symptom):
                raise ProgramError(cause) from error
            raise

    def conclude(self, notes: Sequence[str], *, is_default: bool) -> list[Reason]:
        """Return a warning about a difference, or raise ProgramError for it if the user has not chosen graph mode."""
        trial = self._try_as_python()
        difference = self._find_draw(trial) or self._find_state(trial) or self._compare(trial)
        difference = difference or self._find_update_difference(notes)
        self._initial = None  # frees the copies of tensors
        if difference and is_default:
            raise ProgramError(Reason.of("refused_default_graph", difference=difference))
        # A branch for other input shapes is compiled later.
        self._on_draw = self._refuse_draw if is_default else self._log_draw
        return [Reason.of(Code.NOTE_EXPLICIT_GRAPH, difference=difference)] if difference else []

    @contextmanager
    def _noting_draws(self) -> Iterator[None]:
        with _listing_draws(self._generators, self._draws) as drawn:
            yield
        # MindSpore itself may draw while it compiles.
        is_in_source = any(not line.names.isdisjoint(drawn) for line in self._draws)
        if is_in_source and not self._ignores_draws:
            self._on_draw(drawn)

    def _refuse_draw(self, generators: Sequence[str]) -> None:
        raise ProgramError(Reason.of("refused_default_graph", difference=self._describe_draw(generators)))

    def _log_draw(self, generators: Sequence[str]) -> None:
        log.warning("%s", self._describe_draw(generators))
        self._ignores_draws = True

    def _find_cause(self, *, is_compiled: bool) -> Reason:
        trial = self._try_as_python()
        if is_compiled:
            return self._find_draw(trial) or self._find_state(trial)
        if trial is None or not trial.counters:
            return NOTHING
        return self._find_state(trial) or self._describe_state("graph_uncompiled_state", trial.counters)

    def _find_draw(self, trial: Trial | None) -> Reason:
        if trial is not None and trial.draws:
            return self._describe_draw(trial.draws)
        allowed = 0 if trial is None else trial.allowed_draws
        self._ignores_draws = allowed == math.inf or (trial is not None and trial.has_idle_draws)
        if (
            len(self._compiled_draws) > allowed and not self._ignores_draws
        ):  # in a branch on a tensor, the evaluation or the update
            return self._describe_draw(self._compiled_draws[-1])
        return NOTHING

    def _find_state(self, trial: Trial | None) -> Reason:
        if trial is None:
            return NOTHING
        if shared := [x for x in trial.varying if reaches_result([_get_variable(x.name)], self._foreign)]:
            return self._describe_state("graph_stage_state", shared)
        parameters = self._list_parameter_names()
        functions = [*self._own, *self._foreign, *_list_code(self._update)]
        if read := [x for x in trial.counters if reaches_result([_get_variable(x.name)], functions, parameters)]:
            return self._describe_state("graph_carried_state", read)
        if trial.changes and not trial.is_repeatable:
            return self._describe_state("graph_carried_state", trial.counters or trial.changes)
        return NOTHING

    def _find_update_difference(self, notes: Sequence[str]) -> Reason:
        """Return the reason if the probe's updates have changed a learning rate or counted in Python."""
        functions = _list_code(self._update)
        effects = list_effects(functions)
        written = {name for line in effects for name in line.names}
        has_changed_rate = any(kind_of(note) == Code.NOTE_RATE_IN_PLACE for note in notes)
        is_intended = any("learning_rate" in line.names and not line.is_local for line in effects)
        if has_changed_rate and not is_intended and (lines := list_augmented(functions)):
            return Reason.of("graph_rate_in_place", place=describe_places(lines, (), self._folder))
        numbers = (x for x in self._update.find_changes() if type(x.old) in (int, float))
        counters = [x for x in numbers if _get_variable(x.name) in written]
        if read := [x for x in counters if reaches_result([_get_variable(x.name)], functions, ASSIGNMENTS)]:
            place = describe_places(effects, [_get_variable(x.name) for x in read], self._folder)
            return Reason.of("graph_carried_state", place=place, names=join_names(read))
        return NOTHING

    def _compare(self, trial: Trial | None) -> Reason:
        """Return the reason if the graphs give another output than Python, by more than rounding errors do."""
        if trial is None or trial.allowed_draws or not trial.is_repeatable:
            return NOTHING
        tolerance = MAX_HALF_DIFFERENCE if self._has_reduced_precision() else MAX_DIFFERENCE
        with self._runner.restoring():
            for run, (python, graph) in enumerate(zip(trial.output, self._runner.run_graphs(NUDGE), strict=True)):
                excess = _measure_distance(python, graph) - tolerance * np.linalg.norm(python)
                nearby = (self._runner.run_graphs(NUDGE + sign * ROUNDING_NUDGE)[run] for sign in (1, -1))
                # An output that is not finite decides nothing.
                if excess > 0 and all(excess > SPREAD_FACTOR * _measure_distance(each, graph) for each in nearby):
                    place = self._locate(self._effects, [_get_variable(change.name) for change in trial.changes])
                    norms = {"python": f"{np.linalg.norm(python):.6g}", "graph": f"{np.linalg.norm(graph):.6g}"}
                    return Reason.of("graph_other_output", place=place, **norms)
        return NOTHING

    def _has_reduced_precision(self) -> bool:
        """Return whether the compiler may keep other roundings than Python does."""
        model = self._engine.model
        is_cast = any(getattr(cell, "fp16", False) or getattr(cell, "bf16", False) for cell in self._cells)
        is_named = any(not HALF_NAMES.isdisjoint(code.co_names) for code in self._own)
        is_stored = any(item.itemsize == 2 for item in model.parameters.values())
        is_configured = (model.precision.compute, model.precision.activations) != ("fp32", "fp32")
        return is_cast or is_named or is_stored or is_configured or not is_cpu_target()

    def _try_as_python(self) -> Trial | None:
        """Run passes from the Python state that `build` left, and then return to the one that the graphs left."""
        if self._initial is None:
            return None
        try:
            with (
                preserving_generators(),
                self._runner.restoring(),
                self._runner.uncompiled(),
                restoring_python_state(self._engine.model.program),
            ):
                trial = self._run_passes(self._initial)
                return (self._run_without_draws(self._initial) if trial.draws else None) or trial
        except Exception as error:  # noqa: BLE001 - some code runs only when it is compiled
            raise_if_fault(error)
            log.info("the network does not run in PyNative mode, so graph mode is not compared with it: %r", error)
            return None

    def _run_without_draws(self, initial: PythonState) -> Trial | None:
        """Return the trial of a program whose draws have no effect, or None if they may have one."""
        try:
            with replacing_unit_draws() as drawn:
                trial = self._run_passes(initial)
        except Exception as error:  # noqa: BLE001 - the code uses a drawn number, in any way
            raise_if_fault(error)
            log.debug("a random draw may have an effect: %r", error)
            return None
        has_other_draws = bool(trial.draws or trial.allowed_draws)
        return replace(trial, has_idle_draws=True) if drawn and not has_other_draws else None

    def _run_passes(self, initial: PythonState) -> Trial:
        run = self._runner.run_python
        generators = _list_generators(initial)
        _restore(initial)
        with _listing_draws(generators, self._draws) as first_draws:
            output = run(NUDGE)
        changes = _list_changes(initial)
        if not changes and not first_draws:
            return Trial(output)
        between = capture_state(self._roots, MAX_COPIED_SIZE)
        with _listing_draws(generators, self._draws) as draws:
            outputs = [run(NUDGE)]
        counters = _list_growing(between)
        if draws or first_draws:  # a restored cache would get other numbers
            return Trial(output, draws, 1 if changes else math.inf, changes, counters)
        if _advance(between, counters):
            outputs.append(run(NUDGE))
        _restore(initial)
        run(2 * NUDGE, has_other_samples=True)
        between = capture_state(self._roots, MAX_COPIED_SIZE)
        outputs.append(run(NUDGE))
        is_repeatable = all(a.tobytes() == b.tobytes() for each in outputs for a, b in zip(each, output, strict=True))
        return Trial(output, (), 0, changes, counters, _list_growing(between), is_repeatable)

    def _describe_draw(self, generators: Sequence[str]) -> Reason:
        return Reason.of("graph_constant_draw", place=self._locate(self._draws, generators))

    def _describe_state(self, code: str, changes: Sequence[Change]) -> Reason:
        names = [_get_variable(change.name) for change in changes]
        writes = [line for line in self._effects if not line.names.isdisjoint(names)]
        place = self._locate(writes or list_uses(self._own, names) or self._effects, names)
        return Reason.of(code, place=place, names=join_names(changes).replace(".cell_contents", ""))

    def _locate(self, lines: Sequence[Line], names: Sequence[str]) -> str:
        definitions = [Line(code.co_filename, code.co_firstlineno) for code in self._own]
        return describe_places(lines or definitions, names, self._folder)


def _list_roots(program: Program) -> list[tuple[str, Any]]:
    return [("", program.network), ("loss", program.loss), ("sums", program.evaluate and program.evaluate.sums)]


def _list_code(state: PythonState) -> list[CodeType]:
    return [*dict.fromkeys(function.__code__ for function in state.functions)]


def _get_variable(name: str) -> str:
    """Return the name that the source has for the target of a change."""
    return NAME_SUFFIX.sub("", name).rpartition(".")[2]


def _list_generators(state: PythonState) -> list[Opaque]:
    return [watcher for watcher in state.watchers if isinstance(watcher, Opaque)]


@contextmanager
def _listing_draws(generators: Sequence[Opaque], lines: Sequence[Line]) -> Iterator[list[str]]:
    """Yield a list that afterwards has the variables of the generators that the enclosed code has used."""
    module: Any = np.random.bit_generator
    take_seed = module.randbits

    def read_states() -> dict[str, object]:
        changes = (change for each in generators for change in each.find_changes() if change.kind == "generator")
        return {GLOBAL_GENERATOR: read_generators()} | {change.name: change.new for change in changes}

    def note_seed(bits: int) -> Any:
        """Seeds come from `random` (workers/data/seeding.py), as in `RandomState(0)` or when a library is imported."""
        has_drawn = read_generators() != before[GLOBAL_GENERATOR]
        seed = take_seed(bits)
        if not has_drawn:
            before[GLOBAL_GENERATOR] = read_generators()
        if any(ENTROPY in line.names for line in lines):
            drawn.append(ENTROPY)
        return seed

    drawn: list[str] = []
    before = read_states()
    with patch.object(module, "randbits", note_seed):
        yield drawn
    drawn += [_get_variable(name) for name, state in read_states().items() if state != before.get(name)]


def _list_changes(state: PythonState) -> list[Change]:
    """Return the changes since a snapshot that can be undone exactly."""
    return [change for change in state.find_changes() if change.kind not in ("generator", "memo")]


def _list_growing(state: PythonState) -> list[Change]:
    """Return what has other values, or further items, than in a snapshot."""
    changes = _list_changes(state)
    return [*find_counters(changes), *(change for change in changes if change.is_append)]


def _advance(state: PythonState, counters: Sequence[Change]) -> bool:
    """Give counters the values that they have late in training, and return whether any has changed."""
    has_changed = False
    for change in (change for change in counters if not change.is_append):
        try:
            value = extrapolate(change.old, change.new, DISTANT_PASS)
        except (TypeError, ValueError):  # it is no number
            continue
        _write(state, change, value)
        has_changed = True
    return has_changed


def _restore(state: PythonState) -> None:
    for change in _list_changes(state):
        _write(state, change, change.old)


def _write(state: PythonState, change: Change, value: Any) -> None:
    target = state.arrays.get(change.target)
    if isinstance(target, Tensor):  # a compiled graph shares the tensor's memory, which `write` would replace
        restore_tensor(target, value)
    else:
        change.write(value)


def _measure_distance(first: Array, second: Array) -> float:
    with np.errstate(all="ignore"):
        return float(np.linalg.norm(first - second)) if first.shape == second.shape else np.inf
