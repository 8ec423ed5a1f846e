"""Device checks for operator determinism and host-device bandwidth.

Each operator runs twice in one process, and the results must be bitwise equal. The bandwidth is only reported.
`python -m workers.compute.checks.determinism npu` prints each finding as JSON for `muster doctor --device`.
"""

import gc
import hashlib
import sys
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import chain
from typing import Any, cast

import mindspore as ms
import numpy as np
from mindspore import Parameter, Tensor, nn, ops

from workers.common.error_text import summarize
from workers.common.errors import ProgramError
from workers.common.wire.devices import DeviceKind
from workers.common.wire.findings import Finding, write_end, write_finding
from workers.compute.checks.decoding_cases import DECODING, Decode, run_decoding
from workers.compute.checks.operator_cases import OPTIMIZERS, Case, cases
from workers.compute.checks.speed import time_download, time_upload
from workers.compute.device.arithmetic import check_accumulation
from workers.compute.device.arrays import LINK
from workers.compute.device.cpu import numeric_cpu
from workers.compute.device.downloads import check_overlap
from workers.compute.device.faults import is_hardware_fault
from workers.compute.device.interface import get_target
from workers.compute.device.runtime import choose_device, get_device
from workers.compute.device.transfer import configure_transfer
from workers.compute.rng.dropout import HashUniform

UPDATES = 20
COPY_BYTES = 64 << 20
"""Parameter size in bytes for the bandwidth test."""
MAX_ERROR_CHARACTERS = 300
RNG_DIGEST = "fb6e1617bfd7b843b9c4857af7aedcd2224807793f2a55a45fd0abdccd8a81d2"
"""The hash of the first dropout RNG values on any device whose integer multiplication matches the CPU's."""
UNSUPPORTED_ERRORS = "Unsupported op [", "operator needs to be supplemented with an adapter"
"""MindSpore's messages for a missing kernel on CPU and NPU."""
NO_KERNEL = "skipped: MindSpore has no kernel for this device"
Digests = tuple[str, str]


def digest(outputs: Any) -> str:
    """Hash a graph's outputs."""
    total = hashlib.sha256()
    for output in outputs if isinstance(outputs, tuple) else (outputs,):
        total.update(output.asnumpy().tobytes())
    return total.hexdigest()


def inputs(case: Case) -> list[Tensor]:
    """Create fresh inputs, since some operators modify theirs."""
    seed = int.from_bytes(hashlib.sha256(case.name.encode()).digest()[:4], "big")
    draw = np.random.default_rng(seed)
    return [Tensor(draw.standard_normal(shape).astype(np.float32)) for shape in case.shapes]


def summed(case: Case) -> Callable[..., Any]:
    """Return a scalar function that weights each element of the operator's output differently."""
    function = case.function

    def total(*given: Any) -> Any:
        out = function(*given)
        # A plain sum would give every element the same gradient.
        return (out * ops.sin(ops.arange(0, out.size).to(ms.float32)).reshape(out.shape)).sum()

    return total


class Forward(nn.Cell):  # type: ignore[misc]
    """Computes an operator."""

    def __init__(self, function: Callable[..., Any]) -> None:
        super().__init__()
        self.function = function

    def construct(self, *given: Any) -> Any:
        """Return its output."""
        return self.function(*given)


class Backward(nn.Cell):  # type: ignore[misc]
    """Computes the gradients of a function's `count` inputs."""

    def __init__(self, function: Callable[..., Any], count: int) -> None:
        super().__init__()
        self.gradients = ms.grad(function, grad_position=tuple(range(count)))

    def construct(self, *given: Any) -> Any:
        """Return the gradients."""
        return self.gradients(*given)


def run_operator(case: Case, calls: int) -> list[Digests]:
    """Run an operator `calls` times and return the hashes of its outputs and gradients."""
    forward = Forward(case.function).set_train()
    backward = Backward(summed(case), len(case.shapes)).set_train()
    return [(digest(forward(*inputs(case))), digest(backward(*inputs(case)))) for _ in range(calls)]


