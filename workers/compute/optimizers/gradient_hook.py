"""Execution of the `on_gradients` hook as if on whole gradients, although `ctx.slice` has split the parameters.

A hook whose data flow is the same on slices, such as clipping by value or by the global norm, runs on the slices. That
avoids a copy and keeps the rounding of earlier releases. Any other hook gets the concatenated gradients.
"""

import logging
from collections.abc import Callable, Sequence
from dataclasses import replace

from mindspore import Parameter, Tensor, nn, ops

from workers.compute.cells.graphs import Apply
from workers.compute.device.faults import raise_if_fault
from workers.compute.optimizers.equivalence import Reference, compile_update
from workers.compute.optimizers.restriction import get_user_name
from workers.compute.tensor_parallel.sliced_layers import get_slice_info
from workers.program import Program

log = logging.getLogger(__name__)
Gradients = tuple[Tensor, ...]
Hook = Callable[[Gradients], Gradients]


def make_hooked_update(program: Program, optimizer: nn.Optimizer, unsliced: nn.Optimizer, scale: float) -> Apply:
    """Return the update graph of `optimizer`, in which `on_gradients` acts as it does with the unsliced optimizer."""
    graph: Apply = Apply(program, optimizer, scale).set_train()
    if program.on_gradients is None or not any(map(get_slice_info, optimizer.parameters)):
        return graph
    if not _is_equivalent(graph, optimizer, Apply(program, unsliced, scale).set_train(), unsliced):
        hook = _wrap_hook(program.on_gradients, unsliced.parameters, optimizer.parameters)
        graph = Apply(replace(program, on_gradients=hook), optimizer, scale).set_train()
    return graph


def _is_equivalent(graph: Apply, optimizer: nn.Optimizer, unsliced_graph: Apply, unsliced: nn.Optimizer) -> bool:
    held = {item.name: item for item in optimizer.parameters}
    names = {item.name for item in unsliced.parameters}
    try:
        reference = Reference(unsliced, compile_update(unsliced_graph, unsliced, is_runnable=False), names)
        return not any(reference.find_differences(optimizer, compile_update(graph, optimizer, is_runnable=True), held))
    except Exception as error:  # a hook may raise anything on slices; its own errors recur on whole gradients
        raise_if_fault(error)
        log.info("on_gradients cannot be verified on slices, so it gets whole gradients", exc_info=True)
        return False


def _wrap_hook(hook: Hook, whole: Sequence[Parameter], local: Sequence[Parameter]) -> Hook:
    """Adapt a hook for the gradients of `whole` to those of `local`."""
    indices: dict[str, list[int]] = {item.name: [] for item in whole}
    for index, item in sorted(enumerate(local), key=lambda pair: _get_offset(pair[1])):
        indices[get_user_name(item)].append(index)
    positions = {name: position for position, name in enumerate(indices)}
    joins = tuple(_make_join(tuple(group), local[group[0]]) for group in indices.values())
    picks = tuple(_make_pick(positions[get_user_name(item)], item) for item in local)

    def run_hook(gradients: Gradients) -> Gradients:
        changed = hook(tuple([join(gradients) for join in joins]))
        return tuple([pick(changed) for pick in picks])

    return run_hook


def _get_offset(parameter: Parameter) -> int:
    info = get_slice_info(parameter)
    return info.offset if info else 0


def _make_join(indices: tuple[int, ...], first: Parameter) -> Callable[[Gradients], Tensor]:
    info = get_slice_info(first)
    axis = 0 if info is None else info.axis

    def join(gradients: Gradients) -> Tensor:
        return gradients[indices[0]] if len(indices) == 1 else ops.concat([gradients[index] for index in indices], axis)

    return join


def _make_pick(position: int, parameter: Parameter) -> Callable[[Gradients], Tensor]:
    info = get_slice_info(parameter)
    shape = tuple(parameter.shape)
    begin = None if info is None else tuple(info.offset if axis == info.axis else 0 for axis in range(len(shape)))

    def pick(gradients: Gradients) -> Tensor:
        return gradients[position] if begin is None else ops.Slice()(gradients[position], begin, shape)

    return pick
