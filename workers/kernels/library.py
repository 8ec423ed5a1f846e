"""Run-time dispatch: selection and loading of the kernel library for this CPU. All targets give identical results."""

import ctypes
import functools
import importlib
import os
import platform

import numpy as np

from workers.common.errors import UnfitNode
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason
from workers.common.wire.devices import KERNEL_TARGET_VARIABLE

from . import build

# The levels of the x86-64 psABI, in NumPy's names.
X86_64_V3 = ("SSE3", "SSSE3", "SSE41", "SSE42", "POPCNT", "AVX", "AVX2", "F16C", "FMA3")
X86_64_V4 = (*X86_64_V3, "AVX512F", "AVX512BW", "AVX512CD", "AVX512DQ", "AVX512VL")
REQUIRED_FEATURES: dict[str, dict[str, tuple[str, ...]]] = {
    "x86_64": {"avx512": X86_64_V4, "avx2": X86_64_V3, "x86_64": ()},
    "aarch64": {"aarch64": ()},
}
"""The targets of each architecture, fastest first, and the CPU features that each needs."""


def read_cpu_features() -> dict[str, bool]:
    """Return the features that NumPy found with CPUID. Under QEMU, /proc/cpuinfo describes the host instead."""
    package = "numpy.core" if np.__version__.startswith("1.") else "numpy._core"
    return dict(importlib.import_module(f"{package}._multiarray_umath").__cpu_features__)


def list_targets() -> list[str]:
    """Return the targets that this CPU can run, fastest first."""
    features = read_cpu_features()
    targets = REQUIRED_FEATURES[platform.machine()]
    return [target for target, required in targets.items() if all(map(features.get, required))]


def select_target(target: str | None = None) -> str:
    """Return `target`, the target in the environment, or the fastest one. Refuse a target that this CPU cannot run."""
    supported = list_targets()
    target = target or os.environ.get(KERNEL_TARGET_VARIABLE) or supported[0]
    if target not in supported:
        raise UnfitNode(Reason.of(Code.KERNEL_TARGET_UNSUPPORTED, target=target, targets=", ".join(supported)))
    return target


@functools.cache
def load_library(target: str | None = None) -> ctypes.CDLL:
    """Load the library of `select_target(target)`. See open_library."""
    return open_library(select_target(target))


def open_library(target: str) -> ctypes.CDLL:
    """Load any library of build.py. Raise UnfitNode if it is missing, out of date or not loadable."""
    path = build.locate_library(target)
    try:
        if not build.is_current(target):
            raise UnfitNode(Reason.of(Code.KERNELS_NOT_BUILT, path=path))
        # The baseline target calls fmaf, and the libraries name no dependencies.
        ctypes.CDLL("libm.so.6", ctypes.RTLD_GLOBAL)
        return ctypes.CDLL(str(path))
    except OSError as error:
        raise UnfitNode(Reason.of(Code.KERNELS_NOT_LOADED, path=path, why=error)) from error
