"""Workaround for a memory leak in MindSpore's PyNative CPU operators, by symbol rebinding.

`DeviceAddressUtils::CreateInputKernelTensor` gives each scalar or tuple argument a `DeviceAddress` without a deleter,
so 512 bytes never return to the memory pool. It then marks the address as persistent, which the CPU allocator ignores.
That call is redirected to the method that installs the default deleter.
"""

import ctypes
from functools import cache
from pathlib import Path

import mindspore as ms

from workers.compute.internals.guards import SCALAR_LEAK
from workers.compute.internals.linking import open_loaded, rebind_import

LIBRARIES = ("libmindspore_ops_cpu.so", "libmindspore_pyboost.so")
SET_PERSISTENT = b"_ZN9mindspore6device13DeviceAddress23set_from_persistent_memEb"
SET_DELETER = "_ZN9mindspore6device13DeviceAddress19SetDevicePtrDeleterEv"


@cache
def patch_scalar_leak() -> bool:
    """Make operators free their scalar arguments, and return whether that succeeded. Results are unaffected."""
    if not SCALAR_LEAK.is_met():
        return False
    try:
        core = open_loaded(Path(ms.__file__).parent / "lib" / "libmindspore_core.so")
        set_deleter = ctypes.cast(core[SET_DELETER], ctypes.c_void_p)
        return rebind_import(LIBRARIES, SET_PERSISTENT, set_deleter)
    except (AttributeError, OSError):
        return False
