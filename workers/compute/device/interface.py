"""The device interface, and the checks that all accelerators share."""

import os
import re
from abc import ABC, abstractmethod
from typing import Any

import mindspore as ms
from mindspore import Tensor, ops

from workers.common.errors import ProgramError
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason
from workers.common.wire.devices import VISIBLE_VARIABLES, DeviceKind
from workers.common.wire.protocol import THREAD_POOL
from workers.compute.device.faults import raise_if_fault

NAMES_BF16 = re.compile("bfloat16|bf16", re.IGNORECASE)


class Device(ABC):
    """The device on which a process computes. Call `select` first, and before any operator runs."""

    kind: DeviceKind
    target: str
    """MindSpore's `device_target`."""

    @abstractmethod
    def select(self) -> None:
        """Make this MindSpore's device. Raise ProgramError if it is unavailable: there is no fallback."""

    @abstractmethod
    def configure(self, threads: int, *, pins_threads: bool = True) -> dict[str, str]:
        """Enable deterministic kernels, and return the device's entries in the numeric class."""

    @abstractmethod
    def read_name(self) -> str:
        """Return the kind and the model, such as `NPU Ascend910B3`."""

    @abstractmethod
    def read_memory(self) -> int:
        """Return the device's total memory in bytes. Call it after an operator has run."""

    @abstractmethod
    def has_bf16_hardware(self) -> bool:
        """Return whether the device computes in bfloat16."""

    def find_faults(self) -> list[str]:
        """Return problems with the device's software stack, for `muster doctor`. It may precede `select`."""
        return []

    def require_selected(self) -> None:
        """Raise ProgramError if user code has changed MindSpore's target since `select`."""
        if (target := ms.get_context("device_target")) != self.target:  # `get_target` may miss `set_context`
            raise ProgramError(Reason.of("device_changed", target=target, kind=self.kind.upper()))

    def require_bf16(self) -> None:
        """Raise ProgramError unless both the device and MindSpore's kernels for it support bfloat16."""
        if not self.has_bf16_hardware():
            raise ProgramError(Reason.of(Code.DEVICE_NO_BF16, device=self.read_name()))
        try:
            ones = Tensor([[1.0]]).to(ms.bfloat16)
            ops.matmul(ones, ones).to(ms.float32).asnumpy()
        except (RuntimeError, TypeError) as error:
            raise_if_fault(error)
            if not NAMES_BF16.search(str(error)):  # another precision would not help
                raise
            raise ProgramError(
                Reason.of(Code.DEVICE_NO_BF16_KERNELS, device=self.read_name(), version=ms.__version__)
            ) from error


class Accelerator(Device):
    """An NPU or GPU. The launcher makes one visible, and the driver numbers it 0."""

    @abstractmethod
    def count(self) -> int:
        """Return the number of visible devices, at least 1. Raise ProgramError with a remedy if there is none."""

    @abstractmethod
    def enable_determinism(self) -> dict[str, str]:
        """Select deterministic kernels, and return the versions of the libraries that provide them."""

    def select(self) -> None:
        """Select the only visible device. Raises ProgramError if several are visible."""
        if (count := self.count()) > 1:
            variable = VISIBLE_VARIABLES[self.kind]
            values = {"count": count, "variable": variable, "value": repr(os.environ.get(variable))}
            raise ProgramError(Reason.of("device_many_visible", kind=self.kind.upper(), **values))
        ms.set_device(self.target, 0)

    def configure(self, threads: int, *, pins_threads: bool = True) -> dict[str, str]:
        """Enable deterministic kernels, set the thread count, and return the device's name and library versions."""
        versions = self.enable_determinism()
        set_thread_count(threads)
        entries = {"device": self.read_name(), **versions}
        if pins_threads:
            entries[THREAD_POOL] = self.kind.upper()
        return entries

    def read_name(self) -> str:
        """See Device.read_name."""
        return f"{self.kind.upper()} {ms.hal.get_device_name(0, self.target)}"

    def read_memory(self) -> int:
        """Return the device's total memory in bytes."""
        return int(self._read_properties().total_memory)

    def _read_properties(self) -> Any:
        return ms.hal.get_device_properties(0, self.target)


def get_target() -> str:
    """Return MindSpore's device target: CPU, Ascend or GPU."""
    return str(ms.get_current_device().device_target)


def set_thread_count(threads: int) -> None:
    """Size MindSpore's thread pools without pinning them."""
    ms.device_context.cpu.op_tuning.threads_num(threads)
    ms.runtime.dispatch_threads_num(threads)
