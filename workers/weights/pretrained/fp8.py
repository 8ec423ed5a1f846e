"""Block-scaled FP8 weights, as DeepSeek and Qwen publish them, presented as bfloat16 tensors.

Each value is multiplied by its block's scale in float32, and rounded to bfloat16. That is what DeepSeek's
fp8_cast_bf16.py computes, and transformers with `dequantize=True` in bfloat16.
"""

import json
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import cache, lru_cache, partial
from math import ceil, prod
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec
import numpy as np
from numpy.typing import NDArray

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.weights.dtypes import round_to_bfloat16
from workers.weights.pretrained.tensors import FileTensor, Read

FP8 = "F8_E4M3"
SCALES_SUFFIX = "_scale_inv"
"""Despite the name, the values are multiplied by these scales."""
SCALE_TYPES = ("float32", "bfloat16", "float16")
QUANTIZATION = "quantization_config"
CODES = 256
Positive = Annotated[int, msgspec.Meta(gt=0)]


class Quantization(msgspec.Struct):
    """The `quantization_config` of a model with block-scaled FP8 weights."""

    quant_method: Literal["fp8"]
    weight_block_size: tuple[Positive, Positive]


def _list_values() -> NDArray[np.float32]:
    """Return the value of each E4M3 code: a sign, 4 exponent bits with a bias of 7, and 3 mantissa bits."""
    exponent, mantissa = np.divmod(np.arange(CODES // 2), 8)
    values = np.ldexp(mantissa / 8 + (exponent > 0), np.maximum(exponent, 1) - 7)
    values[-1] = np.nan  # the format has no infinity
    return np.array([values, -values], np.float32).ravel()


VALUES = _list_values()


@dataclass(frozen=True, slots=True)
class ScaledTensor(FileTensor):
    """A bfloat16 matrix, or a stack of matrices, whose extents hold FP8 codes. The last blocks may be partial."""

    scales: FileTensor
    block: tuple[int, int]
    matrix: tuple[int, ...]
    """The rows and columns of one matrix, which remain valid if a reader reshapes the tensor."""

    @property
    def nbytes(self) -> int:
        """The size of the dequantized values."""
        return 2 * prod(self.shape)

    @contextmanager
    def _open(self) -> Iterator[Read]:
        table_offsets = np.arange(self.matrix[1]) // self.block[1] * CODES
        with FileTensor._open(self) as read_codes:
            yield partial(self._dequantize, read_codes, lru_cache(1)(self._tabulate), table_offsets)

    def _dequantize(
        self,
        read_codes: Read,
        tabulate: Callable[[int], NDArray[np.uint16]],
        table_offsets: NDArray[Any],
        position: int,
        target: memoryview,
    ) -> None:
        values = np.frombuffer(target, np.uint16)
        codes = np.empty(values.size, np.uint8)
        read_codes(position // 2, codes.data)
        row, column = divmod(position // 2, self.matrix[1])
        while codes.size:
            offsets = table_offsets[column : column + codes.size]
            values[: offsets.size] = tabulate(self._find_block_row(row)).take(offsets + codes[: offsets.size])
            values = values[offsets.size :]
            codes = codes[offsets.size :]
            row += 1
            column = 0

    def _find_block_row(self, row: int) -> int:
        matrix, inner_row = divmod(row, self.matrix[0])
        return matrix * self.scales.shape[-2] + inner_row // self.block[0]

    def _tabulate(self, block_row: int) -> NDArray[np.uint16]:
        """Return the bfloat16 value of each code in each block of a row of blocks. A lookup is faster than rounding."""
        scales = np.empty((self.scales.shape[-1], 1), np.float32)
        replace(self.scales, shape=(prod(self.scales.shape),)).read_into(scales, offset=block_row * len(scales))
        return round_to_bfloat16(scales * VALUES).ravel()


def apply_scales(tensors: Mapping[str, FileTensor]) -> dict[str, FileTensor]:
    """Replace each FP8 tensor and its scales with a `ScaledTensor`, if the config.json beside it has a block size.

    Any other FP8 tensor keeps its dtype, which no parameter can load.
    """
    read_block = cache(_read_block)
    applied = dict(tensors)
    for name, tensor in tensors.items():
        if tensor.dtype == FP8 and (block := read_block(tensor.path)):
            applied[name] = _attach_scales(name, tensor, applied.pop(name + SCALES_SUFFIX, None), block)
    return applied


def drop_quantization(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return a config.json that does not declare FP8 weights, which no export has."""
    kept = dict(config)
    if isinstance(kept.get("text_config"), dict):
        kept["text_config"] = drop_quantization(kept["text_config"])
    if isinstance(kept.get(QUANTIZATION), dict) and kept[QUANTIZATION].get("quant_method") == "fp8":
        del kept[QUANTIZATION]
    return kept


def _read_block(weights: Path) -> tuple[int, int] | None:
    try:
        config = json.loads(weights.with_name("config.json").read_bytes())
        declared = config[QUANTIZATION] if QUANTIZATION in config else config["text_config"][QUANTIZATION]
        return msgspec.convert(declared, Quantization).weight_block_size
    except (FileNotFoundError, ValueError, KeyError, TypeError, msgspec.ValidationError):
        return None


def _attach_scales(name: str, codes: FileTensor, scales: FileTensor | None, block: tuple[int, int]) -> ScaledTensor:
    matrix = codes.shape[-2:]
    shape = (*codes.shape[:-2], *(ceil(size / step) for size, step in zip(matrix, block, strict=False)))
    if scales is None:
        raise ProgramError(Reason.of("weights_no_scales", name=name, path=codes.path))
    fits = len(matrix) == 2 and scales.shape == shape and scales.dtype in SCALE_TYPES
    if not fits:
        sizes = {"found": f"{scales.dtype} {scales.shape}", "expected": str(shape), "block": str(list(block))}
        raise ProgramError(Reason.of("weights_scales", name=name, path=scales.path, **sizes))
    return ScaledTensor(codes.path, "bfloat16", codes.shape, codes.extents, scales, block, matrix)
