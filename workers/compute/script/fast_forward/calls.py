"""A script's outermost calls of cells, compiled functions and gradients, and the steps that they form.

A *training call* computes a gradient or updates weights. A step ends before a training call's site recurs, so one
iteration of a GAN is one step. The first calls of each site show whether its Python code changes any object.
"""

import sys
import weakref
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from enum import IntEnum
from threading import get_ident
from typing import Any

import mindspore as ms
from mindspore import nn

from workers.compute.internals.interception import get_operator_seeds, intercept_calls, is_first_call
from workers.compute.script.cells import is_optimizer, to_array
from workers.compute.script.fast_forward.batches import Batches
from workers.compute.script.fast_forward.generators import OPERATORS, mark_generators, read_generators, select_changed
from workers.compute.script.fast_forward.graphs import Graphs
from workers.compute.script.fast_forward.heap import digest_value, has_value, list_script_roots, walk
from workers.compute.script.fast_forward.reads import Reads
from workers.compute.script.fast_forward.tape import Tape

PROBED_CALLS = 3
"""A site's first call may set things up. The next ones show what each call does."""
PROBED_PARAMETERS = 16
GRADIENT = "gradient"
COMPILED_GRADIENT = "after_grad"
"""The name of the function that `ms.grad` compiles in graph mode."""
STEP_COUNTER = "global_step"
TRAINING = "the first step"
"""The site of the event after which calls are logged."""
Run = Callable[[], Any]


class Mode(IntEnum):
    """What a fast-forward does with a call. The log stores these numbers."""

    SKIP = 0
    """It returns zeros."""
    REPEAT = 1
    """It runs on meaningless values, to compile or initialize something."""
    OPEN = 2
    """Its Python code runs, and each call inside has a mode of its own."""


@dataclass(slots=True)
class Site:
    """What is known about the calls from one line."""

    first_step: int
    calls: int = 0
    probes: int = PROBED_CALLS
    """The number of further calls that are probed."""
    is_training: bool = False
    is_open: bool = False
    draws: bool = False
    """Whether it uses Python's or NumPy's global generator."""


