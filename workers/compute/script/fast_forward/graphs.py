"""What compiled graphs and seeded kernels keep outside Python, and how a fast-forward rebuilds it.

A graph keeps the tensors that it has read as constants, so their values are logged when it is compiled. A seeded kernel
keeps its generator, which is saved on a CPU. Otherwise a skipped call still runs its seeded operators, but those of a
graph cannot run alone.
"""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from threading import get_ident
from typing import Any

import mindspore as ms

from workers.common.messages.compact import compact
from workers.compute.device.restoring import restore_tensor
from workers.compute.device.runtime import is_cpu_target
from workers.compute.internals.graph_cache import Lookup, list_jit_parameters
from workers.compute.internals.seeded_kernels import OPERATORS, SeededKernels
from workers.compute.script.cells import to_array
from workers.compute.script.fast_forward.heap import digest_value, has_value
from workers.compute.script.fast_forward.tape import Form, Tape
from workers.compute.script.objects import describe_references
from workers.compute.script.rng import has_fixed_seed, is_seeded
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
        """By a graph's key, the name of a seeded operator whose generator cannot be saved."""
        self._compiled: dict[str, set[str]] = {}
        """By a graph's key, the names of its seeded operators."""
        self._compilation = ExitStack()
        self._saved: dict[int, bool] = {}
        """By a seeded operator's number, whether the generators of all its kernels are saved."""
        self.kernels = SeededKernels()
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
            with tape.inspecting():
                self._pin_constants(lookup)
        self._compiling = key
        self._compiled.pop(key, None)
        start = len(self.kernels.kernels)
        try:
            with self._compilation:
                yield
        finally:
            self._compiling = ""
        names = self._compiled.get(key, set())
        if names - OPERATORS or (names and not self.kernels.has_found(start)):
            self._seeded[key] = min(names - OPERATORS or names)

    @contextmanager
    def differentiating(self, key: str) -> Iterator[None]:
        """Enclose a graph's run within a gradient. The first one creates the kernels again."""
        with self._observing() if key in self._compiled else nullcontext():
            yield

    @contextmanager
    def _observing(self) -> Iterator[None]:
        """A call that creates a kernel is never skipped, so that the fast-forward has the same kernels."""
        count = len(self.kernels.kernels)
        with self.kernels.observing() if is_cpu_target() else nullcontext():
            yield
        self._tape.is_new |= len(self.kernels.kernels) > count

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

    @contextmanager
    def observe_operator(self, operator: Any, event: str, inputs: tuple[Any, ...]) -> Iterator[None]:
        """Enclose the creation or call of a random operator, or its addition to a graph."""
        with ExitStack() as stack:
            if self._compiling:
                if event == "compiled" and is_seeded(operator):
                    if self._compiling not in self._compiled:
                        self._compilation.enter_context(self._observing())
                    self._compiled.setdefault(self._compiling, set()).add(type(operator).__name__)
            elif get_ident() == self._tape.thread:
                if event == "created":  # its seeds come from Python's state, which is logged
                    vars(operator)[CREATED_IN] = self._calls
                elif event == "called" and is_seeded(operator) and vars(operator).get(CREATED_IN) != self._calls:
                    stack.enter_context(
                        self._observing() if has_fixed_seed(operator) else self._drawing(operator, inputs)
                    )
            yield

    @contextmanager
    def _drawing(self, operator: Any, inputs: tuple[Any, ...]) -> Iterator[None]:
        tape = self._tape
        number = tape.number(operator)
        start = len(self.kernels.kernels)
        with self._observing():
            yield
        if len(self.kernels.kernels) > start:
            self._saved[number] = self._saved.get(number, True) and self.kernels.has_found(start)
        if tape.depth and not self._saved.get(number):
            form = tape.describe(inputs)
            # With zeros as inputs, an operator such as UniformInt fails, or draws another amount of numbers.
            has_tensor = any(isinstance(item, ms.Tensor) for item in inputs)
            tape.is_new |= form is None or (has_tensor and not type(operator).__name__.startswith("Dropout"))
            self.draws.append((number, form or ("tuple", ())))

    def repeat_draws(self, draws: tuple[Draw, ...]) -> None:
        """Advance the kernels of a skipped call's seeded operators."""
        tape = self._tape
        with tape.muted():
            for number, form in draws:
                tape.get_numbered(number)(*tape.make_zeros(form))
        self.draws = []
