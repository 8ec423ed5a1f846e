"""Functions that run in a process on the CANN emulator; see test_npu_device.py."""

from unittest.mock import patch

import mindspore as ms
import numpy as np
from mindspore import Parameter, Tensor

from tests.cann.traces import record
from workers.compute.device import arithmetic, arrays, downloads, pinned
from workers.compute.device.arrays import (
    download_all,
    read_tensors,
    to_host,
    upload,
    upload_scaled,
    view_tensor,
)
from workers.compute.device.runtime import get_device, set_mode
from workers.compute.device.transfer import configure_transfer
from workers.compute.operators.fused import OperatorSelector
from workers.compute.optimizers import adamw_kernels
from workers.compute.optimizers.adamw import create_adamw
from workers.compute.optimizers.memory import bind

BUFFER_BYTES = 1 << 23
MAX_PINNED_BYTES = 1 << 22
"""Smaller than the product's, so that small tensors reach these limits."""


def select_npu():
    """Start as a rank does, and return what the device reports."""
    pinned.BUFFER_BYTES = BUFFER_BYTES
    arrays.MAX_PINNED_BYTES = MAX_PINNED_BYTES
    downloads.MAX_PINNED_BYTES = MAX_PINNED_BYTES
    device = get_device("npu")
    device.select()
    modes = [ms.get_context("deterministic")]  # a script chooses this itself
    entries = device.configure(1)
    modes.append(ms.get_context("deterministic"))
    set_mode("eager")
    configure_transfer()
    device.require_selected()
    device.require_bf16()
    findings = {name: is_good for name, is_good, _ in (arithmetic.check_accumulation(), downloads.check_overlap())}
    return {
        "class": dict(entries),
        "memory": device.read_memory(),
        "faults": device.find_faults(),
        "deterministic": modes,
        "findings": findings,
    }


def upload_from_one_array(count, size):
    """Upload 0, 1, ... from an array that is overwritten at once. Return the last elements, and the waits."""
    array = np.empty(size, np.float32)
    values = []
    ms.runtime.synchronize()
    with record() as trace:
        for number in range(count):
            array[...] = number
            values.append(upload(array) + upload(array))
    return [float(to_host(value)[-1]) / 2 for value in values], trace.synchronizations


def download_sums(count, size, *, uses_side_stream):
    """Download sums that the device has yet to compute. Return their last elements, and the waits."""
    values = [upload(np.full(size, number, np.float32)) for number in range(count)]
    targets = [np.zeros(size, np.float32) for _ in values]
    with record() as trace:
        if uses_side_stream:
            queue = downloads.Downloads(downloads.open_copy_stream())
            for value, array in zip(values, targets, strict=True):
                queue.request(value + value, array)
                queue.advance()
            queue.advance(waits=True)
        else:
            download_all(((value + value).tensor, array) for value, array in zip(values, targets, strict=True))
    return [float(array[-1]) / 2 for array in targets], trace.synchronizations


def step_with_long_schedule(length, counters):
    """Update a weight once from each step count. Return each update's rate, downloaded bytes and waits."""
    weight = Parameter(Tensor(np.zeros(1, np.float32)), "weight")
    optimizer = create_adamw(OperatorSelector("bf16"), [weight], np.arange(length, dtype=float), (0, 0), 0, 0.0)
    for item in optimizer.get_parameters():
        bind(item, upload(item.asnumpy().copy()))
    results = []
    for counter in counters:
        view_tensor(optimizer.global_step)[...] = np.array([counter], np.int32)
        view_tensor(weight)[...] = np.zeros(1, np.float32)
        gradient = upload(np.full(1, -1, np.float32)).tensor
        with record() as trace:
            optimizer((gradient,))
        results.append((read_tensors([weight])[0].item(), trace.downloaded_bytes, trace.synchronizations))
    return results


def train_with_adamw(weights, steps, rates, decay, *, is_broken=False):
    """Apply each step's gradients, halved. Return the weights, the choice of kernel and the last step's trace."""
    parameters = [Parameter(Tensor(weight), f"weight{index}") for index, weight in enumerate(weights)]
    selector = OperatorSelector("bf16")
    # At step 1, the kernel applies its own bias correction on top of Muster's.
    with patch.object(adamw_kernels, "UNBIASED_STEP", 1.0 if is_broken else adamw_kernels.UNBIASED_STEP):
        adamw_kernels._load_fused_operator.cache_clear()
        optimizer = create_adamw(selector, parameters, rates, (0.9, 0.999), 1e-8, decay)
    for item in optimizer.get_parameters():  # as a rank does
        bind(item, upload(item.asnumpy().copy()))
    for gradients in steps:
        with record() as trace:
            optimizer(tuple(upload_scaled(gradients, np.float32(0.5))))
    return read_tensors(parameters), selector.numeric_class["adamw"], dict(trace.kernels), trace.synchronizations


@ms.jit
def double_or_decrement(x):
    y = x + 1
    y = y * 2 if x.sum() > 0 else y - 3
    return y * y


def run_both_branches():
    return [float(double_or_decrement(Tensor([value], ms.float32))) for value in (1, -1)]
