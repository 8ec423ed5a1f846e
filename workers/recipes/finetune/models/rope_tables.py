"""The rotation angles of rotary position embeddings (RoPE), with linear, Llama 3 or YaRN scaling."""

from collections.abc import Mapping
from typing import Any

import numpy as np
from mindspore import Tensor

from .rope_config import CONTEXT


def create_rotary_tables(
    rope: Mapping[str, Any], size: int, length: int, head_dim: int, is_interleaved: bool = False
) -> list[Tensor]:
    """Return cos, sin and the matrix that swaps the halves of a head's first `size` dimensions. The rest is unchanged.

    With `is_interleaved`, the matrix swaps neighbors instead. RoPE is relative, so packing does not affect the tables.
    """
    angles = np.outer(np.arange(length), compute_frequencies(rope, size))[None]
    if is_interleaved:
        angles = angles.repeat(2, 2)
        rotate_half = np.kron(np.eye(size // 2), [[0, 1], [-1, 0]])
    else:
        angles = np.tile(angles, (1, 1, 2))
        rotate_half = np.eye(size, k=size // 2) - np.eye(size, k=-size // 2)
    scale = rope.get("attention_factor", 1)
    rest = ((0, 0), (0, 0), (0, head_dim - size))
    cos = np.pad(scale * np.cos(angles), rest, constant_values=1)
    sin = np.pad(scale * np.sin(angles), rest)
    return [Tensor(table.astype(np.float32)) for table in (cos, sin, np.pad(rotate_half, rest[2]))]


def compute_frequencies(rope: Mapping[str, Any], size: int) -> Any:
    """Return the RoPE frequencies of a head, in radians per token."""
    frequencies = rope["rope_theta"] ** (-np.arange(0, size, 2) / size)
    if rope["rope_type"] == "llama3":  # scales only the frequencies with few periods in the original context
        periods = frequencies * rope[CONTEXT] / (2 * np.pi)
        bounds = rope["low_freq_factor"], rope["high_freq_factor"]
        return frequencies * np.interp(periods, bounds, (1 / rope["factor"], 1))
    if rope["rope_type"] == "yarn":
        return frequencies * np.interp(compute_yarn_ramp(rope, size), (0, 1), (1, 1 / rope["factor"]))
    return frequencies / rope.get("factor", 1)


def compute_yarn_ramp(rope: Mapping[str, Any], size: int) -> Any:
    """Return a line over the frequencies: 0 at `beta_fast` periods in the original context, and 1 at `beta_slow`."""
    wavelengths = rope[CONTEXT] / np.array([rope["beta_fast"], rope["beta_slow"]])
    fast, slow = size / 2 * np.log(wavelengths / (2 * np.pi)) / np.log(rope["rope_theta"])
    first = max(np.floor(fast), 0)
    last = min(np.ceil(slow), size - 1)
    return (np.arange(size // 2) - first) / (last - first or 1)
