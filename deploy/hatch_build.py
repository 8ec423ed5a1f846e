"""Build hook that compiles the CPU kernels, which the wheel then includes with the rest of `workers`."""

import runpy
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

# ctypes loads the libraries, so they fit every Python. They are small, so one wheel holds those of both architectures.
# The tag is not `any`, because they need Linux and glibc. 2.28 is the oldest glibc that Muster supports.
TAG = "py3-none-manylinux_2_28_x86_64.manylinux_2_28_aarch64"


class KernelsHook(BuildHookInterface):
    """Compiles the libraries of all targets into the source tree."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Build the libraries that are missing or out of date, and set the wheel's tag."""
        runpy.run_path(str(Path(self.root, "workers", "kernels", "build.py")))["build_libraries"]()
        build_data["tag"] = TAG
