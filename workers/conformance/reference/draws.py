"""Reproduction of a job's random numbers in plain MindSpore, so that dropout stays on during the comparison.

The job recorded the key of each draw, and the seed of each stretch that used NumPy's or Python's global generator.
The values are computed here in NumPy, from their definition in workers/compute/rng/dropout.py.
"""

import math
from collections import defaultdict, deque
from collections.abc import Iterable, Sequence
from typing import Any

import mindspore as ms
import numpy as np
from mindspore import Tensor, nn, ops
from mindspore.ops.operations.math_ops import Bernoulli

from workers.compute.cells.names import fix_names
from workers.compute.rng.dropout import GOLDEN, MIX_1, MIX_2, HashDropout
from workers.conformance.generators import MASK, advance_key, digest_global_generators, seed_global_generators
from workers.conformance.recordings import DROPOUT, NORMAL, SHARED_GENERATORS, UNIFORM, Draws, GeneratorSegment
from workers.numerics.state import Array


class RecordedDraws:
    """Serves the random numbers of one pass at a time. `cells` are the program's cells, by index."""

    def __init__(self, cells: Sequence[nn.Cell]) -> None:
        self._dropouts = {cell: index for index, cell in reversed([*enumerate(cells)]) if isinstance(cell, nn.Dropout)}
        self._keys: dict[int, deque[int]] = {}
        self._segments: deque[GeneratorSegment] = deque()
        self._start = 0
        self._is_guessing = False
        self._unrecorded_draws = 0

    def renumber(self, indices: Sequence[int]) -> None:
        """Give the dropout layers, in their order, the indices that they have in the job."""
        if len(indices) == len(self._dropouts):
            self._dropouts = dict(zip(sorted(self._dropouts, key=self._dropouts.__getitem__), indices, strict=True))

    def install_in_pynative_mode(self) -> None:
        """Route the random operators that Muster supports to this object, for the rest of the process."""
        plain = nn.Dropout.construct

        def drop_in_cell(cell: nn.Dropout, x: Tensor) -> Tensor:
            keys = self._keys.get(self._dropouts[cell]) if cell.training and cell in self._dropouts else None
            # A layer that its owner holds twice uses the shared generator in its second place.
            self._is_guessing |= keys is not None and not keys and DROPOUT in self._keys
            if not keys:
                return plain(cell, x)
            return self._drop(self._dropouts[cell], x, _get_rate(cell), 0)[0]

        nn.Dropout.construct = drop_in_cell
        ops.Dropout.__call__ = lambda op, x: self._drop(DROPOUT, x, 1.0 - op.keep_prob, 0)
        ops.Dropout2D.__call__ = lambda op, x: self._drop_channels(x, 1.0 - op.keep_prob)
        ops.Dropout3D.__call__ = ops.Dropout2D.__call__
        ops.UniformReal.__call__ = lambda op, shape: Tensor(self._draw_uniform(UNIFORM, shape))
        ops.StandardNormal.__call__ = lambda op, shape: Tensor(self._draw_normal(shape))
        ops.UniformInt.__call__ = lambda op, shape, low, high: Tensor(self._draw_integers(shape, int(low), int(high)))
        Bernoulli.__call__ = lambda op, x, p: (
            (Tensor(self._draw_uniform(UNIFORM, x.shape)) < p).to(x.dtype).reshape(x.shape)
        )

    def install_in_graph_mode(self) -> None:
        """Give each dropout layer a compilable generator. Functions such as `ops.dropout` are not reproduced."""
        for cell, index in self._dropouts.items():
            generator = HashDropout(_get_rate(cell), index).set_train(cell.training)
            fix_names([generator.key])
            cell.recorded_dropout = generator
        nn.Dropout.construct = _drop_in_graph

    def begin(self, draws: Iterable[Draws], segments: Iterable[GeneratorSegment]) -> None:
        """Queue the random numbers of a pass."""
        self._keys = defaultdict(deque)
        self._unrecorded_draws = 0
        for item in draws:
            key = item.key
            for _ in range(item.count):
                self._keys[item.generator].append(key)
                key = advance_key(key)
        for cell, index in self._dropouts.items():
            if index in self._keys and hasattr(cell, "recorded_dropout"):
                cell.recorded_dropout.key.set_data(Tensor(np.array([self._keys[index][0]], np.uint32).view(np.int32)))
        self._segments = deque(segments)
        seed_global_generators(self._segments[0].seed if self._segments else 0)
        self._start = digest_global_generators()

    def synchronize(self) -> None:
        """Seed the next stretch if the present one has made all its draws. Stretches end only at calls of cells."""
        if len(self._segments) > 1 and digest_global_generators() == self._segments[0].end:
            self._segments.popleft()
            seed_global_generators(self._segments[0].seed)

    def has_used_global_generators(self) -> bool:
        """Return whether the pass has drawn from the global generators of NumPy or Python."""
        return digest_global_generators() != self._start

    def has_unrecorded_draws(self) -> bool:
        """Return whether random numbers were drawn since a `begin` without any."""
        return self._unrecorded_draws > 0 or self.has_used_global_generators()

    def is_exact(self, draws: Sequence[Draws], *, is_graph: bool) -> bool:
        """Return whether the order of a pass's draws is known. It may not be if a dropout layer is shared."""
        places = [(item.position, item.generator) for item in draws]
        has_functions = any(item.generator in SHARED_GENERATORS for item in draws)
        if is_graph and has_functions:
            return False
        return len(set(places)) == len(places) and not self._is_guessing

    def _draw_words(self, generator: int, shape: Any) -> Array:
        """Return MurmurHash3's finalizer of each index. A draw that the job did not make gets an arbitrary key."""
        shape = tuple(shape.asnumpy().tolist()) if isinstance(shape, Tensor) else tuple(map(int, shape))
        is_recorded = bool(self._keys.get(generator))
        key = self._keys[generator].popleft() if is_recorded else advance_key(self._unrecorded_draws)
        if not is_recorded:
            self._unrecorded_draws += 1
        golden, first, second = (np.uint32(int(item) & MASK) for item in (GOLDEN, MIX_1, MIX_2))
        words: Array = np.arange(math.prod(shape), dtype=np.uint32) * golden + np.uint32(key)
        words = (words ^ (words >> 16)) * first
        words = (words ^ (words >> 13)) * second
        words ^= words >> 16
        return words.reshape(shape)

    def _draw_uniform(self, generator: int, shape: Any) -> Array:
        return np.asarray((self._draw_words(generator, shape) >> 8) * 2.0**-24, np.float32)

    def _draw_normal(self, shape: Any) -> Array:
        length = np.sqrt(-2 * np.log(1 - self._draw_uniform(NORMAL, shape)))
        return np.asarray(length * np.cos(2 * math.pi * self._draw_uniform(NORMAL, shape)), np.float32)

    def _draw_integers(self, shape: Any, low: int, high: int) -> Array:
        offsets = np.floor(self._draw_uniform(UNIFORM, shape) * np.float32(high - low))
        return np.asarray(low + offsets.astype(np.int64), np.int32)

    def _drop_channels(self, x: Tensor, p: float) -> tuple[Tensor, Tensor]:
        output, mask = self._drop(DROPOUT, x, p, 2)
        return output, mask.to(ms.bool_).broadcast_to(x.shape)

    def _drop(self, generator: int, x: Tensor, p: float, axes: int) -> tuple[Tensor, Tensor]:
        if not 0 < p < 1:
            return (x, ops.ones_like(x)) if p <= 0 else (ops.zeros_like(x), ops.zeros_like(x))
        shape = x.shape[: axes or None]
        kept = self._draw_words(generator, shape).view(np.int32) >= int(p * (1 << 32)) - (1 << 31)
        mask = Tensor(np.asarray(kept, np.float32).reshape(shape + (1,) * (x.ndim - len(shape)))).to(x.dtype)
        return x * mask * (1.0 / (1.0 - p)), mask


def _get_rate(cell: nn.Dropout) -> float:
    return 1.0 - float(cell.keep_prob) if cell.p is None else float(cell.p)


def _drop_in_graph(self: Any, x: Tensor) -> Tensor:
    return self.recorded_dropout(x)
