"""An estimate, from samples of the weights, of how much of a fine-tune's change survives rounding to 16 bits.

A change below half a unit in the last place rounds back to the base's value. The estimate is the projection of the
rounded change onto the exact one, which is the fraction of its effect that remains to first order.
"""

import logging
from collections.abc import Collection, Iterable, Mapping
from math import prod
from pathlib import Path

import numpy as np

from workers.common.errors import ProgramError
from workers.numerics.state import Array
from workers.weights.dtypes import decode_floats, round_floats
from workers.weights.formats import LazyTensor
from workers.weights.pretrained.files import has_safetensors, index_weights

MAX_TENSORS = 24
SAMPLE_SIZE = 8192
"""A sample is the start of a tensor, which costs an export one chunk of the checkpoint."""


def sample_initial_weights(folder: Path, names: Collection[str]) -> dict[str, bytes]:
    """Return float32 samples of some of a base's weights. The API server may not have the base."""
    try:
        stored = index_weights([folder]) if names and has_safetensors(folder) else {}
    except ProgramError as error:  # a program may load other files than the folder's
        logging.getLogger(__name__).warning("A 16-bit export cannot be compared with the base model: %s", error)
        return {}
    floats = [name for name in names if name in stored and stored[name].dtype.startswith(("float", "bfloat"))]
    samples = {}
    for name in _select_evenly(name for name in floats if all(stored[name].shape)):
        chunk = next(stored[name].read_chunks())
        samples[name] = decode_floats(chunk, stored[name].dtype)[:SAMPLE_SIZE].astype(np.float32).tobytes()
    return samples


def estimate_kept_fraction(
    trained: Mapping[str, LazyTensor], exported: Mapping[str, LazyTensor], initial: Mapping[str, bytes]
) -> float:
    """Return the fraction of the change that bfloat16 keeps, or 1 if no change is known.

    `exported` differs from `trained` where LoRA is merged. For the other weights, `initial` has samples.
    """
    merged = [name for name, tensor in exported.items() if trained.get(name, tensor) is not tensor]
    sampled = [name for name in initial if name in exported and name not in merged]
    kept = 0.0
    total = 0.0
    for name in (*_select_evenly(merged), *sampled):
        before = _read_sample(trained[name]) if name in merged else np.frombuffer(initial[name], np.float32)
        after = _read_sample(exported[name])
        size = min(len(before), len(after))
        change = after[:size].astype(np.float64) - before[:size]
        rounded = round_floats(after[:size]).astype(np.float64) - round_floats(before[:size])
        weight = prod(exported[name].spec.shape) / max(size, 1)
        kept += weight * float(rounded @ change)
        total += weight * float(change @ change)
    return kept / total if total else 1.0


def _select_evenly(names: Iterable[str]) -> list[str]:
    ordered = sorted(names)
    count = min(len(ordered), MAX_TENSORS)
    return [ordered[index * len(ordered) // count] for index in range(count)]


def _read_sample(tensor: LazyTensor) -> Array:
    chunk = next(tensor.read_chunks(), b"")
    return decode_floats(chunk, tensor.spec.dtype)[:SAMPLE_SIZE].astype(np.float32)
