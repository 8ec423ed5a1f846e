"""The CPU as a device, and as a stand-in for an accelerator."""

import mindspore as ms

from workers.common.wire.devices import DeviceKind
from workers.common.wire.protocol import THREAD_POOL
from workers.compute.device.cpu import numeric_cpu
from workers.compute.device.interface import Device, set_thread_count
from workers.compute.internals.memory_pool import align_pool
from workers.compute.internals.thread_pools import pin_thread_pools
from workers.memory.system import read_node_memory


class Cpu(Device):
    """The node's CPU. Its model and instruction sets are in every rank's numeric class (cpu.py)."""

    kind: DeviceKind = "cpu"
    target = "CPU"

    def select(self) -> None:
        """See Device.select. By default, MindSpore takes any accelerator whose plugin loads."""
        ms.set_device(self.target)

    def configure(self, threads: int, *, pins_threads: bool = True) -> dict[str, str]:
        """See Device.configure."""
        align_pool()
        if pins_threads:
            return {THREAD_POOL: pin_thread_pools(threads)}
        set_thread_count(threads)
        return {}

    def read_name(self) -> str:
        """See Device.read_name."""
        return numeric_cpu()["device"]

    def read_memory(self) -> int:
        """Return the node's memory in bytes."""
        return read_node_memory()

    def has_bf16_hardware(self) -> bool:
        """See Device.has_bf16_hardware. MindSpore uses no bfloat16 instructions of any CPU."""
        return False


class SimulatedAccelerator(Cpu):
    """Computes on the CPU for a job that otherwise takes the accelerator's code path. See SIMULATION_VARIABLE."""

    def __init__(self, kind: DeviceKind) -> None:
        self.kind = kind

    def configure(self, threads: int, *, pins_threads: bool = True) -> dict[str, str]:
        """See Device.configure."""
        return {**super().configure(threads, pins_threads=pins_threads), "device": self.read_name()}

    def read_name(self) -> str:
        """Return a name that shows both the simulated kind of device and the real CPU."""
        return f"{self.kind.upper()} simulated on {super().read_name()}"
