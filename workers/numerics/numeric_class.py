"""The entries of a numeric class: those that depend on the machine, and those that all ranks of any job must share."""

from collections.abc import Mapping

from workers.common.wire.protocol import THREAD_POOL

CPU_KERNELS = "cpu_kernels"
"""An optional entry: the version of Muster's CPU kernels with which the job computes."""
CONVOLUTION_KERNELS = "convolutions"
"""An optional entry: with `convolutions: optimized` on a CPU, that value, or `plain` after a fallback."""
CPU_KEYS = frozenset(
    {"device", "instructions", "numpy_dispatch", "cores", "threads", THREAD_POOL, "kernels", CONVOLUTION_KERNELS}
)
"""The entries that describe the CPU and its threads. `kernels` says on which thread MindSpore's kernels run."""
ANY_CPU = {"device": "CPU of any model", THREAD_POOL: "any"}
"""Replaces CPU_KEYS. Classes are compared by their common keys, and one without THREAD_POOL counts as an old job's."""
PLATFORM_KEYS = (
    "mindspore",
    "numpy",
    "device",
    "instructions",
    "numpy_dispatch",
    "cores",
    "cann",
    CPU_KERNELS,
    CONVOLUTION_KERNELS,
)
"""The entries that depend on the machine or its libraries rather than the program."""
SOFTWARE_KEYS = frozenset({"code", "data", "rows", "mindspore", "numpy", "mode", "threads", CPU_KERNELS})
"""All other entries describe the hardware. Library versions can change more than rounding, such as the sample order."""
REPEATED_CELL = "repeated_cell"
"""An optional entry: the second use of a cell, because of which numerics versions before 4 trained another network."""
LEGACY_TEXT = "legacy_text"
"""An optional entry: the job began before FIRST_VERSION_WITH_PACKED_ROWS, and keeps `TextOptions.is_legacy`."""
FIRST_VERSION_WITH_PACKED_ROWS = 7
KERNEL_CHOICES = frozenset({"fused", "portable"})
"""The words of an entry that records, for each use of an operator, whether its fused kernel was accepted."""


def select_kernel_choices(numeric_class: Mapping[str, str]) -> dict[str, str]:
    """Return the entries that record the choice of fused kernels. Each release has its own kernels and comparisons."""
    return {key: value for key, value in numeric_class.items() if not KERNEL_CHOICES.isdisjoint(str(value).split())}


def has_legacy_text(numeric_class: Mapping[str, str]) -> bool:
    """Return whether the job with this class reads text records as release 0.6.0 did."""
    return LEGACY_TEXT in numeric_class or int(numeric_class.get("rules", 0)) < FIRST_VERSION_WITH_PACKED_ROWS


def drop_hardware(numeric_class: Mapping[str, str]) -> dict[str, str]:
    """Return the entries that do not depend on the hardware."""
    return {key: value for key, value in numeric_class.items() if key in SOFTWARE_KEYS}


def generalize_cpu(numeric_class: Mapping[str, str]) -> dict[str, str]:
    """Return the class of a job whose kernels give the same results on every CPU, with any number of threads."""
    return {key: value for key, value in numeric_class.items() if key not in CPU_KEYS} | ANY_CPU


def is_cpu_independent(numeric_class: Mapping[str, str]) -> bool:
    """Return whether a class is a result of `generalize_cpu`."""
    return numeric_class.get("device") == ANY_CPU["device"]


def list_platform_changes(before: Mapping[str, str], after: Mapping[str, str]) -> list[str]:
    """Describe the differences in hardware, libraries and numerics version."""
    keys = (key for key in (*PLATFORM_KEYS, "rules", THREAD_POOL, "kernels") if key in before and key in after)
    return [f"{key} {before[key]} → {after[key]}" for key in keys if before[key] != after[key]]
