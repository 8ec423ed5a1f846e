"""The Python SDK and its response types: `from muster.client import Client`."""

from typing import TYPE_CHECKING

from muster import bring, find_version_conflict, publish_modules

if TYPE_CHECKING:  # editors cannot follow the dynamic import
    from muster.api.client import *  # noqa: F403
else:
    if _conflict := find_version_conflict():
        raise ImportError(_conflict)
    _module = bring("api.client")
    publish_modules(__name__)
    globals().update({name: getattr(_module, name) for name in _module.__all__})
