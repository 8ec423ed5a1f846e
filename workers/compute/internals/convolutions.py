"""Convolutions in the memory formats that oneDNN prefers, for `convolutions: optimized`.

MindSpore passes plain NCHW arrays, for which oneDNN has only slow kernels. The hook (workers/kernels/hooks) replaces
the three functions through which MindSpore's CPU operators create, run and destroy oneDNN's primitives, so no graph
changes. Its kernels add in another order, so a job has to opt in, and the numeric class records whether it is active.
"""

import ctypes
from contextlib import ExitStack
from functools import cache
from pathlib import Path

import mindspore as ms
import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

from workers.compute.internals.guards import CONVOLUTIONS
from workers.compute.internals.linking import list_regions, list_slots, write_slot
from workers.compute.internals.matmul_kernel import (
    FLOAT32,
    Argument,
    Dimensions,
    Handle,
    check_status,
    create_handle,
    start_runtime,
)
from workers.kernels.build import CONVOLUTION_TARGET
from workers.kernels.library import open_library
from workers.numerics.state import Array

OPERATORS = "plugin/libmindspore_ops_cpu.so"
REPLACEMENTS = {f"dnnl_primitive_{verb}".encode(): f"{verb}_primitive" for verb in ("create", "execute", "destroy")}
"""The hook's function for each import of the operators."""
FORWARD_TRAINING = 64
DIRECT = 1
PASSES = {"forward": (1, 33, 17), "backward_data": (129, 33, 145), "backward_weights": (1, 161, 145)}
"""oneDNN's argument numbers of the input, the filter and the output, or of their gradients."""


@cache
def install_hook() -> bool:
    """Redirect the convolutions that MindSpore creates from now on, and return whether that succeeded.

    Otherwise they all keep their plain formats. Raises UnfitNode if the hook's library is not built.
    """
    if not CONVOLUTIONS.is_met():
        return False
    hook = open_library(CONVOLUTION_TARGET)
    path = Path(ms.__file__).parent / "lib" / OPERATORS
    try:
        ctypes.CDLL(str(path))  # MindSpore loads it only for the first operator
        slots = {name: list_slots(path, symbol) for symbol, name in REPLACEMENTS.items()}
        if not (all(slots.values()) and hook.bind_onednn(Handle(start_runtime().library._handle)) and _probe(hook)):
            return False
        regions = list_regions(path.name)
        # `create` is last. Without it, the other two pass everything through, so a failure here changes nothing.
        for name, addresses in reversed(slots.items()):
            for slot in addresses:
                write_slot(slot, ctypes.cast(hook[name], Handle), regions)
    except (OSError, RuntimeError):
        return False
    return True


def _probe(hook: ctypes.CDLL) -> bool:
    """Compare the three passes of a convolution with NumPy. The values are small integers, so all sums are exact.

    It runs no operator of MindSpore, after which a program could no longer configure the runtime.
    """
    rng = np.random.default_rng(0)
    shapes = (2, 17, 5, 6), (19, 17, 2, 3), (2, 19, 4, 4)
    x, weight, d_y = (rng.integers(-4, 5, shape).astype(np.float32) for shape in shapes)
    window = 1, 1, *weight.shape[2:]
    windows = sliding_window_view(x, window).squeeze()
    d_windows = sliding_window_view(np.pad(d_y, ((0, 0), (0, 0), (1, 1), (2, 2))), window).squeeze()
    expected = {
        "forward": (x, weight, np.einsum("nihwkl,oikl->nohw", windows, weight)),
        "backward_data": (np.einsum("nohwkl,oikl->nihw", d_windows, weight[..., ::-1, ::-1]), weight, d_y),
        "backward_weights": (x, np.einsum("nihwkl,nohw->oikl", windows, d_y), d_y),
    }
    for name, tensors in expected.items():
        arrays = [x.copy(), weight.copy(), d_y.copy()]
        _run_pass(hook, name, arrays)
        if not all(map(np.array_equal, arrays, tensors)):
            return False
    return True


def _run_pass(hook: ctypes.CDLL, name: str, arrays: list[Array]) -> None:
    """Call the hook as MindSpore would, with plain formats. The pass overwrites one of the arrays."""
    runtime = start_runtime()
    library = runtime.library
    with ExitStack() as stack:

        def create(kind: str, constructor: str, *arguments: object) -> Handle:
            handle = create_handle(library, constructor, *arguments)
            stack.callback(library[f"dnnl_{kind}_destroy"], handle)
            return handle

        formats = []
        memories = []
        for array in arrays:
            strides = Dimensions(*(step // array.itemsize for step in array.strides))
            layout = array.ndim, Dimensions(*array.shape), FLOAT32, strides
            formats.append(create("memory_desc", "memory_desc_create_with_strides", *layout))
            memories.append(create("memory", "memory_create", formats[-1], runtime.engine, Handle(array.ctypes.data)))
        x, weight, y = formats
        # Each None is a bias, or the descriptor of the forward pass, which is only a hint.
        operands = {
            "forward": (FORWARD_TRAINING, DIRECT, x, weight, None, y),
            "backward_data": (DIRECT, x, weight, y),
            "backward_weights": (DIRECT, x, weight, None, y),
        }[name]
        geometry = Dimensions(1, 1), Dimensions(), Dimensions(), Dimensions()
        options = (None,) if name == "forward" else (None, None)
        constructor = f"convolution_{name}_primitive_desc_create"
        plain = create("primitive_desc", constructor, runtime.engine, *operands, *geometry, *options)
        primitive = Handle()
        check_status(hook.create_primitive(ctypes.byref(primitive), plain))
        stack.callback(hook.destroy_primitive, primitive)
        arguments = (Argument * len(arrays))(*map(Argument, PASSES[name], memories))
        check_status(hook.execute_primitive(primitive, runtime.stream, len(arrays), arguments))
