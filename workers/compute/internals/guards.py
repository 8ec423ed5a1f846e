"""Version guards: the builds of MindSpore on which each native hook may run; see docs/decisions/runtime.md.

A wrong native call crashes the process or corrupts its memory. So a hook checks its guard first, even before its probe.

A hook must be worth its risk. Muster has none for faster gradient norms in machine code, for reading a sleep's deadline
from a rank's memory, or for deferring SciPy's import, which would save 0.3 to 0.6 of the 3.5 CPU seconds that importing
MindSpore takes.
"""

import platform
from dataclasses import dataclass
from fnmatch import fnmatchcase

import mindspore as ms

from workers.common.mindspore_versions import TESTED


@dataclass(frozen=True, slots=True)
class Guard:
    """The builds on which a hook is safe. All hooks need glibc, whose structures and libraries they use."""

    releases: tuple[str, ...]
    """Shell-style patterns of MindSpore's version."""
    machines: tuple[str, ...] = ("x86_64", "aarch64")

    def is_met(self) -> bool:
        """Return whether this process runs such a build."""
        is_known_platform = platform.machine() in self.machines and platform.libc_ver()[0] == "glibc"
        return is_known_platform and any(fnmatchcase(ms.__version__, pattern) for pattern in self.releases)


THREAD_POOLS = Guard(("*",))
"""Results depend on these hooks. They call nothing in MindSpore, and replace only imports with an exact C++ name."""
MEMORY_POOL = Guard((*TESTED, "2.10.*"))
BRANCH_THREADS = Guard(("2.10.*",))
DATASET_THREADS = Guard(("2.10.*",))
SCALAR_LEAK = Guard(("2.10.0",))
"""In this release, the redirected method is called only on new addresses, so no custom deleter is overwritten."""
MATMUL_KERNEL = Guard(("2.10.*",), ("x86_64",))
"""The builds whose `ops.MatMul` has the primitive's bits. The library's name fixes the version of its C interface."""
CONVOLUTIONS = Guard(("2.10.*",), ("x86_64",))
"""The builds with oneDNN 3 whose operators only create, run and destroy a primitive, and never ask for its formats."""
ADAM_KERNEL = Guard(TESTED)
"""Exact releases, because the routine is private, and a C symbol does not encode its parameters."""
SEEDED_KERNELS = Guard(("2.10.0",))
"""An exact release, because the hook knows the layout of the kernels' private members."""
