"""Ascend NPUs through CANN. Tested on an emulator, never on hardware; see docs/decisions/runtime.md.

The code uses APIs documented for MindSpore 2.5 to 2.10, and rests on these assumptions. Their sources are CANN's
manuals at hiascend.com, the driver at gitcode.com/cann/driver, and those named:

- Ray lists one device in ASCEND_RT_VISIBLE_DEVICES, so a rank uses device 0 (Ray's _private/accelerators/npu.py).
- Indices count the devices present, so a container's NPU 0 may be /dev/davinci4 (vllm-ascend, pull request 16256).
- Graphs need `jit_level` O0. Whole-graph execution, the 910A's default, may keep its own copy of the weights
  (MindSpore's `MsContext::GetJitLevel`).
- Without virtual memory management, as on the 910A, a rank takes 15/16 of the free device memory, so a second rank does
  not fit (MindSpore's `AscendVmmAdapter` and `AscendMemAdapter`).
- HCCL needs a passwd entry (vllm-ascend, issue 9490).
- The 910A saturates on overflow. First-generation chips have the names in MindSpore's `kAscendSocVersions`.
- CANN cannot profile operators when ASCEND_RT_VISIBLE_DEVICES is set, and its compiler needs further Python packages.
- The CANN version is in the file that MindSpore's run_check/_check_version.py reads, or in the installer's record.

workers/host/npu_table.py and npu_faults.py have the assumptions about `npu-smi`.
"""

import importlib
import os

import mindspore as ms

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.common.wire.devices import DeviceKind, npu_lacks_bf16, read_cann_version
from workers.compute.device.interface import Accelerator
from workers.compute.internals.runtime import read_plugin_error

RUNTIME_OPTIONS = "MS_DEV_RUNTIME_CONF"


class Ascend(Accelerator):
    """An Ascend NPU."""

    kind: DeviceKind = "npu"
    target = "Ascend"

    def count(self) -> int:
        """Return the number of visible NPUs. Raises ProgramError if there is none, or if they cannot be counted."""
        ascend = ms.device_context.ascend
        try:
            count = int(ascend.device_count()) if ascend.is_available() else 0
        except RuntimeError as error:  # for example, no permission for /dev/davinci*
            raise ProgramError(Reason.of("refused_uncounted_npus", why=error)) from error
        if count == 0:
            raise ProgramError(Reason.of("refused_no_npu"))
        return count

    def configure(self, threads: int, *, pins_threads: bool = True) -> dict[str, str]:
        """See Accelerator.configure."""
        # MindSpore inlines a graph's branches, and then cannot run them with one dispatch thread.
        options = os.environ.get(RUNTIME_OPTIONS, "")
        if threads == 1 and "switch_inline" not in options:
            os.environ[RUNTIME_OPTIONS] = ",".join(filter(None, [options, "switch_inline:False"]))
        return super().configure(threads, pins_threads=pins_threads)

    def enable_determinism(self) -> dict[str, str]:
        """Enable deterministic kernels and kernel-by-kernel execution, and return the CANN version."""
        ms.set_deterministic(True)
        # Disable whole-graph execution (the 910A default), which may miss writes made by transfer.py between runs.
        ms.set_context(jit_config={"jit_level": "O0"})
        return {"cann": read_cann_version(os.environ)}

    def has_bf16_hardware(self) -> bool:
        """See Device.has_bf16_hardware."""
        return not npu_lacks_bf16(self.read_name())

    def find_faults(self) -> list[str]:
        """Return why MindSpore cannot use NPUs: the error of its Ascend plugin, or else that of CANN's compiler."""
        if not ms.device_context.ascend.is_available():
            return [Reason.of("device_no_ascend_plugin", why=read_plugin_error("ascend"))]
        fault = compiler_fault()
        return [Reason.of("device_no_cann_compiler", why=fault)] if fault else []


def compiler_fault(module: str = "te") -> str:
    """Return the error from importing CANN's operator compiler, or ""."""
    try:
        importlib.import_module(module)
    except Exception as error:  # noqa: BLE001 - it runs CANN's code, which may raise anything
        return f"{type(error).__name__}: {error}"
    return ""
