"""Snapshot and restore of the Python state that a script's `Model.train` call can change.

It covers callbacks, cells, the objects that their code refers to, and the global RNGs.
"""

import functools
import sys
import threading
import traceback
from collections.abc import Collection
from itertools import chain
from pathlib import PurePath
from types import FunctionType
from typing import Any

import mindspore as ms
import msgspec
import numpy as np
import xxhash
from mindspore import Tensor, nn
from mindspore.common.generator import default_generator
from mindspore.train import Model

from workers.common.messages.compact import compact
from workers.compute.device.restoring import restore_tensor
from workers.compute.device.runtime import is_graph_mode
from workers.compute.internals.training_loop import (
    get_operator_seeds,
    get_train_network,
    is_model_training,
    set_model_training,
)
from workers.compute.script.aliases import CallObjects
from workers.compute.script.cells import to_array
from workers.compute.script.compilations import (
    VARIABLES,
    Compilation,
    CompilationLog,
    Compiler,
    disable_parameter_broadcast,
    read_modes,
    write_modes,
)
from workers.compute.script.constants import trace_compiled
from workers.compute.script.objects import GLOBAL_RNGS
from workers.compute.script.pipeline import Pipeline
from workers.compute.script.rng import changed_rngs, read_rngs, write_rngs
from workers.snapshot import nodes
from workers.snapshot.calls import Restore
from workers.snapshot.graph import Delta, ObjectGraph
from workers.snapshot.streams import list_streams


class Saved(msgspec.Struct, frozen=True):
    """The serialized form of a call's state."""

    delta: bytes
    rngs: dict[str, bytes]
    modes: dict[str, bool]
    """Whether each cell and model is in training mode, by path."""
    phases: dict[str, str] = {}
    compilations: list[Compilation] | None = None
    """Release 0.5.0 and earlier did not record them."""
    initial_memory: dict[str, bytes] | None = None
    """The values that `@jit` graphs use in place of parameters that `set_data` has replaced, by checkpoint key.

    Release 0.6.0 and earlier did not record them.
    """


