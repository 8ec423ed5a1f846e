"""The kernels as functions of NumPy arrays. Callers allocate the outputs, so that these can be MindSpore's tensors."""

import ctypes
import os
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from enum import IntEnum
from functools import cached_property
from itertools import pairwise
from typing import Any

import numpy as np

from .arrays import (
    FLOAT32,
    INT64,
    Array,
    allocate_aligned,
    get_address,
    get_input,
    get_output,
    get_row_stride,
    require,
)

SIGNATURES = {
    "count_scratch_bytes": (0, 0),
    "count_attention_floats": (1, 0),
    "count_terms_per_instruction": (0, 0),
    "matmul": (16, 0),
    "attend": (17, 1),
    "count_delta_rule_floats": (3, 0),
    "delta_rule": (6, 0),
    "differentiate_delta_rule": (6, 0),
    "rms_norm": (5, 1),
    "differentiate_rms_norm": (7, 1),
    "rotate": (9, 1),
    "gate": (4, 2),
    "differentiate_gate": (6, 2),
    "apply_function": (4, 0),
    "differentiate_function": (5, 0),
    "softmax": (5, 0),
    "repeat_softmax": (6, 0),
    "adamw": (5, 5),
    "add_block_squares": (4, 0),
}
"""Each function takes this many integers or pointers, and then this many floats."""
WEIGHT_TYPES = {"float32": 0, "bfloat16": 1, "uint16": 1, "float16": 2}
"""The values of `Type` in matmul.h. NumPy knows bfloat16 only after MindSpore is imported, so uint16 stands for it."""
FUNCTIONS = {"exp": 0, "sigmoid": 1, "softplus": 2}
"""The values of `Function` in rows.c."""
CHAIN = 576
"""The number of terms in one chain of additions. It must equal CHAIN in arithmetic.h."""
MIN_THREAD_PRODUCTS = 1 << 23
"""Waking a thread takes longer than fewer multiplications."""
THREAD_COLUMNS = 32
"""Threads divide a product at multiples of this, so that they do not share a cache line."""
UNLIMITED = 1 << 62
GateFactors = tuple[float, float]
"""a and b of the activation x × sigmoid(a x + b x³)."""
_type_numbers: dict[Any, int | None] = {}


class Arithmetic(IntEnum):
    """How `matmul` computes. The values are those in matmul.c."""

    UNROUNDED = 0
    """fp32."""
    ROUNDED = 1
    """bf16 on any CPU: fp32 on operands that are rounded to bfloat16."""
    PAIRED = 2
    """bf16 with the instructions of AVX512-BF16."""


@dataclass(frozen=True, slots=True)
class Attention:
    """The shape of a causal attention.

    `documents` has a row of four integers for each: its first row among the queries, their number, its first row among
    the keys, and their number. The queries are the last of the keys. `window` includes the token itself.
    """

    documents: Array
    head_size: int
    scale: float
    window: int | None = None


class Rows:
    """The rows at which a vector of flags is set. Many products share them, so they are not validated in each."""

    def __init__(self, flags: Array) -> None:
        self.limit = flags.size
        self.indexes = np.flatnonzero(flags)
        self.indexes.flags.writeable = False
        self.address = get_input(self.indexes, self.indexes.shape, INT64)


