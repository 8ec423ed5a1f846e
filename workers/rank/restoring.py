"""Checkpoint restore: a rank selects its own tensors by name, whichever layout wrote them."""

from collections.abc import Mapping
from typing import Never

import msgspec

from workers.errors import DivergenceError, StorageError
from workers.messages.reason import Reason
from workers.numerics.optimizer_state import migrate_optimizer_state
from workers.numerics.sampling import Sampling
from workers.numerics.state import Array, State
from workers.storage.checkpoint import Loaded, load_newest
from workers.storage.folder import Storage
from workers.weights.index import Origins
from workers.wire.protocol import Plan
from workers.wire.reports import Restored

MACHINE = "mindspore", "numpy", "device", "instructions", "cores", "cann"
"""The entries of a numeric class that depend on the machine rather than the program."""


def restore(state: State, storage: Storage, plan: Plan, below: int, sampling: Sampling, origins: Origins) -> Loaded:
    """Write the newest valid checkpoint below number `below` into the state, if there is one, and return it.

    Raise DivergenceError if it was made with another sampling.
    """
    loaded = load_newest(storage, plan.job, below)
    if loaded.number:
        theirs = msgspec.convert(loaded.head["sampling"], Sampling)
        if theirs != sampling:
            raise DivergenceError(Reason.of("refused_versions", theirs=theirs, mine=sampling))
        tensors = migrate_optimizer_state(loaded.tensors, state)
        _check_slicing(state, tensors, origins)
        if plan.layout.ranks > 1:
            tensors = {name: tensor for name, tensor in tensors.items() if name in state.arrays}
        state.write(tensors)
        state.step = loaded.step
        state.ledger = bytes.fromhex(loaded.head["ledger"])
        state.epoch_ledger = bytes.fromhex(loaded.head["epoch_ledger"])
    return loaded


def _check_slicing(state: State, stored: Mapping[str, Array], origins: Origins) -> None:
    """Report a mismatch that involves slices by the user's parameter name. State.write reports all others."""
    for key, origin in origins.items():
        if key in stored and stored[key].shape == state.arrays[key].shape:
            continue
        if origin.slice is not None or f"{key}.0" in stored:
            raise DivergenceError(Reason.of("heard_other_slicing", name=origin.name))


def notes_of_class(loaded: Loaded, mine: Mapping[str, str]) -> tuple[str, ...]:
    """Return a warning if the checkpoint was computed with different hardware or library versions."""
    theirs = loaded.head.get("class", {})
    parts = [part for part in MACHINE if part in theirs and part in mine and theirs[part] != mine[part]]
    there, here = (", ".join(f"{part} {each[part]}" for part in parts) for each in (theirs, mine))
    return (Reason.of("heard_note_class", there=there, here=here),) if parts else ()


def refuse_other_start(restored: Restored | None, mine: int, theirs: int) -> Never:
    """Raise an error explaining why this rank restored a different step than its peers."""
    if restored is not None and restored.skipped:  # another try, or another node, may be able to read it
        raise StorageError(Reason.of("refused_alone", step=theirs, why=restored.skipped))
    raise DivergenceError(Reason.of("refused_restored", mine=mine, theirs=theirs))
