"""Reuse of the first attempt's `ModelCheckpoint` prefixes when a script is rerun.

The constructor changes `net` to `net_1` if it finds files with that prefix. It runs before Muster knows whether the
script resumes itself from those files, so the prefix is changed back only when training starts.

Deleting the first attempt's files instead would lose the progress of a script that resumes itself.
"""

import functools
import inspect
import weakref
from collections.abc import Callable
from typing import Any

from mindspore.train import ModelCheckpoint

from workers.compute.internals.training_loop import CHECKPOINT_DIRECTORY, CHECKPOINT_PREFIX


class Prefixes:
    """The callbacks whose prefix differs from the first attempt's. For `recall`, see `FileTracker.recall_prefix`."""

    def __init__(self, recall: Callable[[str, str, str], str]) -> None:
        self._recall = recall
        self._changed: list[tuple[weakref.ref[Any], str, str]] = []

    def install(self) -> None:
        """Record the prefix of every new `ModelCheckpoint`."""
        construct = ModelCheckpoint.__init__

        @functools.wraps(construct)
        def recorded(callback: Any, *args: Any, **kwargs: Any) -> None:
            construct(callback, *args, **kwargs)
            arguments = inspect.signature(construct).bind(callback, *args, **kwargs).arguments
            self._record(callback, arguments.get("prefix", ""))

        ModelCheckpoint.__init__ = recorded

    def _record(self, callback: Any, requested: Any) -> None:
        directory = vars(callback).get(CHECKPOINT_DIRECTORY)
        if directory is None or callable(requested):  # MindSpore does not change the names that a function returns
            return
        chosen = getattr(callback, CHECKPOINT_PREFIX)
        first = self._recall(directory, requested, chosen)
        if first != chosen:
            self._changed.append((weakref.ref(callback), chosen, first))

    def restore(self) -> None:
        """Give the callbacks their first prefixes, unless the script has assigned others."""
        while self._changed:
            reference, chosen, first = self._changed.pop()
            callback = reference()
            if getattr(callback, CHECKPOINT_PREFIX, None) == chosen:
                setattr(callback, CHECKPOINT_PREFIX, first)
