"""What compiled graphs and seeded kernels keep outside Python, and how a fast-forward rebuilds it.

A graph keeps the tensors that it has read as constants, so their values are logged when it is compiled. A seeded kernel
keeps its generator, so a skipped call still runs its seeded operators. In a graph, they cannot run alone.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from threading import get_ident
from typing import Any

import mindspore as ms

from workers.common.messages.compact import compact
from workers.compute.device.restoring import restore_tensor
from workers.compute.internals.graph_cache import Lookup, list_jit_parameters
from workers.compute.script.cells import to_array
from workers.compute.script.fast_forward.heap import digest_value, has_value
from workers.compute.script.fast_forward.tape import Form, Tape
from workers.compute.script.objects import describe_references
from workers.compute.script.rng import is_seeded
from workers.snapshot.graph import ObjectGraph

Draw = tuple[int, Form]
"""The number of a seeded operator, and the form of its inputs."""
MAX_CONSTANT_BYTES = 16 << 20
"""A larger constant is only compared."""
CREATED_IN = "muster_call"
COMPILATION = "a compilation"


class Graphs:
    """Follows the graphs and the seeded operators of the present call."""

    def __init__(self, tape: Tape) -> None:
        self._tape = tape
        self._seeded: dict[str, str] = {}
        """The name of a seeded operator in each graph that has one, by the graph's key."""
        self._compiling = ""
        self._calls = 0
        self._logged: dict[int, int] = {}
        """The digest of each constant's latest logged value, by id."""
        self.keys: list[str] = []
        self.draws: list[Draw] = []
        self.constants: list[dict[str, Any]] = []
        """For each compilation: a digest of each constant, and its value unless that is large or unchanged."""

    def begin_call(self, constants: list[dict[str, Any]]) -> None:
        """Start a call that runs. In a fast-forward, `constants` are those that it has recorded."""
        self._calls += 1
        self.keys = []
        self.draws = []
        self.constants = constants

    def list_parameters(self) -> list[ms.Parameter]:
        """Return the parameters of the call's graphs."""
        return [item for key in self.keys for item in list_jit_parameters(key)]

    @contextmanager
    def recording(self, lookup: Lookup, key: str) -> Iterator[None]:
        """Enclose a compilation. The graph keeps the Python values of this moment, so its call is never skipped."""
        tape = self._tape
        if tape.depth:
            tape.is_new = True
            self._pin_constants(lookup)
        self._compiling = key
        try:
            yield
        finally:
            self._compiling = ""

    def note_use(self, key: str) -> None:
        """Note that a graph is about to run."""
        if self._tape.depth:
            self.keys.append(key)

    def find_seeded(self) -> str:
        """Return why the call's graphs cannot continue exactly after a restart, or ""."""
        names = (self._seeded[key] for key in self.keys if key in self._seeded)
        return next((compact("heard_resume_compiled_random_operator", name) for name in names), "")

    def _pin_constants(self, lookup: Lookup) -> None:
        tape = self._tape
        roots = {"cell": lookup.owner, "function": lookup.function}
        found = ObjectGraph(roots, describe_references).objects.items()
        tensors = {path: item for path, item in found if type(item) is ms.Tensor and has_value(item)}
        # Before training, calls are not logged. An unseeded operator may still have drawn a constant.
        if not tape.is_playing:
            described = {path: self._describe_constant(item) for path, item in tensors.items()}
            self.constants.append(described) if tape.is_training else tape.append((COMPILATION, described))
            return
        recorded = self.constants if tape.is_training else [tape.take(COMPILATION)[1]]
        for path, (digest, values) in (recorded.pop(0) if recorded else {}).items():
            if path in tensors and digest_value(to_array(tensors[path])) != digest:
                if values is None:
                    tape.distrust(compact("heard_resume_constant_tensor", path))
                else:
                    restore_tensor(tensors[path], values)

    def _describe_constant(self, tensor: ms.Tensor) -> tuple[int, Any]:
        values = to_array(tensor)
        digest = digest_value(values)
        is_logged = self._logged.get(id(tensor)) == digest and values.nbytes > 1 << 10
        self._logged[id(tensor)] = digest
        return digest, None if is_logged or values.nbytes > MAX_CONSTANT_BYTES else values.copy()

    def observe_operator(self, operator: Any, event: str, inputs: tuple[Any, ...]) -> None:
        """Handle the creation or call of a random operator, or its addition to a graph."""
        tape = self._tape
        if self._compiling:
            if event == "compiled" and is_seeded(operator):
                self._seeded[self._compiling] = type(operator).__name__
        elif tape.depth and get_ident() == tape.thread:
            if event == "created":  # its seeds come from Python's state, which is logged
                vars(operator)[CREATED_IN] = self._calls
            elif event == "called" and is_seeded(operator) and vars(operator).get(CREATED_IN) != self._calls:
                form = tape.describe(inputs)
                tape.is_new |= form is None
                self.draws.append((tape.number(operator), form or ("tuple", ())))

    def repeat_draws(self, draws: tuple[Draw, ...]) -> None:
        """Advance the kernels of a skipped call's seeded operators."""
        tape = self._tape
        with tape.muted():
            for number, form in draws:
                tape.get_numbered(number)(*tape.make_zeros(form))
        self.draws = []
