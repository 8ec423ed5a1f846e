"""The spec's `convolutions`: the choice of a CPU's convolution kernels, its numeric class entry and its warnings."""

import platform
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import mindspore as ms
from mindspore import nn, ops

from workers.common.messages.reason import Reason
from workers.common.wire.protocol import Work
from workers.compute.device.cpu import avoid_reference_convolution
from workers.compute.device.runtime import is_cpu_target
from workers.compute.internals.convolutions import install_hook
from workers.compute.internals.guards import CONVOLUTIONS
from workers.numerics.numeric_class import CONVOLUTION_KERNELS
from workers.snapshot.nodes import nested_code

LAYERS = nn.Conv1d, nn.Conv2d, nn.Conv3d, nn.Conv1dTranspose, nn.Conv2dTranspose, nn.Conv3dTranspose
OPERATORS = ops.Conv2D, ops.Conv3D, ops.Conv2DTranspose, ops.Conv3DTranspose
FUNCTIONS = ops.conv1d, ops.conv2d, ops.conv3d, ops.conv3d_transpose
CALLED_NAMES = frozenset(each.__name__ for each in (*OPERATORS, *FUNCTIONS))
ListFunctions = Callable[[Sequence[nn.Cell]], Iterable[Callable[..., Any]]]
"""Returns the user's functions that some cells may call."""


def select_convolutions(work: Work) -> dict[str, str]:
    """Apply the setting after `choose_device` and before user code runs, and return its numeric class entry.

    The entry names the kernels that this rank really has. A job therefore refuses a rank that has fallen back.
    """
    if work.convolutions == "plain" or not is_cpu_target():
        return {}
    if not CONVOLUTIONS.is_met():  # after a failed probe, oneDNN has already read its limit
        avoid_reference_convolution()
    return {CONVOLUTION_KERNELS: "optimized" if install_hook() else "plain"}


def has_convolution_layers(cell: nn.Cell) -> bool:
    """Return whether a cell contains one of LAYERS. The hashes of elastic scripts depend on this definition."""
    return any(isinstance(each, LAYERS) for _, each in cell.cells_and_names())


def describe_convolutions(work: Work, roots: Sequence[nn.Cell], list_functions: ListFunctions) -> tuple[Reason, ...]:
    """Return a warning if the setting has no effect here, or if these cells would be faster with it."""
    if work.convolutions == "plain":
        would_gain = work.device == "cpu" and CONVOLUTIONS.is_met() and _has_convolution(roots, list_functions)
        return (Reason.of("convolutions_slow"),) if would_gain else ()
    if not is_cpu_target():
        return (Reason.of("convolutions_on_accelerator", kind=work.device.upper()),)
    if not CONVOLUTIONS.is_met():
        return (Reason.of("convolutions_unsupported", version=ms.__version__, machine=platform.machine()),)
    return () if install_hook() else (Reason.of("convolutions_probe_failed"),)


def _has_convolution(roots: Sequence[nn.Cell], list_functions: ListFunctions) -> bool:
    """Find layers, operators in attributes and globals, and calls such as `ops.conv2d`."""
    cells = [cell for root in roots for _, cell in root.cells_and_names()]
    if any(isinstance(cell, LAYERS) or any(map(_is_operator, vars(cell).values())) for cell in cells):
        return True
    # `self.conv1d` can be any layer.
    called = {name for name in CALLED_NAMES if not any(hasattr(cell, name) for cell in cells)}
    for function in list_functions(roots):
        names = {name for code in nested_code(function.__code__) for name in code.co_names}
        if names & called or any(_is_operator(function.__globals__.get(name)) for name in names):
            return True
    return False


def _is_operator(value: object) -> bool:
    return isinstance(value, OPERATORS) or id(value) in map(id, FUNCTIONS)