class Calls:
    """Logs the calls, and skips them in a fast-forward."""

    def __init__(self, tape: Tape, reads: Reads, batches: Batches, graphs: Graphs) -> None:
        self._tape = tape
        self._reads = reads
        self._batches = batches
        self._graphs = graphs
        self.sites: dict[str, Site] = {}
        self.step = 0
        self.next_site = ""
        """Between two steps, the site of the call that is about to begin."""
        self.arguments: Any = None
        """Between two steps, that call's arguments."""
        self.results: dict[str, Any] = {}
        """The single numbers, such as the loss, that the latest call of each training site has returned."""
        self.losses = weakref.WeakValueDictionary[int, ms.Tensor]()
        """Those of all calls, by tape position. This names the losses in an unfinished list comprehension."""
        self.has_new_cells = False
        """Whether a network may have been created since this was last cleared."""
        self.seeded_problem = ""
        self.on_training: Callable[[Any], Any] = lambda recorded: None
        """Called at the first step. A fast-forward passes what it returned in the recording."""
        self._round: set[str] = set()
        """The training sites of the present step."""
        self._probed: dict[str, tuple[list[ms.Parameter], list[int]]] = {}
        """A few parameters of a site's graphs, and their digests after its latest probed call."""
        self._open_calls = 0
        self._has_trained = False
        """Whether the present outermost call has reached a gradient or an optimizer."""

    def install(self, undo: ExitStack) -> None:
        """Intercept the calls until `undo` is closed."""
        intercept_calls(undo, self._call_cell, self._call_function, self._call_gradient)

    def _call_cell(self, run: Callable[..., Any], cell: nn.Cell, /, *args: Any, **kwargs: Any) -> Any:
        tape = self._tape
        if get_ident() != tape.thread:
            return run(cell, *args, **kwargs)
        if not tape.depth:
            name = f"{type(cell).__name__}{'' if cell.training else ' (evaluating)'}"
            return self._call(name, lambda: self._run_cell(run, cell, args, kwargs), (args, kwargs))
        return self._run_cell(run, cell, args, kwargs)

    def _run_cell(self, run: Callable[..., Any], cell: nn.Cell, args: Any, kwargs: Any) -> Any:
        if is_first_call(cell):
            self._tape.is_new = True
            self.has_new_cells = self.has_new_cells or next(iter(cell.get_parameters()), None) is not None
        # A forward pass with `set_grad` belongs to the gradient call that follows it.
        self._has_trained = self._has_trained or is_optimizer(cell) or (cell.requires_grad and cell.training)
        return run(cell, *args, **kwargs)

    def _call_function(self, name: str, run: Callable[..., Any], executor: Any, /, *args: Any, **kwargs: Any) -> Any:
        if not self._tape.is_listening:
            return run(executor, *args, **kwargs)
        return self._call(name, lambda: run(executor, *args, **kwargs), (args, kwargs))

    def _call_gradient(self, run: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if self._tape.is_listening:
            return self._call(GRADIENT, lambda: run(*args, **kwargs), (args, kwargs))
        self._has_trained |= get_ident() == self._tape.thread
        return run(*args, **kwargs)

    def _call(self, name: str, run: Run, arguments: Any) -> Any:
        tape = self._tape
        site = tape.locate(name, sys._getframe())
        is_outermost = not self._open_calls
        if is_outermost:
            self._end_step_before(site, arguments)
            self._has_trained = False
        self._has_trained |= name in (GRADIENT, COMPILED_GRADIENT)
        if tape.is_playing and tape.is_training:
            return self._note_loss(self._play(site, run))
        facts = self.sites.get(site) or self.sites.setdefault(site, Site(self.step))
        facts.calls += 1
        result = self._record(site, facts, run, arguments) if tape.is_training else self._run_unlogged(site, facts, run)
        if is_outermost and tape.thread is not None and (facts.is_training or self._has_trained):
            self._count_step(site, facts, result)
        return self._note_loss(result)

    def _note_loss(self, result: Any) -> Any:
        if self._tape.is_training and (loss := _find_loss(result)) is not None:
            self.losses[self._tape.position] = loss
        return result

    def _end_step_before(self, site: str, arguments: Any) -> None:
        tape = self._tape
        has_arrived = tape.is_playing and tape.is_training and tape.position == tape.length
        if not has_arrived and (tape.is_playing or site not in self._round):
            return
        self._round.clear()
        self.next_site = site
        self.arguments = arguments
        tape.depth += 1
        try:
            tape.owner.reach_checkpoint() if has_arrived else tape.owner.end_step(self.step)
        finally:
            tape.depth -= 1
            self.arguments = None

    def _count_step(self, site: str, facts: Site, result: Any) -> None:
        tape = self._tape
        before = self.step
        self.step += not self._round
        if not facts.is_training and not facts.first_step:  # a graph's effect may show only at its second call
            self.step = max(self.step, min(facts.calls, PROBED_CALLS))
        facts.is_training = True
        self._round.add(site)
        if (loss := _find_loss(result)) is not None:
            self.results[site] = loss
        self.seeded_problem = self.seeded_problem or self._graphs.find_seeded()
        if self.step == before:
            return
        with tape.muted():
            if not tape.is_training:
                self._begin_training()
            if not tape.is_playing:
                tape.owner.begin_step(self.step)

    def _begin_training(self) -> None:
        tape = self._tape
        if tape.is_playing:
            self.on_training(tape.take(TRAINING)[1])
        else:
            tape.append((TRAINING, self.on_training(None)))
        tape.owner.begin_training()
        tape.is_training = True
        self._batches.begin_training()

    def _run_unlogged(self, site: str, facts: Site, run: Run) -> Any:
        result = self._run_whole(run, None, [])
        if self._graphs.keys and facts.calls <= PROBED_CALLS:
            # A change between two calls counts too, because the script may update the weights itself.
            self._probe_weights(site, self._probed.get(site, ([], []))[1])
        facts.probes = PROBED_CALLS - 1
        return result

    def _run_whole(self, run: Run, reads: list[Any] | None, constants: list[Any]) -> Any:
        tape = self._tape
        tape.is_new = False
        tape.has_effect = False
        self._graphs.begin_call(constants)
        self._reads.inner = reads
        tape.depth += 1
        try:
            return run()
        finally:
            tape.depth -= 1
            self._reads.inner = None

    def _run_open(self, run: Run) -> Any:
        self._open_calls += 1
        try:
            return run()
        finally:
            self._open_calls -= 1

    def _play(self, site: str, run: Run) -> Any:
        tape = self._tape
        _, mode, *details = tape.take(site)
        if mode == Mode.OPEN:
            return self._run_open(run)
        content, extras, generators = details
        if mode == Mode.SKIP:
            self._graphs.begin_call([])  # as in the recording, which tells the operators of different calls apart
            result = tape.make_zeros(content)
            if extras:
                self._graphs.repeat_draws(extras)
        else:
            result = self._run_whole(run, list(content), list(extras))
            tape.describe(result)
        if generators:
            self._batches.write_generators(generators)
        return result

    def _record(self, site: str, facts: Site, run: Run, arguments: Any) -> Any:
        tape = self._tape
        if facts.is_open:
            tape.append((site, int(Mode.OPEN)))
            return self._run_open(run)
        is_probed = facts.probes > 0
        before = self._describe_python(arguments) if 0 < facts.probes < PROBED_CALLS else None
        weights = self._digest_weights(self._probed[site][0]) if site in self._probed else []
        if is_probed or facts.draws:
            generators = read_generators(self._batches.list_shared())
        else:
            generators = {OPERATORS: dict(get_operator_seeds())}
        marks = mark_generators()
        reads: list[Any] = []
        try:
            result = self._run_whole(run, reads, [])
        except BaseException:  # the script may handle it, so the fast-forward must raise it too
            tape.append((site, int(Mode.REPEAT), reads, self._graphs.constants, None))
            raise
        form = tape.describe(result)
        changed = select_changed(generators) if is_probed or facts.draws else _select_seeds(generators)
        if not (is_probed or facts.draws) and (used := marks.items() - mark_generators().items()):
            # The call draws only now and then, or only in later epochs.
            names = {name for name, _ in used} - self._batches.list_shared()
            changed |= read_generators(marks.keys() - names) if names else {}
        facts.draws |= bool(changed.keys() - {OPERATORS})
        facts.is_open = form is None or tape.has_effect
        self.has_new_cells |= tape.is_new and bool(self._graphs.keys)
        if is_probed or tape.is_new or facts.is_open:
            tape.append((site, int(Mode.REPEAT), reads, self._graphs.constants, changed))
        else:
            tape.append((site, int(Mode.SKIP), form, tuple(self._graphs.draws), changed or None))
        if self._graphs.keys:
            self.seeded_problem = self.seeded_problem or self._graphs.find_seeded()
        if is_probed:
            facts.probes -= 1
            facts.is_open |= before is not None and before != self._describe_python(arguments)
            if self._graphs.keys and not facts.is_training:
                self._probe_weights(site, weights)
            if not facts.probes or facts.is_training or facts.is_open:
                self._probed.pop(site, None)
        return result

    def _describe_python(self, arguments: Any) -> dict[str, int]:
        described: dict[str, int] = {}
        with self._tape.muted(), self._tape.inspecting():
            roots = [*list_script_roots(), ("arguments", arguments)]
            described = walk(roots, self._batches.capture()[1]).describe_python()
        return described  # noqa: RET504 - it stays empty after an error

    def _probe_weights(self, site: str, before: list[int]) -> None:
        """A graph shows no gradient or optimizer to Python, so look at its parameters."""
        if self._has_trained:
            return
        parameters = self._graphs.list_parameters()
        if any(item.name.endswith(STEP_COUNTER) for item in parameters):
            self._has_trained = True
            return
        weights = sorted((item for item in parameters if item.requires_grad), key=lambda item: (item.size, item.name))
        smallest = [item for item in weights if has_value(item)][:PROBED_PARAMETERS]
        earlier = self._probed.get(site, (smallest, []))[0]
        self._has_trained = bool(before) and before != self._digest_weights(earlier)
        self._probed[site] = smallest, self._digest_weights(smallest)

    def _digest_weights(self, parameters: list[ms.Parameter]) -> list[int]:
        with self._tape.muted():
            return [digest_value(to_array(item)) for item in parameters]


def _find_loss(result: Any) -> ms.Tensor | None:
    """Return a call's first result if that is a single number."""
    first = result[0] if type(result) is tuple and result else result
    first = first[0] if type(first) is tuple and first else first
    return first if type(first) is ms.Tensor and first.size == 1 else None


def _select_seeds(before: dict[str, Any]) -> dict[str, Any]:
    seeds = get_operator_seeds()
    return {} if seeds == before[OPERATORS] else {OPERATORS: dict(seeds)}