def run_optimizer(make: Callable[[list[Parameter]], nn.Optimizer]) -> str:
    """Return the hash of weights after some updates by an optimizer."""
    draw = np.random.default_rng(9)
    shapes = ((131, 301), (257,), (63, 17, 3, 3))
    weights = [
        Parameter(Tensor(draw.standard_normal(shape).astype(np.float32)), name=f"w{number}")
        for number, shape in enumerate(shapes)
    ]
    optimizer = make(weights)
    for _ in range(UPDATES):
        optimizer(tuple(Tensor(draw.standard_normal(shape).astype(np.float32)) for shape in shapes))
    return digest(tuple(weights))


def check_determinism(names: Sequence[str]) -> Iterator[Finding]:
    """Compute each operator and optimizer, or the named ones, twice; yield what was found."""
    runs: dict[str, Callable[[], Sequence[Any]]] = {case.name: partial(run_operator, case, 2) for case in cases()}
    runs |= {name: partial(_update_twice, make) for name, make in OPTIMIZERS.items()}
    if get_target() == "Ascend":
        runs |= {name: partial(_decode_twice, decode) for name, decode in DECODING.items()}
    for name in names or runs:
        if name not in runs:
            yield name, False, f"unknown operator; choose from {', '.join(runs)}"
            continue
        try:
            first, second = runs[name]()
        except Exception as error:  # noqa: BLE001 - an operator without a kernel is a finding
            is_absent = any(text in str(error) for text in UNSUPPORTED_ERRORS)
            if is_absent:
                yield name, None, NO_KERNEL
            else:
                yield name, False, f"failed: {' '.join(summarize(str(error)).split())[:MAX_ERROR_CHARACTERS]}"
            if is_hardware_fault(error):  # its stream has stopped, so every further operator would fail too
                yield "remaining operators", None, "skipped: the device has failed; select them with --operator"
                return
        else:
            yield name, first == second, "deterministic" if first == second else "nondeterministic: two runs differ"


def _update_twice(make: Callable[[list[Parameter]], nn.Optimizer]) -> list[str]:
    return [run_optimizer(make), run_optimizer(make)]


def _decode_twice(decode: Decode) -> list[str]:
    return [digest(run_decoding(decode)), digest(run_decoding(decode))]


def _measure_bandwidth() -> str:
    """Measure how fast a parameter is written and read."""
    upload_rate = COPY_BYTES / time_upload(COPY_BYTES) / 1e9
    download_rate = COPY_BYTES / time_download(COPY_BYTES) / 1e9
    return f"host to device {upload_rate:.1f} GB/s, device to host {download_rate:.1f} GB/s"


def _check_arithmetic(device: DeviceKind) -> Iterator[Finding]:
    """Check that integer wraparound and float overflow match the CPU. A mismatch would otherwise be silent."""
    if digest(HashUniform(0)((4096,))) == RNG_DIGEST:
        yield "dropout", True, "masks match the CPU reference"
    else:
        yield "dropout", False, "masks differ from the CPU reference, so the drop rate may be wrong; disable dropout"
    if np.isinf((Tensor(np.full(1, 3e38, np.float32)) * 10).asnumpy()).all():
        yield "overflow", True, "overflow yields infinity, so divergence is detected"
    else:
        is_by_design = device == "npu" and not get_device(device).has_bf16_hardware()  # the 910A generation
        text = "overflow saturates, which breaks divergence detection and dynamic loss scaling"
        yield "overflow", None if is_by_design else False, text


def main() -> int:
    """Run `determinism DEVICE [OPERATOR...]`."""
    gc.freeze()  # speeds up the collection that MindSpore runs before each compilation
    device = cast(DeviceKind, sys.argv[1])
    names = sys.argv[2:]
    try:
        found = choose_device(1, kind=device)
    except ProgramError as error:
        write_finding("device", False, str(error))
        for fault in get_device(device).find_faults():
            if fault not in str(error):
                write_finding("mindspore", False, fault)
        return 1
    write_finding("device", True, ", ".join({**numeric_cpu(), **found}.values()))
    for fault in get_device(device).find_faults():
        write_finding("compiler", False, fault)
    configure_transfer()
    write_finding("transfer", True, _measure_bandwidth())
    if LINK.is_copying:
        write_finding(*check_accumulation())
        write_finding(*check_overlap())
    for finding in chain(_check_arithmetic(device), check_determinism(names)):
        write_finding(*finding)
    write_end()
    return 0


if __name__ == "__main__":
    sys.exit(main())
