"""Names for the parameters that no variable leads to, by the order in which the script has created them.

MindSpore's graph cache keeps every optimizer that has run, and with it the parameters of an earlier phase or fold. They
cannot be told from those of a network in an unfinished list comprehension, so a checkpoint holds both kinds.
"""

import gc
import weakref
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from typing import Any

import mindspore as ms

from workers.compute.internals.interception import intercept, list_abandoned_clones
from workers.compute.script.fast_forward.heap import has_value
from workers.compute.script.fast_forward.tape import Tape


class CreatedParameters:
    """The live parameters that the script has created outside its logged calls."""

    def __init__(self, tape: Tape) -> None:
        self._tape = tape
        self._position = 0
        self._count = 0
        self.by_name = weakref.WeakValueDictionary[str, ms.Parameter]()

    def install(self, undo: ExitStack) -> None:
        """Intercept the constructor until `undo` is closed."""
        intercept(undo, ms.Parameter, "__init__", self._create)

    def _create(self, create: Callable[..., None], item: ms.Parameter, /, *args: Any, **kwargs: Any) -> None:
        create(item, *args, **kwargs)
        tape = self._tape
        if tape.is_listening:  # the count restarts at each event, so that one further parameter renames few others
            self._count = self._count + 1 if tape.position == self._position else 1
            self._position = tape.position
            self.by_name[f"created/{self._position}-{self._count}"] = item

    def select_unreached(self, reached: Iterable[ms.Tensor]) -> dict[str, ms.Parameter]:
        """Return those that the script may still use, other than `reached`."""
        identities = set(map(id, reached))
        if identities.issuperset(map(id, self.by_name.values())):
            return {}
        gc.collect()  # every parameter is in a reference cycle, also those of a loaded checkpoint
        identities |= list_abandoned_clones(self.by_name)
        return {name: item for name, item in self.by_name.items() if id(item) not in identities and has_value(item)}
