"""The spec's `convolutions`: the choice of a CPU's convolution kernels, its numeric class entry and its warnings."""

import platform
from collections.abc import Iterable

import mindspore as ms
from mindspore import nn, ops

from workers.common.messages.reason import Reason
from workers.common.wire.protocol import Work
from workers.compute.device.cpu import avoid_reference_convolution
from workers.compute.device.runtime import is_cpu_target
from workers.compute.internals.convolutions import install_hook
from workers.compute.internals.guards import CONVOLUTIONS
from workers.numerics.numeric_class import CONVOLUTION_KERNELS

LAYERS = nn.Conv1d, nn.Conv2d, nn.Conv3d, nn.Conv1dTranspose, nn.Conv2dTranspose, nn.Conv3dTranspose
OPERATORS = ops.Conv2D, ops.Conv3D, ops.Conv2DTranspose, ops.Conv3DTranspose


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


def describe_convolutions(work: Work, roots: Iterable[nn.Cell]) -> tuple[Reason, ...]:
    """Return a warning if the setting has no effect here, or if these cells would be faster with it."""
    if work.convolutions == "plain":
        would_gain = work.device == "cpu" and CONVOLUTIONS.is_met() and any(map(_holds_convolution, roots))
        return (Reason.of("convolutions_slow"),) if would_gain else ()
    if not is_cpu_target():
        return (Reason.of("convolutions_on_accelerator", kind=work.device.upper()),)
    if not CONVOLUTIONS.is_met():
        return (Reason.of("convolutions_unsupported", version=ms.__version__, machine=platform.machine()),)
    return () if install_hook() else (Reason.of("convolutions_probe_failed"),)


def _holds_convolution(root: nn.Cell) -> bool:
    """Also find an operator in a cell's attribute. It cannot find a call of `ops.conv2d`."""
    values = (value for _, cell in root.cells_and_names() for value in vars(cell).values())
    return has_convolution_layers(root) or any(isinstance(value, OPERATORS) for value in values)
