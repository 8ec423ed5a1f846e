"""A wrapper of Ray's worker script that omits the imports that Muster's actors do not need.

Every rank has a new worker as its host, so this time is part of each start, rescale and recovery.
"""

import importlib
import runpy
import sys
from types import ModuleType
from typing import Any

from workers.common.collector import freeze_imports

DEFERRED = ("requests", "jsonschema")
"""Ray imports these for cloud services and runtime environments."""


class DeferredModule(ModuleType):
    """A placeholder that imports the module of its name when an attribute is read."""

    def __getattr__(self, name: str) -> Any:
        if sys.modules.get(self.__name__) is self:
            del sys.modules[self.__name__]
        return getattr(importlib.import_module(self.__name__), name)


def import_ray() -> None:
    """Import Ray without its serializers for pydantic, Starlette and Arrow: hosts exchange only built-in types."""
    for name in DEFERRED:
        sys.modules.setdefault(name, DeferredModule(name))
    with freeze_imports():
        from ray.util import serialization_addons

    serialization_addons.apply = lambda context: None


if __name__ == "__main__":
    import_ray()
    runpy.run_module("ray._private.workers.default_worker", run_name="__main__", alter_sys=True)
