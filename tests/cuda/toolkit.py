"""A CUDA 11.6 toolkit without kernels, on which MindSpore's real GPU plugin loads.

Device memory is host memory (runtime.c), and every kernel launch succeeds and does nothing. The plugin therefore looks
each operator and its types up in its registry, and copies work, but every computed value is zero (kernels.cpp).
"""

import importlib.util
import os
import re
import subprocess
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[2]
PLUGINS = Path(importlib.util.find_spec("mindspore").origin).parent / "lib" / "plugin"
PLUGIN = PLUGINS / "libmindspore_gpu.so.11.6"
LAUNCHERS = PLUGINS / "gpu" / "libcuda_ops.so.11"
"""MindSpore's own CUDA kernels, with a CUDA runtime that is linked statically and needs a driver."""
SOURCES = {"libcudart.so.11.0": "runtime.c", "libcuda.so.1": "kernels.cpp", "libcudnn.so.8": "cudnn.c"}
LIBRARIES = {
    "libcublas.so.11": "cublas",
    "libcuda.so.1": "cu[A-Z]",
    "libcudart.so.11.0": "cuda",
    "libcudnn.so.8": "cudnn",
    "libcufft.so.10": "cufft",
    "libcurand.so.10": "curand",
    "libcusolver.so.11": "cusolver",
    "libcusparse.so.11": "cusparse",
    "libnvrtc.so.11.2": "nvrtc",
}
"""The prefix of each library's functions."""
VERSION_QUERIES = "cublasGetProperty", "cudnnGetVersion"
"""Muster calls these, and the plugin does not."""
SIZE_QUERIES = {
    "cudnnGetConvolutionBackwardDataWorkspaceSize": 6,
    "cudnnGetConvolutionBackwardFilterWorkspaceSize": 6,
    "cudnnGetConvolutionForwardWorkspaceSize": 6,
    "cudnnGetReductionIndicesSize": 4,
    "cudnnGetReductionWorkspaceSize": 4,
}
"""The functions that return the size of a workspace, with the number of arguments before it."""


@dataclass(frozen=True)
class Toolkit:
    home: Path

    @property
    def variables(self):
        """The environment in which MindSpore finds the toolkit, and Muster its GPU."""
        first = {"PATH": self.home / "bin", "LD_LIBRARY_PATH": self.home / "lib64", "PYTHONPATH": ROOT}
        paths = {name: ":".join(filter(None, [str(path), os.environ.get(name)])) for name, path in first.items()}
        return paths | {"CUDA_HOME": str(self.home), "CUDA_VISIBLE_DEVICES": "0"}


def build_toolkit(home):
    libraries = home / "lib64"
    libraries.mkdir(parents=True)
    imported = _list_symbols(PLUGIN, "U")
    names = imported.union(_list_symbols(LAUNCHERS, "U"), VERSION_QUERIES)
    functions = {library: {name for name in names if re.match(prefix, name)} for library, prefix in LIBRARIES.items()}
    functions["libcuda.so.1"] |= imported & _list_symbols(LAUNCHERS, "TW")  # the loader searches this library first
    for library, each in functions.items():
        _build_library(libraries / library, sorted(each))
    (libraries / "libcudart.so.11.6.55").symlink_to("libcudart.so.11.0")  # MindSpore reads the version from this name
    compiler = home / "bin" / "nvcc"  # and selects the plugin by this output
    compiler.parent.mkdir()
    compiler.write_text("#!/bin/sh\necho 'Cuda compilation tools, release 11.6, V11.6.55'\n")
    compiler.chmod(0o755)
    return Toolkit(home)


def _list_symbols(library, kinds):
    lines = subprocess.run(["nm", "-DP", library], capture_output=True, text=True, check=True).stdout.splitlines()
    return {name.partition("@")[0] for name, kind, *_ in map(str.split, lines) if kind in kinds}


def _define_function(name):
    if name in SIZE_QUERIES:
        ignored = "".join(f"long a{index}, " for index in range(SIZE_QUERIES[name]))
        return f"long {name}({ignored}long *size) {{ *size = 4; return 0; }}"
    return f"__attribute__((weak)) long {name}() {{ return 0; }}"


def _build_library(path, functions):
    """Link empty functions, unless SOURCES define them. The plugin expects the file's name as their version."""
    source = "\n".join(map(_define_function, functions))
    versions = path.with_name("versions")
    versions.write_text(f"{path.name} {{ global: *; }};")
    sources = [Path(__file__).with_name(SOURCES[path.name])] if path.name in SOURCES else []
    options = ["-shared", "-fPIC", f"-Wl,-soname,{path.name},--version-script={versions}", "-o", path]
    subprocess.run(["gcc", *options, *sources, "-xc", "-"], input=source, text=True, check=True)
