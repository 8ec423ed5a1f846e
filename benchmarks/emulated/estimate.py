"""An estimate of the time that a trace would take on an Ascend 910B. None of its constants was measured by Muster."""

from dataclasses import dataclass

from tests.cann.calls import Call
from tests.cann.traces import Event, Trace

PEAK_FLOPS = 354e12
"""In bf16."""
FP32_SLOWDOWN = 4
MEMORY_BYTES_PER_SECOND = 1.6e12
HOST_BYTES_PER_SECOND = 20e9
MIN_KERNEL_SECONDS = 5e-6


@dataclass(frozen=True)
class Assumptions:
    """The host's time for one launch or wait, and the share of the device's peak rates that a kernel reaches."""

    launch_seconds: float
    efficiency: float


PESSIMISTIC = Assumptions(40e-6, 0.5)
OPTIMISTIC = Assumptions(20e-6, 0.7)


def estimate_seconds(trace: Trace, assumed: Assumptions) -> float:
    """Replay a trace on two clocks. The device starts work once the host has launched it, and a wait joins them."""
    host = 0.0
    device = 0.0
    for event in trace.events:
        if event.kind == "memory":
            continue
        host += assumed.launch_seconds
        device = max(host, device) + _estimate_device_seconds(event, assumed.efficiency)
        if event.blocks or event.kind == "wait":
            host = device
    return device


def _estimate_device_seconds(event: Event, efficiency: float) -> float:
    if event.kind == "wait":
        return 0.0
    if not event.is_launch:
        return event.size / HOST_BYTES_PER_SECOND
    call = event.call
    moving = (_count_bytes(call) if call else 2 * event.size) / MEMORY_BYTES_PER_SECOND
    computing = 0.0
    if call:
        computing = call.flops / PEAK_FLOPS * (FP32_SLOWDOWN if call.tensors[0].dtype == "float32" else 1)
    return max(MIN_KERNEL_SECONDS, max(moving, computing) / efficiency)


def _count_bytes(call: Call) -> int:
    """Return the size of all operands. A lookup reads only the rows that it returns."""
    if call.name == "aclnnEmbedding":
        return 2 * call.list_results()[0].nbytes
    return sum(tensor.nbytes for tensor in call.tensors)
