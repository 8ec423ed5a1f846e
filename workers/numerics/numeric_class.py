"""The entries of a numeric class that all ranks of a job must share, even with `determinism: relaxed`."""

from collections.abc import Mapping

PLATFORM_KEYS = "mindspore", "numpy", "device", "instructions", "numpy_dispatch", "cores", "cann"
"""The entries that depend on the machine rather than the program."""
SOFTWARE_KEYS = frozenset({"code", "data", "rows", "mindspore", "numpy", "mode", "threads"})
"""All other entries describe the hardware. Library versions can change more than rounding, such as the sample order."""
REPEATED_CELL = "repeated_cell"
"""An optional entry: the second use of a cell, because of which numerics versions before 4 trained another network."""
KERNEL_CHOICES = frozenset({"fused", "portable"})
"""The words of an entry that records, for each use of an operator, whether its fused kernel was accepted."""


def select_kernel_choices(numeric_class: Mapping[str, str]) -> dict[str, str]:
    """Return the entries that record the choice of fused kernels. Each release has its own kernels and comparisons."""
    return {key: value for key, value in numeric_class.items() if not KERNEL_CHOICES.isdisjoint(str(value).split())}


def drop_hardware(numeric_class: Mapping[str, str]) -> dict[str, str]:
    """Return the entries that do not depend on the hardware."""
    return {key: value for key, value in numeric_class.items() if key in SOFTWARE_KEYS}


def list_platform_changes(before: Mapping[str, str], after: Mapping[str, str]) -> list[str]:
    """Describe the differences in hardware, libraries and numerics version."""
    keys = (key for key in (*PLATFORM_KEYS, "rules", "thread_pool", "kernels") if key in before and key in after)
    return [f"{key} {before[key]} → {after[key]}" for key in keys if before[key] != after[key]]
