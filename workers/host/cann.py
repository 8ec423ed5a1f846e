"""CANN's operator compiler, as a host sees it: the node's kernel cache, and signs that a rank is compiling.

The compiler runs on an operator's first call with a new shape, in any activity, and MindSpore does not report it.

The cache is shared, so another rank's compilation can delay the detection of an infinite loop, but not of an idle rank
for which peers wait.
"""

import contextlib
import logging
import os
import re
import socket
from collections.abc import Collection, Mapping
from pathlib import Path

from workers.common.wire.devices import DEVICE_VARIABLE, read_cann_version

log = logging.getLogger(__name__)

CACHE_VARIABLE = "ASCEND_CACHE_PATH"
COMPILERS = frozenset({"ccec", "bisheng"})
"""The process names of the compiler's back ends."""


def prepare_kernel_cache(env: Mapping[str, str]) -> dict[str, str]:
    """Create the cache folder for a rank with this environment, and return its variable. Empty without an NPU.

    Nodes may share a home directory, whereas CANN supports a cache only within one node and version.
    """
    has_cann = env.get(CACHE_VARIABLE) or env.get("ASCEND_HOME_PATH")
    if env.get(DEVICE_VARIABLE) != "npu" or not has_cann:
        return {}
    name = re.sub(r"[^\w.-]", "_", f"{socket.gethostname()}-{read_cann_version(env)}", flags=re.ASCII)
    home = env.get("HOME") or os.path.expanduser("~")
    folder = os.path.abspath(env.get(CACHE_VARIABLE) or Path(home, ".cache/muster/cann", name))
    try:
        os.makedirs(folder, exist_ok=True)
    except OSError as error:
        log.warning("cannot create CANN's kernel cache; set %s to a writable folder: %s", CACHE_VARIABLE, error)
        return {}
    return {CACHE_VARIABLE: folder}


class CompilerWatcher:
    """Detects operator compilation, by a compiler process below the rank or by a new kernel in the cache.

    Process samples miss short compilations. The cache shows all of them, but not which rank of the node compiled.
    """

    def __init__(self, cache: str | None) -> None:
        self._cache = cache
        self._changes = self._read_changes()

    def is_compiling(self, processes: Collection[str]) -> bool:
        """Return whether there was compilation since the last call. `processes` are the names of the rank's tree."""
        before = self._changes
        self._changes = self._read_changes()
        return self._changes != before or not COMPILERS.isdisjoint(processes)

    def _read_changes(self) -> dict[str, int]:
        """Return the modification time of each chip model's folder, which changes when a kernel is added."""
        if self._cache is not None:
            with contextlib.suppress(OSError), os.scandir(Path(self._cache, "kernel_cache")) as entries:  # none yet
                return {entry.name: entry.stat().st_mtime_ns for entry in entries if entry.is_dir()}
        return {}
