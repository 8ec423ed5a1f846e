"""The implementations of `Backend`, and the selection of one for a job."""

from typing import TYPE_CHECKING

from mindspore import get_current_device

from ...settings import Params
from ..backend import Backend
from .ascend import AscendBackend
from .kernels import KernelBackend
from .plain import PlainBackend

if TYPE_CHECKING:
    from muster import Context


def select_backend(ctx: "Context", params: Params) -> Backend:
    """Return the backend for the rank's device. A host of an earlier release lacks the operators for Ascend."""
    if params.kernels and (kernels := ctx._select_kernels(params.kernels)):
        return KernelBackend(ctx, kernels)
    has_ascend_operators = get_current_device().device_target == "Ascend" and hasattr(ctx, "select_operator")
    return AscendBackend(ctx) if has_ascend_operators else PlainBackend(ctx)
