"""Data dependency tracing for `ctx.slice`: runs a network with perturbed layer outputs and observes what changes."""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from typing import Any

import numpy as np
from mindspore import Tensor, nn

from workers.compute.cells.modes import capture_modes
from workers.compute.device.arrays import make_tensor
from workers.compute.device.runtime import is_graph_mode, set_graph_mode
from workers.compute.device.trials import run_trial
from workers.data.collate import bind_keywords, find_keywords
from workers.numerics.state import Array
from workers.program import Program

Layers = Mapping[str, nn.Cell]
Change = Callable[[Array], Array]
Comparison = Callable[[Array, Array], Array]
"""Returns a mask of the elements that have changed, given the usual values and the present ones."""


@dataclass(frozen=True, slots=True)
class LayerTrace:
    """The inputs and outputs of layers in one run, by path and in call order."""

    inputs: dict[str, list[Array]]
    outputs: dict[str, list[Array]]
    given: list[Array]
    """The network's outputs."""


class DependencyTracer:
    """Compares perturbed runs of a network with a baseline run on one batch of training samples.

    With `is_training`, the user's own cells take their training branches. Each run is enclosed by `isolating`.
    """

    def __init__(
        self,
        program: Program,
        layers: Layers,
        batch: Sequence[Array],
        *,
        is_training: bool = False,
        isolating: Callable[[], AbstractContextManager[object]] = nullcontext,
    ) -> None:
        self._network = program.network
        self._forward = bind_keywords(program.network, find_keywords(program, is_training=True))
        self._layers = layers
        self._is_training = is_training
        self._isolating = isolating
        self._batch = [make_tensor(array) for array in batch]
        self.usual = self._run(lambda path, call, output: output)

    def changed(self, changes: Mapping[str, Change], differ: Comparison = np.not_equal) -> dict[str, Array]:
        """Return a mask of the changed input features of each affected layer. The key "" is the network output.

        `changes` perturbs the outputs of some layers. All other layers return their baseline outputs.
        """
        usual = self.usual
        now = run_trial(lambda: self._run(lambda path, call, _: changes.get(path, _same)(usual.outputs[path][call])))
        if now is None:  # the code between the layers has read the values, so anything may depend on them
            features = {path: np.ones(inputs[0].shape[-1], bool) for path, inputs in usual.inputs.items()}
            return {**features, "": np.ones(1, bool)}
        found = {path: _find_features(map(differ, usual.inputs[path], inputs)) for path, inputs in now.inputs.items()}
        found[""] = np.array(
            [a.shape != b.shape or differ(a, b).any() for a, b in zip(usual.given, now.given, strict=True)]
        )
        return {path: mask for path, mask in found.items() if mask.any()}

    def _run(self, give: Callable[[str, int, Array], Array]) -> LayerTrace:
        seen = LayerTrace(defaultdict(list), defaultdict(list), [])

        def watch(path: str, layer: nn.Cell) -> Any:
            def hook(cell: nn.Cell, given: Sequence[Tensor], output: Tensor) -> Tensor:
                seen.inputs[path].append(given[0].asnumpy().copy())  # it may be a parameter, which is perturbed later
                seen.outputs[path].append(output.asnumpy())
                return Tensor(give(path, len(seen.outputs[path]) - 1, seen.outputs[path][-1]))

            return layer.register_forward_hook(hook)

        hooks = [watch(path, layer) for path, layer in self._layers.items()]
        try:
            with self._isolating(), _eager_mode(self._network, is_training=self._is_training):
                seen.given.extend(_arrays(self._forward(*self._batch)))
        finally:
            for hook in hooks:
                hook.remove()
        return seen


def _same(output: Array) -> Array:
    return output


def _find_features(masks: Iterable[Array]) -> Array:
    """Return a mask of the last-axis features that are set anywhere."""
    each = [mask.reshape(-1, mask.shape[-1]).any(0) for mask in masks]
    found: Array = np.logical_or.reduce(each)
    return found


@contextmanager
def _eager_mode(network: nn.Cell, *, is_training: bool) -> Iterator[None]:
    """Run cells in PyNative mode within the context. MindSpore's own, such as dropout, are in evaluation mode."""
    was_graph_mode = is_graph_mode()
    modes = capture_modes(network)
    set_graph_mode(False)
    modes.evaluate()
    if is_training:
        for path, cell in network.cells_and_names():
            if path not in modes.eval_paths and not type(cell).construct.__module__.startswith("mindspore."):
                cell.add_flags(training=True)
    try:
        yield
    finally:
        modes.train()
        set_graph_mode(was_graph_mode)


def _arrays(given: Any) -> Iterator[Array]:
    """Yield the tensors in a nested output as arrays."""
    if isinstance(given, Tensor):
        yield given.asnumpy().copy()
    elif isinstance(given, dict | list | tuple):
        items = given.values() if isinstance(given, dict) else given
        for item in items:
            yield from _arrays(item)
