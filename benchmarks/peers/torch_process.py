"""The settings, peak memory and entry point of a PyTorch process that `torch_run.call_torch` starts."""

import argparse
import ctypes
import json
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch

Json = dict[str, Any]
M_TRIM_THRESHOLD = -1
M_MMAP_MAX = -4


def keep_heap() -> None:
    """Make glibc reuse freed tensors. By default it unmaps the large ones, and every step faults their pages in."""
    for option, value in ((M_MMAP_MAX, 0), (M_TRIM_THRESHOLD, -1)):
        if not ctypes.CDLL(None).mallopt(option, value):
            raise RuntimeError(f"mallopt({option}, {value}) failed")


def read_peak_bytes() -> int:
    """Return this process's peak RSS."""
    return 1024 * int(re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[0])


def serve_calls(*functions: Callable[..., Any]) -> None:
    """Run the command line's calls of these functions in order, and write their results."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--calls", type=json.loads, required=True)
    parser.add_argument("--threads", type=int, required=True)
    parser.add_argument("--keep-heap", action="store_true")
    parser.add_argument("--out", type=Path, required=True)
    options, _ = parser.parse_known_args()
    if options.keep_heap:
        keep_heap()
    torch.set_num_threads(options.threads)
    torch.set_flush_denormal(True)  # as Muster does; denormal gradients slow the matmuls down
    torch.manual_seed(0)
    by_name = {function.__name__: function for function in functions}
    results = [by_name[name](*arguments) for name, *arguments in options.calls]
    options.out.write_text(json.dumps({"results": results}), encoding="utf-8")