class Kernels:
    """One build of the library. Threads divide the outputs, never a sum, so their number affects no result."""

    def __init__(self, library: ctypes.CDLL, threads: int = 1, arithmetic: Arithmetic = Arithmetic.UNROUNDED) -> None:
        for name, (integers, floats) in SIGNATURES.items():
            function = getattr(library, name)
            function.argtypes = [ctypes.c_long] * integers + [ctypes.c_float] * floats
            function.restype = ctypes.c_long if name.startswith("count_") else None
        self.arithmetic = arithmetic
        self._library = library
        self._threads = threads
        self._pools: dict[int, ThreadPoolExecutor] = {}
        """By process id, because a forked process has none of its parent's threads."""
        self._local = threading.local()

    @cached_property
    def in_fp32(self) -> "Kernels":
        """The same kernels without rounding, for the sums that are computed as products with ones."""
        return Kernels(self._library, self._threads) if self.arithmetic else self

    def matmul(self, a: Array, b: Array, out: Array, *, adds: bool = False, rows: Rows | None = None) -> None:
        """Write a @ b to `out`, or add it, in all or some `rows`. Any strides work, and `b` may have a 16-bit type."""
        stride = get_row_stride(out, a, b)
        m, n = out.shape
        if not (b.ndim == 2 and a.shape == (m, len(b)) and b.shape[1] == n):
            require(False, "shapes (m, k), (k, n), (m, n)", a, b, out)
        b_type = _find_type_number(b.dtype)
        if a.dtype != FLOAT32 or b_type is None:
            require(False, "float32 times float32, bfloat16 or float16", a, b)
        if rows is not None and rows.limit != m:
            require(False, "the matrix for which the rows were selected", a)
        left = *((0, m) if rows is None else (rows.address, len(rows.indexes))), len(b), get_address(a), *a.strides
        right = get_address(b)
        result = get_address(out)
        options = stride, adds, self.arithmetic
        if self._threads == 1:
            self._library.matmul(self._get_scratch(), n, *left, right, *b.strides, b_type, result, *options)
            return

        def multiply(begin: int, end: int) -> None:
            columns = right + begin * b.strides[1], *b.strides, b_type
            self._library.matmul(self._get_scratch(), end - begin, *left, *columns, result + 4 * begin, *options)

        self._divide(multiply, n, THREAD_COLUMNS, m * b.size)

    def attend(self, attention: Attention, inputs: Sequence[Array], out: Array) -> None:
        """Write the outputs for queries, keys and values. Each is a matrix with all heads of a token in one row."""
        self._run_attention(attention, inputs, (get_output(out, inputs[0].shape, *inputs), 0, 0, 0))

    def differentiate_attention(
        self, attention: Attention, inputs: Sequence[Array], d_out: Array, gradients: Sequence[Array]
    ) -> None:
        """Write the gradients of the queries, keys and values."""
        addresses = get_input(d_out, inputs[0].shape), *_get_gradients(inputs, d_out, gradients)
        for gradient in gradients[1:]:
            gradient.fill(0)
        self._run_attention(attention, inputs, addresses)

    def run_delta_rule(self, inputs: Sequence[Array], out: Array, states: Array | None = None) -> None:
        """Write the outputs for queries, keys and values of the shape (samples, length, heads, size), α and β.

        The rule starts from `states`, of the shape (samples, heads, key size, value size), and updates them.
        """
        shape = (*out.shape[::2], *inputs[0].shape[3:], *out.shape[3:])
        kept = 0 if states is None else get_output(states, shape, out, *inputs)
        self._run_delta_rule(self._library.delta_rule, inputs, get_output(out, inputs[2].shape, *inputs), kept)

    def differentiate_delta_rule(self, inputs: Sequence[Array], d_out: Array, gradients: Sequence[Array]) -> None:
        """Write the gradient of each input."""
        addresses = np.array(_get_gradients(inputs, d_out, gradients), INT64)
        for gradient in gradients[:2]:
            gradient.fill(0)
        function = self._library.differentiate_delta_rule
        self._run_delta_rule(function, inputs, get_input(d_out, inputs[2].shape), get_address(addresses))

    def rms_norm(self, x: Array, weight: Array, eps: float, out: Array) -> None:
        """Divide each row by its root mean square, and multiply it by `weight`."""
        inputs = _get_norm_inputs(x, weight)
        self._library.rms_norm(*inputs, get_output(out, x.shape, x, weight), eps)

    def differentiate_rms_norm(  # noqa: PLR0913
        self, x: Array, weight: Array, eps: float, d_out: Array, d_x: Array, d_weight: Array | None = None
    ) -> None:
        """Write the gradient of `x`, and that of the weight if it is wanted."""
        arguments = *_get_norm_inputs(x, weight), get_input(d_out, x.shape), get_output(d_x, x.shape, x, weight, d_out)
        if d_weight is None:
            self._library.differentiate_rms_norm(*arguments, 0, eps)
            return
        chains = np.zeros((len(x) // CHAIN + 1, len(weight)), FLOAT32)
        self._library.differentiate_rms_norm(*arguments, get_address(chains), eps)
        d_weight[...] = sum(chains[1:], chains[0])

    def rotate(  # noqa: PLR0913
        self, x: Array, table: Array, positions: Array, out: Array, *, is_interleaved: bool, is_inverse: bool = False
    ) -> None:
        """Apply RoPE to heads of the shape (tokens, heads, size). `table` has the shape (positions, 2, pairs)."""
        fits_heads = x.ndim == 3 and table.ndim == 3 and 2 * table.shape[2] <= x.shape[2]
        require(fits_heads, "heads that hold the table's pairs", x, table)
        pairs = table.shape[2]
        inputs = get_input(x, x.shape), get_input(table, (len(table), 2, pairs)), get_input(positions, (len(x),), INT64)
        require((positions.view(np.uint64) < len(table)).all(), "positions within the table", positions, table)
        result = get_output(out, x.shape, x, table, positions)
        self._library.rotate(*x.shape, pairs, is_interleaved, *inputs, result, -1 if is_inverse else 1)

    def gate(self, gate: Array, up: Array, factors: GateFactors, out: Array) -> None:
        """Write the activation of `gate`, times `up`."""
        inputs = get_input(gate, gate.shape), get_input(up, gate.shape)
        self._library.gate(gate.size, *inputs, get_output(out, gate.shape, gate, up), *factors)

    def differentiate_gate(
        self, gate: Array, up: Array, factors: GateFactors, d_out: Array, gradients: Sequence[Array]
    ) -> None:
        """Write the gradients of `gate` and `up`."""
        d_gate, d_up = gradients
        inputs = gate, up, d_out
        outputs = get_output(d_gate, gate.shape, *inputs), get_output(d_up, gate.shape, d_gate, *inputs)
        self._library.differentiate_gate(gate.size, *(get_input(x, gate.shape) for x in inputs), *outputs, *factors)

    def apply_function(self, name: str, x: Array, out: Array) -> None:
        """Apply one of FUNCTIONS to each element."""
        self._library.apply_function(x.size, FUNCTIONS[name], get_input(x, x.shape), get_output(out, x.shape, x))

    def differentiate_function(self, name: str, x: Array, d_out: Array, d_x: Array) -> None:
        """Write the gradient of `x`."""
        inputs = get_input(x, x.shape), get_input(d_out, x.shape)
        self._library.differentiate_function(x.size, FUNCTIONS[name], *inputs, get_output(d_x, x.shape, x, d_out))

    def softmax(self, x: Array) -> Array:
        """Replace each row by its softmax. Return three rows: the logsumexps, maxima and normalizing factors."""
        stride = get_row_stride(x)
        statistics = np.empty((3, len(x)), FLOAT32)
        self._library.softmax(*x.shape, stride, get_address(x), get_address(statistics))
        return statistics

    def repeat_softmax(self, x: Array, maxima: Array, factors: Array) -> None:
        """Replace some columns of logits by what `softmax` has computed for them."""
        stride = get_row_stride(x, maxima, factors)
        columns = get_input(maxima, (len(x),)), get_input(factors, (len(x),))
        self._library.repeat_softmax(*x.shape, stride, get_address(x), *columns)

    def adamw(self, state: Sequence[Array], gradient: Array, coefficients: Sequence[float]) -> None:
        """Update a weight and its two moments. See rows.c for the five coefficients."""
        weight, mean, square = state
        shape = gradient.shape
        outputs = [
            get_output(each, shape, gradient, *state[:index]) for index, each in enumerate((weight, mean, square))
        ]
        self._library.adamw(gradient.size, *outputs, get_input(gradient, shape), *coefficients)

    def list_block_squares(self, x: Array, block: int) -> list[float]:
        """Return the sum of squares of each block of a vector, as NumPy computes it in float64."""
        require(block > 0, f"a positive block size, not {block}", x)
        sums = np.empty(-(-x.size // block))
        self._library.add_block_squares(x.size, block, get_input(x, (x.size,)), get_address(sums))
        return sums.tolist()  # type: ignore[no-any-return]

    def _run_attention(self, attention: Attention, inputs: Sequence[Array], outputs: Sequence[int]) -> None:
        queries, keys, values = inputs
        documents = attention.documents
        _check_attention(attention, queries, keys)
        addresses = get_input(queries, queries.shape), get_input(keys, keys.shape), get_input(values, keys.shape)
        shape = queries.shape[1], keys.shape[1], attention.head_size, attention.window or UNLIMITED
        longest = int(documents[:, 3].max(initial=0))

        def attend(begin: int, end: int) -> None:
            scores = allocate_aligned(self._library.count_attention_floats(longest))
            work = self._get_scratch(), get_address(scores), get_address(documents), len(documents), begin, end
            self._library.attend(*work, *shape, *addresses, *outputs, attention.scale)

        # The heads of a group add to the same gradients, so they stay on one thread.
        self._divide(attend, shape[0] // attention.head_size, shape[0] // shape[1], queries.size * longest)

    def _run_delta_rule(self, function: Callable[..., None], inputs: Sequence[Array], *arguments: int) -> None:
        queries, _, values, _, _ = inputs
        has_heads = queries.ndim == values.ndim == 4 and queries.size and values.shape[2] % queries.shape[2] == 0
        require(has_heads, "groups of heads", queries, values)
        samples, length, key_heads, key_size = queries.shape
        heads, value_size = values.shape[2:]
        shapes = *(queries.shape,) * 2, (samples, length, heads, value_size), *((samples, length, heads),) * 2
        addresses = np.array([*map(get_input, inputs, shapes)], INT64)
        sizes = np.array([length, heads, key_heads, key_size, value_size], INT64)
        memory = allocate_aligned(self._library.count_delta_rule_floats(length, key_size, value_size))
        function(get_address(memory), samples * length, get_address(sizes), get_address(addresses), *arguments)

    def _divide(self, compute: Callable[[int, int], None], count: int, multiple: int, products: int) -> None:
        """Give each thread a range of `count` outputs."""
        threads = min(self._threads, products // MIN_THREAD_PRODUCTS, count // multiple)
        if threads <= 1:
            compute(0, count)
            return
        bounds = [count // multiple * index // threads * multiple for index in range(threads)]
        own, *others = pairwise([*bounds, count])
        pool = self._get_pool()
        futures = [pool.submit(compute, *each) for each in others]
        try:
            compute(*own)
        finally:  # no thread may write to an array that an exception frees
            for future in futures:
                future.result()

    def _get_pool(self) -> ThreadPoolExecutor:
        if (pid := os.getpid()) not in self._pools:
            self._pools = {pid: ThreadPoolExecutor(self._threads - 1, "muster-kernels")}
        return self._pools[pid]

    def _get_scratch(self) -> int:
        local = self._local
        if not hasattr(local, "address"):
            local.memory = allocate_aligned(self._library.count_scratch_bytes() // FLOAT32.itemsize)
            local.address = get_address(local.memory)
        return local.address  # type: ignore[no-any-return]


def _find_type_number(dtype: np.dtype[Any]) -> int | None:
    if dtype not in _type_numbers:  # reading a type's name takes microseconds
        _type_numbers[dtype] = WEIGHT_TYPES.get(dtype.name) if dtype.isnative else None
    return _type_numbers[dtype]


def _get_gradients(inputs: Sequence[Array], d_out: Array, gradients: Sequence[Array]) -> list[int]:
    pairs = enumerate(zip(gradients, inputs, strict=True))
    return [get_output(gradient, x.shape, d_out, *inputs, *gradients[:index]) for index, (gradient, x) in pairs]


def _get_norm_inputs(x: Array, weight: Array) -> tuple[int, ...]:
    require(x.ndim == 2, "a matrix", x)
    return *x.shape, get_input(x, x.shape), get_input(weight, x.shape[1:])


def _check_attention(attention: Attention, queries: Array, keys: Array) -> None:
    """Raise ValueError unless the heads form groups, and the documents divide the queries and lie within the keys."""
    size = attention.head_size
    has_heads = queries.ndim == 2 and keys.ndim == 2 and 0 < size <= keys.shape[1] and keys.shape[1] % size == 0
    require(has_heads and queries.shape[1] % keys.shape[1] == 0, f"groups of heads of size {size}", queries, keys)
    require(attention.window is None or attention.window > 0, f"a positive window, not {attention.window}", keys)
    get_input(attention.documents, (len(attention.documents), 4), INT64)
    end = 0
    for first_query, query_count, first_key, key_count in attention.documents.tolist():
        has_keys = 0 <= query_count <= key_count and 0 <= first_key <= len(keys) - key_count
        require(first_query == end and has_keys, "consecutive documents within the keys", attention.documents, keys)
        end += query_count
    require(end == len(queries), "documents that cover the queries", attention.documents, queries)