class CallState:
    """A baseline taken after `on_train_begin`, and snapshots relative to it."""

    def __init__(
        self, roots: dict[str, Any], pipeline: Pipeline, compiler: Compiler, checkpointed: Collection[int]
    ) -> None:
        self._pipeline = pipeline
        self._model = roots["model"]
        self._context = roots["run_context"]
        self._operators = compiler.operators
        self._bindings = compiler.bindings
        self._rngs = read_rngs()
        roots = roots | {"default_generator": default_generator, "op_seeds": get_operator_seeds()}
        self._graph = CallObjects(roots, checkpointed)
        names = list_names_in_code(self._graph, pipeline.graph.paths)
        if "train_dataset" in names:  # a callback takes the dataset from its RunContext
            self._graph = CallObjects(roots | {"dataset": pipeline.data}, checkpointed)
        self._shares_rngs = "random" in names and "random" in list_names_in_code(pipeline.graph)
        self._log = CompilationLog(self._graph, pipeline.graph.paths, compiler.cache)
        compiler.log = self._log
        self._seeds = _read_seeds()
        self.is_seekable = pipeline.is_seekable
        self.inputs = self._digest_inputs()

    def _digest_inputs(self) -> str:
        """Return a digest that identifies this call in the script by call site, hyperparameters and data."""
        frames = traceback.walk_stack(None)
        lines = [line for frame, line in frames if frame.f_globals is vars(sys.modules["__main__"])]
        values = self._graph.baseline_values()
        settings = [value for owner, value in values if isinstance(owner, nn.Optimizer) and isinstance(value, float)]
        return xxhash.xxh3_64_hexdigest(repr((lines, settings, self._pipeline.digest())).encode())

    @functools.cached_property
    def strings(self) -> frozenset[str]:
        """The strings and paths in attributes and variables, from which output file names may be built."""
        values = (value for owner, value in self._graph.baseline_values() if not isinstance(owner, list | tuple))
        return frozenset(str(value) for value in values if isinstance(value, str | PurePath))

    def streams(self) -> list[Any]:
        """Return the open files that the call can write to."""
        return list_streams(self._graph.objects.values())

    def capture(self) -> tuple[bytes, str]:
        """Return the serialized state, and why it is incomplete ("" if it is complete)."""
        for thread in threading.enumerate():
            if thread.name == "asyn_save_ckpt":  # the file belongs to the steps before this snapshot
                thread.join()
        delta, initial = self._capture_objects()
        shared = list(delta.excluded)
        if self._shares_rngs:
            shared += sorted(changed_rngs(self._rngs))
        problems = [compact("heard_resume_unrestorable", path) for path in delta.unrestorable]
        problems += [compact("heard_resume_shared_with_dataset", path) for path in shared]
        problems += [compact("heard_resume_constant_tensor", path) for path in self._log.tensors.list_changed()]
        if self._log.problem:
            problems.append(self._log.problem)
        if stale := self._bindings.find_problem(initial):
            problems.append(stale)
        if self._seeds != _read_seeds():
            problems.append(compact("heard_resume_unrestorable", "mindspore.set_seed"))
        if name := self._operators.find_seeded(self._graph.objects.values()):
            problems.insert(0, compact("heard_resume_random_operator", name))
        if self._pipeline.is_synchronized:
            problems.insert(0, compact("heard_resume_synchronized_dataset"))
        modes = {
            path: bool(item.training if isinstance(item, nn.Cell) else is_model_training(item))
            for path, item in self._graph.objects.items()
            if isinstance(item, nn.Cell | Model)
        }
        phases = {path: phase for path, (_, phase) in read_modes(self._graph).items()}
        values = {key: to_array(memory).tobytes() for key, memory in initial.items()}
        saved = Saved(delta.data, read_rngs(), modes, phases, self._log.entries, values)
        return msgspec.msgpack.encode(saved), next(iter(problems), "")

    def _capture_objects(self) -> tuple[Delta, dict[str, Tensor]]:
        """Return the changes since the baseline, and the result of `Bindings.find_initial_memory`."""
        created = []

        def reduce(item: Any) -> Any:
            created.append(item)
            return self._log.tensors.reduce(item)

        delta = self._graph.capture_with_aliases(self._pipeline.graph.paths, reduce)
        return delta, self._bindings.find_initial_memory(chain(created, self._graph.objects.values()))

    def prepare(self, data: bytes, *, is_own: bool, is_over: bool, is_exact: bool) -> tuple[Restore, str]:
        """Deserialize a state. Return the function that applies it, and why the result may be wrong.

        `is_own`: whether this rank saved it. `is_over`: whether the call had made its last step. `is_exact`: whether
        the ranks and the batches are the same, so that the call needs the same graphs.
        """
        saved = msgspec.msgpack.decode(data, type=Saved)
        if saved.initial_memory is None:
            apply_delta = self._graph.prepare_unmarked(
                saved.delta, self._bindings.list_identities(), with_pinned=is_own
            )
        else:
            apply_delta = self._graph.prepare_with_aliases(saved.delta, with_pinned=is_own)
        initial_values = saved.initial_memory or {}
        is_logged = saved.compilations is not None
        compilations = (saved.compilations or []) if is_exact else []
        self._log.validate(compilations)
        initial = self._bindings.alias_parameters(initial_values)  # before the restore gives them new memory

        def apply(skipped_rngs: Collection[str]) -> None:
            self._log.repeat(compilations, skipped_rngs)
            apply_delta()
            for key, memory in initial.items():
                values = np.frombuffer(initial_values[key], to_array(memory).dtype)
                restore_tensor(memory, values.reshape(memory.shape))
            self._bindings.bind_repeated(initial)
            if is_exact and not is_logged:
                self._compile_last_batch()
            # Without the log, the next step may compile a training graph, which needs the modes of the first step.
            has_graphs = is_exact and is_logged
            if has_graphs or is_over or not is_graph_mode():
                self._set_modes(saved)
            if is_own:
                write_rngs(saved.rngs, skipped_rngs)

        return apply, "" if is_logged else self._check_unlogged_graphs(saved)

    def _check_unlogged_graphs(self, saved: Saved) -> str:
        """Return why the graphs behind an earlier release's snapshot may differ from those compiled now, or ""."""
        if name := next(iter(self._operators.compiled.values()), ""):
            return compact("heard_resume_random_operator", name)
        readable = trace_compiled(self._graph)
        names = list_names_in_code(readable)
        for tracked, change in self._graph.list_changes(saved.delta):
            path = self._graph.paths[tracked.owner]
            is_constant = tracked.owner in readable.paths and not isinstance(self._graph.objects[path], VARIABLES)
            is_named = not isinstance(change, dict) or not names.isdisjoint(change)
            if is_constant and is_named:
                return compact("heard_resume_unlogged_constant", path)
        return ""

    def _compile_last_batch(self) -> None:
        """Compile the training graph now: later calls reuse it, even if the script changes its constants."""
        batch = self._context.original_args().train_dataset_element
        if is_graph_mode() and batch is not None:
            with disable_parameter_broadcast():
                get_train_network(self._model).compile(*batch)

    def _set_modes(self, saved: Saved) -> None:
        for path, is_training in saved.modes.items():
            item = self._graph.objects.get(path)
            if isinstance(item, Model):
                set_model_training(item, is_training)
            elif isinstance(item, nn.Cell):
                write_modes(self._graph, {path: (is_training, saved.phases.get(path, item.phase))})


def _read_seeds() -> tuple[int | None, int]:
    return ms.get_seed(), ms.dataset.config.get_seed()


def list_names_in_code(graph: ObjectGraph, exclude: Collection[Any] = ()) -> set[str]:
    """Return the names and string constants in the reachable project code, other than constructors."""
    names: set[str] = set()
    for item in graph.objects.values():
        if any(item is rng for rng in GLOBAL_RNGS.values()):
            names.add("random")
        is_method = isinstance(item, FunctionType) and id(item) not in exclude and item.__name__ != "__init__"
        if is_method and nodes.is_project_file(item.__code__.co_filename):
            for code in nodes.nested_code(item.__code__):
                names.update(code.co_names, (value for value in code.co_consts if isinstance(value, str)))
    return names
