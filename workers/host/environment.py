"""Environment variables of a rank: an allowlist from the host, overridden by the job spec, then by Muster.

The visibility variables of all other device kinds are emptied. MindSpore takes any accelerator whose plugin loads, and
Ray hides none from an actor that requested none.
"""

import platform
from collections.abc import Mapping

from workers.common.error_text import DEBUG_VARIABLE
from workers.common.storage.retrying import CLIENT_VARIABLE
from workers.common.wire.devices import (
    DEVICE_VARIABLE,
    KERNEL_TARGET_VARIABLE,
    NO_ACCELERATORS,
    SIMULATION_VARIABLE,
    TRANSFER_MODE_VARIABLE,
    TRANSFER_MODE_VARIABLES,
    VISIBLE_VARIABLES,
    DeviceKind,
    is_simulated,
    list_cann_paths,
)
from workers.common.wire.forks import FIXED, INSTALLATION, JOB_PYTHONPATH, MARK
from workers.common.wire.hub_access import HubAccess
from workers.common.wire.protocol import CONFORMANCE_VARIABLE
from workers.data.cache import FOLDER_VARIABLE, LIMIT_VARIABLE

ALLOWED = (
    "PATH",
    "HOME",
    "LANG",
    "LC_ALL",
    "TZ",
    "TMPDIR",
    "LD_LIBRARY_PATH",
    "OPENBLAS_CORETYPE",
    "OPENBLAS_L2_SIZE",
    "ONEDNN_MAX_CPU_ISA",
    "DNNL_MAX_CPU_ISA",
    "NPY_DISABLE_CPU_FEATURES",
    "NPY_ENABLE_CPU_FEATURES",
    "ASCEND_HOME_PATH",
    "ASCEND_OPP_PATH",
    "ASCEND_CUSTOM_OPP_PATH",
    "ASCEND_TOOLKIT_HOME",
    "ASCEND_AICPU_PATH",
    "TOOLCHAIN_HOME",
    "CUDA_HOME",
    *TRANSFER_MODE_VARIABLES,
    FOLDER_VARIABLE,
    LIMIT_VARIABLE,
    CONFORMANCE_VARIABLE,
    DEBUG_VARIABLE,
    KERNEL_TARGET_VARIABLE,
    INSTALLATION,
)
"""Variables inherited from the host. All others, including service secrets, are dropped."""
ALLOWED_PREFIXES = ("HCCL_", "NCCL_")
"""A node's settings for collective communication, such as its network interface, are inherited too."""
HUB_SETTINGS = ("HF_HUB_DISABLE_XET",)
"""For a program's own downloads, as is a mirror's URL. The hub's other variables may hold credentials."""
ACCELERATOR_SETTINGS = (
    "LD_PRELOAD",
    "ASCEND_CACHE_PATH",
    "ASCEND_MAX_OP_CACHE_SIZE",
    "ASCEND_REMAIN_CACHE_SIZE_RATIO",
    "ASCEND_WORK_PATH",
    "ASCEND_PROCESS_LOG_PATH",
    "ASCEND_GLOBAL_LOG_LEVEL",
    "ASCEND_MODULE_LOG_LEVEL",
    "ASCEND_GLOBAL_EVENT_ENABLE",
    "ASCEND_SLOG_PRINT_TO_STDOUT",
    "ASCEND_HOST_LOG_FILE_NUM",
    "ASCEND_LOG_SYNC_SAVE",
)
"""Inherited only by ranks with an accelerator. A preloaded library could replace the arithmetic of a CPU rank."""
QUIET = {"GLOG_v": "3"}
"""Defaults that a spec may change: MindSpore logs errors only."""
LARGE_MALLOC_CACHE = {"GLIBC_TUNABLES": "glibc.malloc.tcache_count=4096"}
"""The default on NPUs. Each launch allocates many small objects, of which glibc would cache only 7 per size."""
MIN_GLIBC = 2, 30
"""Earlier versions count a cache's entries in one byte."""


LATE = (
    MARK,
    *VISIBLE_VARIABLES.values(),
    *TRANSFER_MODE_VARIABLES,
    FOLDER_VARIABLE,
    LIMIT_VARIABLE,
    CONFORMANCE_VARIABLE,
    CLIENT_VARIABLE,
    "TMPDIR",
)
"""Variables that may differ between the ranks of one fork server, because importing MindSpore does not read them."""


def environment(
    outer: Mapping[str, str], spec_env: Mapping[str, str], mark: str, device: DeviceKind = "cpu"
) -> dict[str, str]:
    """Merge the host's variables (`outer`), the spec's, Muster's own and the marker into a rank's environment."""
    # USER lets `getpass` work for a uid without an account. Unlike the others, a secret may have this name.
    names = [*ALLOWED, "USER", *HUB_SETTINGS]
    if device != "cpu":
        names += ACCELERATOR_SETTINGS
    kept = {name: value for name, value in outer.items() if name in names or name.startswith(ALLOWED_PREFIXES)}
    kept |= HubAccess({**outer, **spec_env}).mirror_variables
    reserved = (*NO_ACCELERATORS, DEVICE_VARIABLE, SIMULATION_VARIABLE)
    chosen = {name: value for name, value in spec_env.items() if name not in reserved}
    defaults = QUIET | (LARGE_MALLOC_CACHE if device == "npu" and _read_glibc_version() >= MIN_GLIBC else {})
    return (
        kept | defaults | chosen | FIXED | python_path(outer, spec_env) | _expose_device(outer, device) | {MARK: mark}
    )


def _read_glibc_version() -> tuple[int, ...]:
    """Return the major and minor version, or () with another C library."""
    library, version = platform.libc_ver()
    return tuple(map(int, version.split(".")[:2])) if library == "glibc" else ()


def _expose_device(outer: Mapping[str, str], device: DeviceKind) -> dict[str, str]:
    """Return the variables that hide every accelerator except the one assigned to the host."""
    if device == "cpu":
        return dict(NO_ACCELERATORS)
    own = VISIBLE_VARIABLES[device]
    hidden = {name: value for name, value in NO_ACCELERATORS.items() if name != own}
    simulation = {SIMULATION_VARIABLE: "1", TRANSFER_MODE_VARIABLE: "copied"} if is_simulated(outer) else {}
    # By default CUDA numbers the fastest GPU first, whereas `nvidia-smi` and the health checks follow the PCI bus.
    order = {"CUDA_DEVICE_ORDER": "PCI_BUS_ID"} if device == "gpu" else {}
    visible = {own: outer[own]} if own in outer else {}
    return hidden | visible | order | simulation | {DEVICE_VARIABLE: device}


def python_path(outer: Mapping[str, str], spec_env: Mapping[str, str]) -> dict[str, str]:
    """Return the import path variables.

    The job's absolute entries apply at interpreter startup. Relative entries differ between hosts that share a fork
    server, so each rank adds them itself.
    """
    requested = spec_env.get("PYTHONPATH", "")
    absolute = [entry for entry in requested.split(":") if entry.startswith("/")]
    startup = ":".join([FIXED["PYTHONPATH"], *absolute, *list_cann_paths(outer)])
    return {"PYTHONPATH": startup} | ({JOB_PYTHONPATH: requested} if requested else {})
