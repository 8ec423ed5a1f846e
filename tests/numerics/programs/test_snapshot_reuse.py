"""The startup passes share one snapshot of the Python state, but only while a new one would be equal."""

from types import ModuleType

import pytest

from workers.compute.blocks.carried_state import CarriedState

pytestmark = pytest.mark.slow


def test_a_snapshot_is_reused_until_the_reachable_state_changes():
    library = ModuleType("library")
    library.scale = 1
    state = CarriedState([("", lambda: (library.scale, library.cache))])

    def take_snapshot():
        with state.restoring() as snapshot:
            return snapshot

    with state.reusing_snapshots():
        with state.restoring() as first:
            library.scale = 2
        assert take_snapshot() is first
        library.scale = 3  # outside a pass, so it is not undone
        assert take_snapshot() is not first
        library.cache = []  # no snapshot watches it yet
        with state.restoring() as last:
            library.cache.append(1)
        assert (library.scale, library.cache) == (3, [])
    assert take_snapshot() is not last
