"""Device kinds, their environment variables, and the status that a node reports for each accelerator."""

import contextlib
import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Literal

import msgspec

from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason
from workers.common.wire.hccl import HcclState

DeviceKind = Literal["cpu", "npu", "gpu"]
"""The upper-case name is Ray's resource name."""
DeviceHealth = Literal["ok", "warning", "failed", "unknown"]
"""A failed device needs a reset or isolation. A hot one has a warning, and one whose query fails is unknown."""

VISIBLE_VARIABLES: Mapping[DeviceKind, str] = {"npu": "ASCEND_RT_VISIBLE_DEVICES", "gpu": "CUDA_VISIBLE_DEVICES"}
"""Ray sets these to the accelerators of a process. The driver hides all others."""
NO_ACCELERATORS = dict.fromkeys(VISIBLE_VARIABLES.values(), "")
DEVICE_VARIABLE = "MUSTER_DEVICE"
"""The device kind in the environment of a rank that has an accelerator."""
SIMULATION_VARIABLE = "MUSTER_SIMULATE_DEVICES"
"""If a node sets this to 1, its CPU stands in for its accelerators, with their process model and transfer mode."""
TRANSFER_MODE_VARIABLE = "MUSTER_TRANSFER_MODE"
"""A node or a spec may set this to `copied`, which forces the copying mode on CPUs."""
TRANSFER_MODE_VARIABLES = (TRANSFER_MODE_VARIABLE, "MUSTER_ROAD")
"""The second is its name up to release 0.6.0, which older hosts and stored specs still set."""
KERNEL_TARGET_VARIABLE = "MUSTER_KERNEL_TARGET"
"""A node or a spec may set this to one of KERNEL_TARGETS, which the CPU kernels then use instead of the fastest."""
KERNEL_TARGETS = ("avx512", "avx2", "x86_64", "aarch64")
WITHOUT_BF16 = re.compile(r"310|910(A|B|Pro[AB]|PremiumA)\b", re.IGNORECASE)
"""A 910B without a digit belongs to the first generation. A plain Ascend910 is the name of an A3 in `npu-smi`."""
PEAK_FLOPS = {
    # The Cube units' rates, from Huawei's torchtitan-npu. Product names such as 376T also count the vector units.
    # The A3 is missing, because torchtitan-npu and MindStudio disagree about its variants.
    "Ascend910B1": 374e12,
    "Ascend910B2": 354e12,
    "Ascend910B3": 295e12,
    "Ascend910B4": 246e12,
    # NVIDIA's data sheets, as torchtitan cites them.
    "A100": 312e12,
    "H100": 989e12,
    "H100 PCIe": 756e12,
    "H100 NVL": 835e12,
    "H200": 989e12,
}
"""The dense FLOP/s of each accelerator model in bf16 and fp16, for MFU and for the planner."""
DEVICE_MODEL = re.compile(r"\b(Ascend\w+|A100|H[12]00(?: PCIe| NVL)?)\b(?!.*\bMIG\b)")
"""The model in a device's name. A MIG instance has only a part of its GPU."""


def find_peak_flops(name: str) -> float | None:
    """Return the dense 16-bit FLOP/s of a device, given its name in MindSpore, or None if they are unknown."""
    model = DEVICE_MODEL.search(name)
    return PEAK_FLOPS.get(model[1]) if model else None


def npu_lacks_bf16(name: str) -> bool:
    """Return whether an NPU cannot compute in bfloat16, given its name in `npu-smi` or in MindSpore."""
    return WITHOUT_BF16.search(name) is not None


def is_simulated(environment: Mapping[str, str]) -> bool:
    """Return whether accelerators are simulated in this environment."""
    return environment.get(SIMULATION_VARIABLE) == "1"


def read_cann_version(environment: Mapping[str, str]) -> str:
    """Return the version of the CANN that an environment selects."""
    home = Path(environment.get("ASCEND_HOME_PATH", ""))
    for file in (home / "compiler" / "version.info", *home.glob("*-linux/ascend_toolkit_install.info")):
        with contextlib.suppress(OSError):
            for line in file.read_text(errors="replace").splitlines():
                name, _, value = line.partition("=")
                if name.lower() == "version":
                    return value.strip()
    return "unknown"


def list_cann_paths(outer: Mapping[str, str]) -> list[str]:
    """Return the PYTHONPATH entries of pyACL and CANN's compiler: the standard ones, and others below its folders."""
    if not outer.get("ASCEND_HOME_PATH"):
        return []
    home = Path(outer["ASCEND_HOME_PATH"])
    roots = [outer[name] for name in ("ASCEND_HOME_PATH", "ASCEND_TOOLKIT_HOME", "ASCEND_OPP_PATH") if outer.get(name)]
    inherited = [each for each in outer.get("PYTHONPATH", "").split(":") if any(map(Path(each).is_relative_to, roots))]
    standard = [str(home / "python/site-packages"), str(home / "opp/built-in/op_impl/ai_core/tbe")]
    return list(dict.fromkeys([*standard, *inherited]))


class DeviceStatus(msgspec.Struct, frozen=True):
    """One accelerator, as its vendor's tool reports it. A measurement that the tool lacks is None."""

    kind: DeviceKind
    index: int | None
    """The logical device number. None if the tool reports a problem without naming a device."""
    model: str = ""
    driver: str = ""
    health: DeviceHealth = "unknown"
    detail: str = ""
    """The tool's own words, unless the health is ok."""
    utilization: float | None = None
    """A fraction from 0 to 1."""
    memory_used: int | None = None
    memory_total: int | None = None
    """In bytes, like `memory_used`."""
    temperature: float | None = None
    """In degrees Celsius."""
    hccl: HcclState | None = None
    """The node's state, for an NPU. Only the controller's poll reads it."""
    is_schedulable: bool = True
    """False if running ranks may stay but no new rank should start, such as while the device's link is down."""


def describe_faults(devices: Iterable[DeviceStatus]) -> Reason | None:
    """Return the faults of the failed devices, or None. A warning or an unknown status is not a fault."""
    failed = [
        (f"{each.kind.upper()} {'?' if each.index is None else each.index}", each.detail)
        for each in devices
        if each.health == "failed"
    ]
    return Reason.all([Reason.of(Code.DEVICE_FAILED, device=name, why=why) for name, why in failed]) if failed else None
