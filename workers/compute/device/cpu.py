"""The CPU properties that affect bitwise results: model, instruction sets and ISA overrides."""

import os
import platform
from collections.abc import Mapping
from pathlib import Path

FLAGS = ("sse4_2", "avx", "avx2", "fma", "avx512f", "avx512bw", "avx512vl", "avx512_bf16", "amx_tile")
FEATURES = ("asimdhp", "asimddp", "asimdfhm", "bf16", "i8mm", "sve", "sve2", "svebf16", "svei8mm", "sme")
"""The ARM equivalent of FLAGS. `asimd` is omitted because every 64-bit core has it."""
MAKER = "CPU implementer"
PART = "CPU part"
ONEDNN_LIMITS = ("ONEDNN_MAX_CPU_ISA", "DNNL_MAX_CPU_ISA")
LIMITS = (*ONEDNN_LIMITS, "OPENBLAS_CORETYPE")
"""Environment variables that override the instruction set used by oneDNN and OpenBLAS."""
NUMPY_LIMITS = ("NPY_DISABLE_CPU_FEATURES", "NPY_ENABLE_CPU_FEATURES")
"""The same for NumPy. They have their own entry, which the jobs of earlier releases do not compare."""


def cpu_class(cpuinfo: str, machine: str) -> dict[str, str]:
    """Extract the properties that can affect results from /proc/cpuinfo.

    On x86 these are the model and instruction sets. ARM reports no model name, so `cores` lists the implementer and
    part ids and the features instead.
    """
    lines = [line.partition(":") for line in cpuinfo.splitlines()]
    entries = [(name.strip(), value.strip()) for name, _, value in lines]
    first = dict(reversed(entries))
    flags = set(first.get("flags", "").split())
    properties = {
        "device": f"CPU {first.get('model name') or machine}",
        "instructions": " ".join([machine, *(flag for flag in FLAGS if flag in flags)]),
    }
    makers = [value for name, value in entries if name == MAKER]
    parts = [value for name, value in entries if name == PART]
    kinds = sorted({f"{maker}/{part}" for maker, part in zip(makers, parts, strict=False)})
    features = set(first.get("Features", "").split())
    if kinds:
        properties["cores"] = " ".join([*kinds, *(flag for flag in FEATURES if flag in features)])
    return properties


def numeric_cpu(environ: Mapping[str, str] = os.environ) -> dict[str, str]:
    """Return the parts of the numeric class that describe this machine, for a rank with these variables."""
    try:
        text = Path("/proc/cpuinfo").read_text()
    except OSError:
        text = ""
    found = cpu_class(text, platform.machine())
    return found | {
        "instructions": " ".join([found["instructions"], *_list_overrides(LIMITS, environ)]),
        "numpy_dispatch": " ".join(_list_overrides(NUMPY_LIMITS, environ)) or "default NumPy dispatch",
    }


def avoid_reference_convolution() -> None:
    """Limit oneDNN to AVX2, unless the user has chosen. It reads the limit once; see docs/decisions/runtime.md."""
    has_avx512 = "avx512f" in numeric_cpu()["instructions"].split()
    if has_avx512 and not _list_overrides(ONEDNN_LIMITS, os.environ):
        os.environ[ONEDNN_LIMITS[0]] = "AVX2"


def _list_overrides(names: tuple[str, ...], environ: Mapping[str, str]) -> list[str]:
    return [f"{name}={environ[name]}" for name in names if name in environ]


def cpu_model(entries: Mapping[str, str]) -> str:
    """Return the model name in a CPU's numeric class entries. On ARM it includes the implementer and part ids."""
    parts = [word for word in entries.get("cores", "").split() if "/" in word]
    return " ".join([entries["device"].removeprefix("CPU "), *parts])
