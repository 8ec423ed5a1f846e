"""The installed `muster` package, with import isolation for its internal packages.

The names `api`, `service` and `workers` may collide with user modules. Muster's own processes have them on sys.path.
User programs load them through `bring`, which leaves their own modules of the same names intact.
"""

import sys
from importlib import import_module
from pathlib import Path
from types import FunctionType, ModuleType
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
    except ModuleNotFoundError as error:
        if (error.name or "").partition(".")[0] not in OWN:
            raise
        raise ImportError(
            "the light client provides only muster.client; muster.Context and muster.script need the full installation"
        ) from error
    finally:
        sys.path.remove(str(ROOT))
        _ours.update(_pop_modules())
        sys.modules.update(theirs)


def publish_modules(parent: str) -> None:
    """Register the internal modules below the module `parent`, so that pickle and inspect find their definitions.

    As with `os.path`, importing such a name in a new process works because it imports `parent` first.
    """
    for name, module in _ours.items():
        sys.modules[f"{parent}.{name}"] = module
        for item in vars(module).values():
            if isinstance(item, type | FunctionType) and item.__module__ == name:
                item.__module__ = f"{parent}.{name}"


def find_version_conflict() -> str:
    """Return an error message if both distributions are installed in different versions, which mixes their files."""
    names = [path.stem.partition("-") for path in ROOT.parent.glob("muster*.dist-info")]
    versions = {name: version for name, _, version in names if name in ("muster", "muster_client")}
    if len(set(versions.values())) < 2:
        return ""
    return (
        f"muster {versions['muster']} and muster-client {versions['muster_client']} are both installed and share "
        "files; run `pip uninstall muster muster-client`, then install only one"
    )


def __getattr__(name: str) -> Any:
    """Import `Context` lazily."""
    if name != "Context":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return bring("workers.program").Context


def _pop_modules() -> dict[str, ModuleType]:
    """Remove and return the entries of sys.modules under Muster's internal package names."""
    return {name: sys.modules.pop(name) for name in list(sys.modules) if name.partition(".")[0] in OWN}
