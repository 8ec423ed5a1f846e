"""Streaming restore of float32 weights that have half storage in only one of the checkpoint and the program."""

from collections.abc import Mapping

import numpy as np

from workers.common.errors import DivergenceError
from workers.common.messages.reason import Reason
from workers.common.storage.checkpoints.index import TensorReader, is_indexed, locate_tensors
from workers.common.storage.checkpoints.lineage import Checkpoint
from workers.common.storage.checkpoints.verifying import reporting_damage, verify_piece
from workers.common.storage.interface import Storage
from workers.common.wire.progress import STARTUP
from workers.numerics.state import Array
from workers.numerics.upcasting import narrow, upcast

CHUNK_ELEMENTS = 1 << 21


def list_half_stored(checkpoint: Checkpoint) -> set[str]:
    """Return the float32 weights that a checkpoint stores in 16 bits."""
    origins = (each for piece in checkpoint.manifest["pieces"] for each in piece.get("origins", {}).items())
    return {name for name, origin in origins if origin.get("is_compact")}


def load_converted(storage: Storage, checkpoint: Checkpoint, targets: Mapping[str, Array]) -> None:
    """Fill arrays from tensors of another type. Raises CorruptFile, or DivergenceError if a value would be rounded."""
    for piece in checkpoint.manifest["pieces"]:
        if not (names := sorted(targets.keys() & piece["tensors"])):
            continue
        with STARTUP.track("restoring", piece["size"]), reporting_damage(storage, checkpoint, piece):
            if not is_indexed(piece):
                verify_piece(storage, piece)
            stored = locate_tensors(storage, piece)
            for name in names:
                is_exact = _convert(TensorReader(storage, stored[name]), stored[name].spec.dtype, targets[name])
                if not is_exact:
                    raise DivergenceError(Reason.of("compact_inexact", name=name, dtype=targets[name].dtype.name))


def _convert(reader: TensorReader, dtype: str, target: Array) -> bool:
    """Return whether the conversion is exact. It reads to the end, where the reader detects a damaged file."""
    bits = target.reshape(-1).view(f"u{target.itemsize}")
    is_exact = True
    for begin in range(0, bits.size, CHUNK_ELEMENTS):
        chunk = bits[begin : begin + CHUNK_ELEMENTS]
        stored = np.empty(chunk.size, dtype)
        reader.read_into(stored.view(np.uint8).data)
        values = upcast(stored, dtype)
        chunk[...] = narrow(values, target.dtype.name)
        is_exact &= np.array_equal(upcast(chunk, target.dtype.name), values)
    return is_exact
