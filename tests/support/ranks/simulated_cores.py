"""Command prefixes that run a process on fewer cores, or on a simulated machine with any number of cores."""

import os
import subprocess
from pathlib import Path


def confine_to_cores(cores: int) -> list[str]:
    """Return a prefix that sets the affinity mask to this number of real cores."""
    return ["taskset", "-c", ",".join(map(str, sorted(os.sched_getaffinity(0))[-cores:]))]


def simulate_cores(cores: int, folder: Path) -> list[str]:
    """Return a prefix under which libraries count this number of cores. Compiles a library into the folder."""
    library = folder / f"cores-{cores}.so"
    source = Path(__file__).with_suffix(".c")
    subprocess.run(["gcc", "-shared", "-fPIC", f"-DCORES={cores}", "-o", library, source], check=True)
    return ["env", f"LD_PRELOAD={library}"]
