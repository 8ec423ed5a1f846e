"""The installed `muster` package, with import isolation for its internal packages.

The names `api`, `service` and `workers` may collide with user modules. Muster's own processes have them on sys.path.
User programs load them through `bring`, which leaves their own modules of the same names intact.
"""

import sys
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from muster.workers.program import Context as Context

ROOT = Path(__file__).resolve().parent
OWN = ("api", "service", "workers")

_ours: dict[str, ModuleType] = {}


def bring(name: str) -> ModuleType:
    """Import an internal module without leaving it in sys.modules."""
    theirs = _pop_modules()
    sys.modules.update(_ours)
    sys.path.insert(0, str(ROOT))
    try:
        return import_module(name)
    finally:
        sys.path.remove(str(ROOT))
        _ours.update(_pop_modules())
        sys.modules.update(theirs)


def __getattr__(name: str) -> Any:
    """Import `Context` lazily."""
    if name != "Context":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return bring("workers.program").Context


def _pop_modules() -> dict[str, ModuleType]:
    """Remove and return the entries of sys.modules under Muster's internal package names."""
    return {name: sys.modules.pop(name) for name in list(sys.modules) if name.partition(".")[0] in OWN}
