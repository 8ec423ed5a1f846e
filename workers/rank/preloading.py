"""Startup work that is the same for every program, which the fork server does once for all its ranks.

It only imports modules and fills caches. It runs no operator, and changes nothing in MindSpore.
"""

import importlib
import inspect
from contextlib import suppress

from workers.common import entry_points
from workers.common.errors import ProgramError
from workers.compute.internals import memory_pool, scalar_leak, thread_pools
from workers.compute.internals.branch_threads import can_join_threads
from workers.compute.internals.guards import THREAD_POOLS
from workers.compute.internals.linking import list_regions, list_slots

OPTIONAL_MODULES = entry_points.BLOCK_PREPARATION.module, "asttokens.mark_tokens"
REBOUND_IMPORTS: tuple[tuple[str | tuple[str, ...], bytes], ...] = (
    *thread_pools.CORE_COUNT_SYMBOLS.items(),
    (thread_pools.ONEDNN, thread_pools.ACTIVATE_POOL),
    (memory_pool.LIBRARY, b"malloc"),
    (scalar_leak.LIBRARIES, scalar_leak.SET_PERSISTENT),
)


def preload() -> None:
    """Import the block executor, and build the indexes that a starting rank searches."""
    for name in OPTIONAL_MODULES:
        # Older versions of MindSpore support only graph mode. A rank that needs the module reports the error.
        with suppress(AttributeError, ImportError, ProgramError):
            importlib.import_module(name)
    # The first lookup of a code object's source resolves the paths of all modules, in 0.2 s of CPU time.
    inspect.getmodule(preload.__code__)
    if THREAD_POOLS.is_met():
        with suppress(OSError):  # each rank then repeats the search, and handles the error
            _find_rebound_imports()


def _find_rebound_imports() -> None:
    can_join_threads()
    for prefix, symbol in REBOUND_IMPORTS:
        for region in list_regions(prefix):
            list_slots(region.path, symbol)
