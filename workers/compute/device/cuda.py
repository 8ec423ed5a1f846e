"""NVIDIA GPUs through MindSpore's CUDA 11 plugin. Not run on hardware; see docs/decisions/runtime.md.

The code rests on these assumptions. Paths refer to the MindSpore 2.10.0 wheel.

- The plugin needs the driver, the CUDA 11 libraries and cuDNN 8 (lib/plugin/libmindspore_gpu.so.11.6).
- Ray lists one device in CUDA_VISIBLE_DEVICES, so a rank uses device 0 (Ray's _private/utils.py).
- With CUDA_DEVICE_ORDER=PCI_BUS_ID, CUDA numbers GPUs as `nvidia-smi` does. This is not confirmed.
- `algo_1` makes both convolution gradients deterministic (device_context/gpu/op_tuning.py), and convolutions use TF32
  unless it is disabled (device_context/gpu/op_precision.py).
- cuBLAS is reproducible for one version, architecture and multiprocessor count. With several streams it needs
  CUBLAS_WORKSPACE_CONFIG (its manual, as quoted by others).
- The plugin has no bfloat16 kernel and no `Tensor.copy_` (tests/cuda), so copies use `ops.Assign`, and frozen bfloat16
  weights take four bytes per element.
"""

import ctypes
import os

import mindspore as ms

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.common.wire.devices import DeviceKind
from workers.compute.device.interface import Accelerator
from workers.compute.internals.runtime import read_plugin_error

DRIVER = "libcuda.so.1"
RUNTIME = "libcudart.so.11.0"
CUBLAS = "libcublas.so.11"
CUDNN = "libcudnn.so.8"
NVRTC = "libnvrtc.so.11.2"
"""MindSpore's plugin for CUDA 11.6 links to this library."""
NVRTC_11_1 = "libnvrtc.so.11.1"
"""The plugin for CUDA 11.1 links to this one instead."""
TOOLKIT = (
    RUNTIME,
    CUBLAS,
    "libcurand.so.10",
    "libcusolver.so.11",
    "libcufft.so.10",
    "libcusparse.so.11",
    NVRTC,
)
LIBRARIES = {"device_no_cuda_driver": (DRIVER,), "device_no_cuda": TOOLKIT, "device_no_cudnn": (CUDNN,)}
"""The libraries that MindSpore's GPU plugins link to, by the message for a missing one."""
AMPERE = 8
"""The first major compute capability with bfloat16."""


class Cuda(Accelerator):
    """An NVIDIA GPU."""

    kind: DeviceKind = "gpu"
    target = "GPU"

    def count(self) -> int:
        """Return the number of visible GPUs. Raises ProgramError if there is none."""
        if not ms.device_context.gpu.is_available():
            raise ProgramError(Reason.all(self.find_faults()))
        try:
            count = int(ms.device_context.gpu.device_count())
        except RuntimeError as error:
            raise ProgramError(Reason.of("device_no_gpu", why=error)) from error
        if count == 0:
            raise ProgramError(Reason.of("device_no_gpu", why="cudaGetDeviceCount = 0"))
        return count

    def enable_determinism(self) -> dict[str, str]:
        """Select deterministic cuBLAS and cuDNN algorithms, disable TF32, and return what the results depend on."""
        os.environ["CUBLAS_WORKSPACE_CONFIG"] = ":4096:8"  # read when the first cuBLAS handle is created
        ms.set_deterministic(True)
        gpu = ms.device_context.gpu
        # By default, cuDNN may choose algorithms that add with atomics.
        gpu.op_tuning.conv_fprop_algo("precomp_gemm")
        gpu.op_tuning.conv_dgrad_algo("algo_1")
        gpu.op_tuning.conv_wgrad_algo("algo_1")
        gpu.op_precision.matmul_allow_tf32(False)
        gpu.op_precision.conv_allow_tf32(False)
        # cuBLAS is reproducible only for equal numbers of multiprocessors, in which MIG instances of one model differ.
        return {**read_versions(), "multiprocessors": str(self._read_properties().multi_processor_count)}

    def has_bf16_hardware(self) -> bool:
        """Return whether the GPU is of the Ampere generation or newer."""
        return int(self._read_properties().major) >= AMPERE

    def find_faults(self) -> list[str]:
        """Return why MindSpore cannot use GPUs: missing libraries, or else the error of its GPU plugin."""
        if ms.device_context.gpu.is_available():
            return []
        missing = {code: [name for name in names if _is_missing(name)] for code, names in LIBRARIES.items()}
        faults: list[str] = [Reason.of(code, libraries=", ".join(names)) for code, names in missing.items() if names]
        return faults or [Reason.of("device_no_gpu_plugin", version=ms.__version__, why=read_plugin_error("gpu"))]


def read_versions() -> dict[str, str]:
    """Return the version numbers of the loaded CUDA runtime, cuBLAS and cuDNN."""
    runtime = ctypes.c_int()
    parts = [ctypes.c_int() for _ in range(3)]
    ctypes.CDLL(RUNTIME).cudaRuntimeGetVersion(ctypes.byref(runtime))
    for index, part in enumerate(parts):  # MAJOR_VERSION, MINOR_VERSION, PATCH_LEVEL
        ctypes.CDLL(CUBLAS).cublasGetProperty(index, ctypes.byref(part))
    cublas = ".".join(str(part.value) for part in parts)
    return {"cuda": str(runtime.value), "cublas": cublas, "cudnn": str(ctypes.CDLL(CUDNN).cudnnGetVersion())}


def _is_missing(library: str) -> bool:
    alternatives = (NVRTC, NVRTC_11_1) if library == NVRTC else (library,)
    return not any(map(_can_load, alternatives))


def _can_load(library: str) -> bool:
    try:
        ctypes.CDLL(library)
    except OSError:
        return False
    return True
