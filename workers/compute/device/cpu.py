"""On which properties of its CPU do a rank's bits depend?

On those that the kernel reports, and on environment variables by which libraries choose instructions. It must not
compute.
"""

import os
import platform
from pathlib import Path

FLAGS = ("sse4_2", "avx", "avx2", "fma", "avx512f", "avx512bw", "avx512vl", "avx512_bf16", "amx_tile")
FEATURES = ("asimdhp", "asimddp", "asimdfhm", "bf16", "i8mm", "sve", "sve2", "svebf16", "svei8mm", "sme")
"""What ARM has instead of flags; `asimd` is left out, since every 64-bit core has it."""
MAKER, PART = "CPU implementer", "CPU part"
LIMITS = ("ONEDNN_MAX_CPU_ISA", "DNNL_MAX_CPU_ISA", "OPENBLAS_CORETYPE")
"""Variables by which the libraries below MindSpore and numpy choose other instructions than the CPU's best."""


def cpu_class(cpuinfo: str, machine: str) -> dict[str, str]:
    """Return what /proc/cpuinfo says about the CPU, as far as results may depend on it.

    On x86 these are its model and instructions. On ARM the kernel reports no model: there `cores` has the kinds of
    cores by their makers' numbers, and the features by which libraries choose instructions.
    """
    lines = [line.partition(":") for line in cpuinfo.splitlines()]
    said = [(name.strip(), value.strip()) for name, _, value in lines]
    first = dict(reversed(said))
    flags = set(first.get("flags", "").split())
    found = {
        "device": f"CPU {first.get('model name') or machine}",
        "instructions": " ".join([machine, *(flag for flag in FLAGS if flag in flags)]),
    }
    kinds = sorted({f"{maker}/{part}" for maker, part in zip(_all(said, MAKER), _all(said, PART), strict=False)})
    features = set(first.get("Features", "").split())
    return found | ({"cores": " ".join([*kinds, *(flag for flag in FEATURES if flag in features)])} if kinds else {})


def _all(said: list[tuple[str, str]], name: str) -> list[str]:
    return [value for given, value in said if given == name]


def numeric_cpu() -> dict[str, str]:
    """Return the parts of the numeric class that describe this machine."""
    try:
        text = Path("/proc/cpuinfo").read_text()
    except OSError:
        text = ""
    found = cpu_class(text, platform.machine())
    limits = [f"{name}={os.environ[name]}" for name in LIMITS if name in os.environ]
    return found | {"instructions": " ".join([found["instructions"], *limits])}
