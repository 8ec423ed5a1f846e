"""Import of Ray without the libraries that Muster's nodes, hosts and controller do not use.

Every rank has a new worker as its host, so this time is part of each start, rescale and recovery.
"""

import importlib
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.util import find_spec
from types import ModuleType
from typing import Any

from workers.common.collector import freeze_imports

DEFERRED = ("requests", "jsonschema", "yaml", "wcwidth", "tqdm", "tqdm.auto")
"""Ray imports these for cloud services, runtime environments, tables and progress bars."""


class DeferredModule(ModuleType):
    """A placeholder that imports the module of its name when an attribute is read."""

    def __getattr__(self, name: str) -> Any:
        if isinstance(submodule := sys.modules.get(f"{self.__name__}.{name}"), DeferredModule):
            return submodule
        _remove_placeholder(self.__name__)
        return getattr(importlib.import_module(self.__name__), name)


def _can_defer(name: str) -> bool:
    """Return whether a module's library is installed, but not imported. Ray must notice a missing optional one."""
    library = name.partition(".")[0]
    return library not in sys.modules and find_spec(library) is not None


def _remove_placeholder(name: str) -> None:
    if isinstance(sys.modules.get(name), DeferredModule):
        del sys.modules[name]


@contextmanager
def defer_unused_libraries() -> Iterator[None]:
    """Give placeholders to the modules that the block imports. Later imports get the libraries themselves."""
    sys.modules.update({name: DeferredModule(name) for name in DEFERRED if _can_defer(name)})
    try:
        with freeze_imports():
            yield
    finally:
        for name in DEFERRED:
            _remove_placeholder(name)


def import_ray() -> None:
    """Import Ray without its serializers for pydantic, Starlette and Arrow: hosts exchange only built-in types."""
    with defer_unused_libraries():
        import ray._common.usage.usage_lib  # noqa: F401 - Ray would import it later, and with it requests
        from ray.util import serialization_addons

    serialization_addons.apply = lambda context: None
