"""Loading of the latest valid checkpoint into a rank's weights and optimizer state, when a job restarts.

The checkpoint must match the program's tensors and sampler settings, but may come from any layout. A rank loads only
the tensors that it holds, in place. It can also verify the files that others have found damaged, so that all ranks
skip the same checkpoints.
"""

from collections.abc import Collection, Iterator, Mapping
from typing import Never

from workers.common.errors import DivergenceError, StorageError
from workers.common.messages.reason import Reason
from workers.common.storage.checkpoints.index import TensorSpec, read_specs
from workers.common.storage.checkpoints.lineage import Checkpoint
from workers.common.storage.checkpoints.loading import Loaded, load_newest
from workers.common.storage.checkpoints.tensors import DeviceTensor
from workers.common.storage.interface import Storage
from workers.common.wire.protocol import Plan
from workers.common.wire.reports import Restored
from workers.numerics.averaging import AVERAGE_PREFIX, find_averages
from workers.numerics.numeric_class import PLATFORM_KEYS, REPEATED_CELL
from workers.numerics.optimizer_state import map_stored_tensors
from workers.numerics.sampling import Sampling
from workers.numerics.state import Array, State
from workers.rank.checkpoints.converting import list_half_stored, load_converted
from workers.rank.checkpoints.resuming import find_data_change
from workers.weights.index import Origins

FIRST_VERSION_WITH_REPEATS = 4


def restore(  # noqa: PLR0913
    state: State,
    storage: Storage,
    plan: Plan,
    sampling: Sampling,
    origins: Origins,
    numeric_class: Mapping[str, str],
    suspects: Collection[str] = (),
    *,
    verifies_workspace: bool = False,
) -> Loaded:
    """Read the plan's newest valid checkpoint into the state, if there is one, and return it.

    The files in `suspects` must be intact too, so that all ranks select the same checkpoint.
    Raises DivergenceError if the checkpoint does not match the program.
    """
    assert plan.restore is not None, "only a restart restores"

    def select(checkpoint: Checkpoint) -> dict[str, Array]:
        _refuse_altered_network(checkpoint, numeric_class)
        targets = _select_targets(state, sampling, origins, checkpoint, is_whole=plan.layout.ranks == 1)
        stored = read_specs(checkpoint)
        converted = [name for name, array in targets.items() if array.dtype.name != stored[name].dtype]
        load_converted(storage, checkpoint, {name: targets.pop(name) for name in converted})
        return targets

    loaded = load_newest(
        storage, plan.job, plan.restore.below, select, suspects=suspects, verifies_workspace=verifies_workspace
    )
    if loaded.number:
        state.step = loaded.step
        state.ledger = bytes.fromhex(loaded.head["ledger"])
        state.epoch_ledger = bytes.fromhex(loaded.head["epoch_ledger"])
    for name in state.averaged:
        if AVERAGE_PREFIX + name not in loaded.tensors:  # an average starts at the weights
            state.arrays[AVERAGE_PREFIX + name][...] = state.read(name)
    return loaded


def _refuse_altered_network(checkpoint: Checkpoint, mine: Mapping[str, str]) -> None:
    """Refuse weights that were trained with a layer missing. The tensors match if that layer has no weights."""
    version = int(checkpoint.manifest["head"].get("class", {}).get("rules", 0))
    if REPEATED_CELL in mine and version < FIRST_VERSION_WITH_REPEATS:
        raise DivergenceError(Reason.of("checkpoint_altered_network", step=checkpoint.step, cell=mine[REPEATED_CELL]))


def _select_targets(
    state: State, sampling: Sampling, origins: Origins, checkpoint: Checkpoint, *, is_whole: bool
) -> dict[str, Array]:
    """Check a checkpoint's index against the program, and return the arrays to fill."""
    if change := find_data_change(checkpoint.manifest["head"], checkpoint.step, sampling):
        raise DivergenceError(change)
    stored = read_specs(checkpoint)
    _check_slicing(state, stored, origins)
    shapes = {name: spec.shape for name, spec in stored.items()}
    kept = *_find_unchanged(state, checkpoint), *_find_unmatched_averages(state, checkpoint, stored.keys())
    targets, ignored = map_stored_tensors(shapes, state, kept)
    unexpected = stored.keys() - targets.keys() - ignored if is_whole else set()
    missing = targets.keys() - stored.keys()
    if mismatched := sorted(unexpected | missing):
        raise DivergenceError(Reason.of("refused_tensors", names=", ".join(mismatched[:3])))
    half_stored = list_half_stored(checkpoint)
    for name, array in targets.items():
        stored_dtype = "float32" if name in half_stored else stored[name].dtype
        expected_dtype = "float32" if name in state.half_stored else array.dtype.name
        found = f"{stored_dtype}{stored[name].shape}"
        expected = f"{expected_dtype}{array.shape}"
        if found != expected:
            raise DivergenceError(Reason.of("refused_tensor", name=name, stored=found, mine=expected))
    return targets


def _find_unmatched_averages(state: State, checkpoint: Checkpoint, stored: Collection[str]) -> set[str]:
    """Return the moving averages that only the state or only another job's checkpoint has."""
    head = checkpoint.manifest["head"]
    if "source" not in head:
        return set()
    return {AVERAGE_PREFIX + name for name in state.averaged} ^ {*find_averages(head, stored).values()}


def _find_unchanged(state: State, checkpoint: Checkpoint) -> Iterator[str]:
    """Yield the frozen weights in device memory that equal the stored ones. Loading them would need host memory."""
    half_stored = list_half_stored(checkpoint)
    entries = {name: entry for piece in checkpoint.manifest["pieces"] for name, entry in piece["tensors"].items()}
    for name, tensor in state.describe_all(entries.keys() & state.weights).items():
        if not isinstance(tensor, DeviceTensor) or tensor.read_checksum is None:
            continue
        entry = entries[name]
        stored = entry["dtype"], tuple(entry["shape"]), name in half_stored
        has_same_form = stored == (tensor.dtype.name, tensor.shape, name in state.half_stored)
        if has_same_form and entry.get("xxh3") == tensor.read_checksum():
            yield name


def _check_slicing(state: State, stored: Mapping[str, TensorSpec], origins: Origins) -> None:
    """Report a mismatch that involves slices by the user's parameter name."""
    for key, origin in origins.items():
        if key in stored and stored[key].shape == state.describe(key).shape:
            continue
        if origin.slice is not None or f"{key}.0" in stored:
            raise DivergenceError(Reason.of("heard_other_slicing", name=origin.name))


def describe_numeric_changes(loaded: Loaded, mine: Mapping[str, str]) -> tuple[str, ...]:
    """Return a warning if the checkpoint was computed with different hardware or library versions."""
    theirs = loaded.head.get("class", {})
    shared = [key for key in PLATFORM_KEYS if key in theirs and key in mine]
    changed = [key for key in shared if theirs[key] != mine[key]]
    if not changed:
        return ()
    there = ", ".join(f"{key} {theirs[key]}" for key in changed)
    here = ", ".join(f"{key} {mine[key]}" for key in changed)
    return (Reason.of("heard_note_class", there=there, here=here),)


def raise_restore_mismatch(restored: Restored | None, mine: int, theirs: int) -> Never:
    """Raise an error explaining why this rank restored a different step than its peers."""
    if restored is not None and restored.skipped:  # another try, or another node, may be able to read it
        raise StorageError(Reason.of("refused_alone", step=theirs, why=restored.skipped))
    raise DivergenceError(Reason.of("refused_restored", mine=mine, theirs=theirs))
