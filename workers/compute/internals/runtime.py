"""MindSpore's private runtime interfaces: the context, operator dispatch and tensor memory."""

import ctypes
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from typing import Any
from unittest.mock import patch

import mindspore as ms
from mindspore import Tensor, context, ops
from mindspore.ops import primitive

with suppress(ImportError):
    from mindspore._c_expression import MSContext
with suppress(ImportError):
    from mindspore._c_expression import MixedPrecisionType


def read_plugin_error(library: str) -> str:
    """Return MindSpore's first error from loading the backend plugins whose names contain `library`, or ""."""
    lines = str(MSContext.get_instance().load_plugin_error()).splitlines()
    return next((line for line in lines if library in line), "")


def read_chip_family() -> str:
    """Return the NPU family, such as `ascend910b`, without initializing the device. Empty on other devices."""
    return str(MSContext.get_instance().get_ascend_soc_version())


def get_compute_stream() -> int:
    """Return the driver's handle of the stream on which MindSpore launches operators."""
    read_capsule = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.py_object, ctypes.c_char_p)
    capsule = ms.runtime.default_stream().device_stream()
    return int(read_capsule(("PyCapsule_GetPointer", ctypes.pythonapi))(capsule, None))


def probe_compute_stream() -> bool:
    """Return whether this release of MindSpore gives the stream's handle. Python checks the capsule's type and name."""
    try:
        get_compute_stream()
    except (AttributeError, TypeError, ValueError):
        return False
    return True


def map_context_value(key: str, resolve: Callable[[Any], Any]) -> None:
    """Pass each value that `set_context` gets for `key` through `resolve`, for the rest of the process."""
    original = getattr(context._Context, f"set_{key}")

    def set_resolved(self: Any, value: Any) -> Any:
        return original(self, resolve(value))

    context._Context.setters[key] = set_resolved
    setattr(context._Context, f"set_{key}", set_resolved)


def get_mode() -> int:
    """Return the execution mode as a cell's call reads it. `get_context` takes as long as launching a kernel."""
    return int(context._get_mode())


@contextmanager
def ignoring_precision() -> Iterator[None]:
    """Keep the types of operands within the context. In a cell with `to_float`, MindSpore casts those of each call."""
    ms.nn.cell._pynative_executor.set_mixed_precision_type(MixedPrecisionType.NOTSET)
    try:
        yield
    finally:
        ms.nn.cell._pynative_executor.set_mixed_precision_type(MixedPrecisionType.NOTSET, False)


def discard_tape() -> None:
    """Close the tape that an error within `mindspore.grad` leaves open. Later calls would count as nested in it."""
    ms.nn.cell._pynative_executor.clear_res()


def dispatch_inline() -> None:
    """Run PyNative's queued tasks on the calling thread, if this MindSpore build can. Results are unaffected.

    Otherwise each graph call on the tape waits for a queue thread, and both threads spin.
    """
    if disable_queues := getattr(ms._c_expression, "disable_multi_thread", None):
        disable_queues()


@cache
def synchronize_streams_only() -> None:
    """Make MindSpore's `synchronize` wait for its default and current streams, for the rest of the process.

    Otherwise it waits for the whole device, and so for each send that a peer has not yet begun to receive.
    """

    def synchronize() -> None:
        ms.runtime.current_stream().synchronize()
        ms.runtime.default_stream().synchronize()

    ms.runtime.stream.synchronize_ = synchronize
    ms.hal.stream.synchronize_ = synchronize


def precede_reads(prepare: Callable[[], None]) -> None:
    """Call a function before Python gets the values of any tensor, for the rest of the process."""

    def wrap(read: Callable[..., Any]) -> Callable[..., Any]:
        def prepare_and_read(*args: Any, **kwargs: Any) -> Any:
            prepare()
            return read(*args, **kwargs)

        return prepare_and_read

    for name in "asnumpy", "_item", "_tolist", "__repr__":
        setattr(Tensor, name, wrap(getattr(Tensor, name)))


def share_memory(tensor: Tensor) -> Tensor:
    """Return an untracked tensor that keeps and aliases a tensor's present memory. It needs MindSpore 2.10."""
    return ms._c_expression.TensorPy.data.__get__(tensor)


def is_tracked(tensor: Tensor) -> bool:
    """Return whether the autograd tape follows a tensor."""
    return bool(tensor._requires_grad)


@contextmanager
def refusing_random(operators: Collection[str], refuse: Callable[[str], None]) -> Iterator[None]:
    """Call `refuse` with the name of any of these operators, or of a Generator, that uncompiled code uses."""
    run = primitive._run_op

    def run_checked(operator: Any, name: str, arguments: Any) -> Any:
        if name in operators:
            refuse(name)
        return run(operator, name, arguments)

    # Operators with a C++ entry point bypass `_run_op`, but take their seed from a Generator.
    with (
        patch.object(primitive, "_run_op", run_checked),
        patch.object(ms.Generator, "_step", lambda *_: refuse("Generator")),
    ):
        yield


def probe_refusal() -> bool:
    """Return whether `refusing_random` sees a random operator."""
    seen: list[str] = []
    with refusing_random({"StandardNormal"}, seen.append):
        ops.StandardNormal()((1,))
    return bool(seen)
