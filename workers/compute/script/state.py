"""Snapshot and restore of the Python state that a script's `Model.train` call can change.

It covers callbacks, cells, the objects that their code refers to, and the global RNGs.
"""

import functools
import io
import logging
import sys
import threading
import traceback
from collections.abc import Callable, Collection
from pathlib import PurePath
from types import FunctionType
from typing import Any

import mindspore as ms
import msgspec
import xxhash
from mindspore import nn
from mindspore.common.generator import default_generator
from mindspore.train import Model

from workers.common.messages.compact import compact
from workers.compute.device.runtime import is_graph_mode
from workers.compute.internals.training_loop import get_operator_seeds, is_model_training, set_model_training
from workers.compute.script.objects import GLOBAL_RNGS, describe, reduce
from workers.compute.script.pipeline import Pipeline
from workers.compute.script.rng import RandomOperators
from workers.snapshot import nodes
from workers.snapshot.graph import ObjectGraph


class Saved(msgspec.Struct, frozen=True):
    """The serialized form of a call's state."""

    delta: bytes
    rngs: dict[str, bytes]
    modes: dict[str, bool]
    """Whether each cell and model is in training mode, by path."""


def read_rngs() -> dict[str, bytes]:
    """Return the states of the global random number generators."""
    return {name: nodes.describe(rng).states[0].read() for name, rng in GLOBAL_RNGS.items()}


def changed_rngs(before: dict[str, bytes]) -> set[str]:
    """Return the names of the global generators that were used since `before` was read."""
    return {name for name, state in read_rngs().items() if state != before[name]}


class CallState:
    """A baseline taken after `on_train_begin`, and snapshots relative to it."""

    def __init__(
        self, roots: dict[str, Any], pipeline: Pipeline, operators: RandomOperators, checkpointed: Collection[int]
    ) -> None:
        self._pipeline = pipeline
        self._operators = operators
        self._rngs = read_rngs()
        roots = roots | {"default_generator": default_generator, "op_seeds": get_operator_seeds()}
        inspect = functools.partial(describe, checkpointed=checkpointed)
        self._graph = ObjectGraph(roots, inspect)
        names = _names_in_code(self._graph, pipeline.graph.paths)
        if "train_dataset" in names:  # a callback takes the dataset from its RunContext
            self._graph = ObjectGraph(roots | {"dataset": pipeline.data}, inspect)
        self._shares_rngs = "random" in names and "random" in _names_in_code(pipeline.graph)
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
        handlers = [reference() for reference in vars(logging)["_handlerList"]]
        found = [*self._graph.objects.values(), *(getattr(handler, "stream", None) for handler in handlers)]
        return [item for item in found if isinstance(item, io.IOBase)]

    def capture(self) -> tuple[bytes, str]:
        """Return the serialized state, and why it is incomplete ("" if it is complete)."""
        for thread in threading.enumerate():
            if thread.name == "asyn_save_ckpt":  # the file belongs to the steps before this snapshot
                thread.join()
        delta = self._graph.capture(self._pipeline.graph.paths, reduce)
        shared = list(delta.excluded)
        if self._shares_rngs:
            shared += sorted(changed_rngs(self._rngs))
        problems = [compact("heard_resume_unrestorable", path) for path in delta.unrestorable]
        problems += [compact("heard_resume_shared_with_dataset", path) for path in shared]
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
        return msgspec.msgpack.encode(Saved(delta.data, read_rngs(), modes)), next(iter(problems), "")

    def prepare(self, data: bytes, *, is_own: bool, is_over: bool) -> Callable[[Collection[str]], None]:
        """Deserialize a state, and return a function that applies it except for the named global generators.

        `is_own`: whether this rank saved it. `is_over`: whether the call had made its last step.
        """
        saved = msgspec.msgpack.decode(data, type=Saved)
        apply_delta = self._graph.prepare(saved.delta, with_pinned=is_own)

        def apply(skipped_rngs: Collection[str]) -> None:
            apply_delta()
            # A training graph keeps the mode in which it was first compiled, and it is about to be compiled again.
            if is_over or not is_graph_mode():
                self._set_modes(saved.modes)
            for name, state in saved.rngs.items():
                write = nodes.describe(GLOBAL_RNGS[name]).states[0].write
                if write is not None and is_own and name not in skipped_rngs:
                    write(state)

        return apply

    def _set_modes(self, modes: dict[str, bool]) -> None:
        for path, is_training in modes.items():
            item = self._graph.objects.get(path)
            if isinstance(item, Model):
                set_model_training(item, is_training)
            elif isinstance(item, nn.Cell) and item.training != is_training:
                item.add_flags(training=is_training)


def _read_seeds() -> tuple[int | None, int]:
    return ms.get_seed(), ms.dataset.config.get_seed()


def _names_in_code(graph: ObjectGraph, exclude: Collection[Any] = ()) -> set[str]:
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
