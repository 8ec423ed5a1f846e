"""A check within a rank that an ended generation, with its gradient buffers, is freed without a garbage collection."""

import gc
import weakref

from workers.rank.hooks import PROGRAM_HOOKS, Hook

_generations = []


class ReleaseCheck(Hook):
    def __init__(self, generation):
        super().__init__(generation)
        self._earlier = list(_generations)
        _generations.append(weakref.ref(generation))

    def after_update(self):
        kept = [earlier.plan.generation for reference in self._earlier if (earlier := reference()) is not None]
        assert not kept, f"the generations {kept} are still in memory"


def require_released_generations():
    """Fail this rank's steps while an earlier generation is in memory."""
    gc.disable()
    PROGRAM_HOOKS.append(ReleaseCheck)
