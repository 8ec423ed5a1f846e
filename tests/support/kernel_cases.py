"""Each CPU kernel on odd shapes, beside its definition in float64.

`python -m tests.support.kernel_cases` checks all of them, also in bf16, and prints a digest of their fp32
results. It needs only NumPy, so it also runs under AddressSanitizer and on aarch64.
"""

import ctypes
import hashlib
import json
import sys
from itertools import product

import numpy as np

from workers.kernels.bf16 import run_probe, select_arithmetic
from workers.kernels.bindings import Arithmetic, Attention, Kernels, Rows
from workers.kernels.library import load_library
from workers.kernels.series import compute_cos, compute_cos_sin, compute_log, compute_power
from workers.numerics import square_sums

TOLERANCE = 3e-6
"""Of the largest error, relative to the largest value of a result."""
DIGESTS = {
    "multiply": "27338a5e8d02f612",
    "attend": "c76506c862adf7fb",
    "recur": "976cf41946602f38",
    "normalize": "cdded910f398967a",
    "rotate": "8b8f428a7a1ced30",
    "gate": "33156a0db209463d",
    "apply": "5305148a3f91f292",
    "square": "e1150a84874747fc",
    "sample": "bc54c37061d333e1",
    "softmax": "f8a4c305d3055b2d",
    "update": "61f4035777706cd5",
}
"""The results of kernel version 1, on every CPU."""
BF16_DIGEST = "2b74d9bc517d4284"
"""The same for its products in bf16."""
GELU = 1.5957691216057308, 0.07135481627260025


def draw(rng, *shape, scale=1.0):
    """Uniform numbers have the same bits on every CPU."""
    return ((rng.random(shape) - 0.5) * 2 * scale).astype(np.float32)


def empty(*shape):
    return np.full(shape, np.nan, np.float32)


def store_as(values, kind):
    """Return the stored array, and its values."""
    if kind == "bfloat16":
        bits = (values.view(np.uint32) >> 16).astype(np.uint16)
        return bits, (bits.astype(np.uint32) << 16).view(np.float32).astype(float)
    return values.astype(kind), values.astype(kind).astype(float)


def multiply(kernels, rng):
    shapes = [(1, 1, 1), (0, 3, 2), (3, 0, 2), (2, 3, 0), (7, 5, 3), (13, 33, 17), (25, 64, 577), (5, 700, 97)]
    for m, n, k in [*shapes, (277, 71, 1201), *((rows, 37, 35) for rows in range(2, 13))]:
        for kind in "float32", "bfloat16", "float16":
            a = draw(rng, m, k)
            stored, b = store_as(draw(rng, k, n, scale=0.01), kind)  # with subnormals in float16
            layouts = np.asfortranarray, np.ascontiguousarray, lambda x: x.repeat(2, 1)[:, ::2]
            for left, right in (0, 0), (0, 1), (1, 0), (1, 1), (2, 2):
                out = empty(m, n)
                kernels.matmul(layouts[left](a), layouts[right](stored), out)
                yield out, a @ b
            wide = draw(rng, m, n + 3)
            expected = wide.astype(float)
            expected[:, 1:-2] += a @ b
            kernels.matmul(a, stored, wide[:, 1:-2], adds=True)
            yield wide, expected
            is_selected = np.arange(m) % 3 > 0
            kernels.matmul(a, stored, some := np.zeros((m, n), np.float32), rows=Rows(is_selected))
            assert some.tobytes() == np.where(is_selected[:, None], out, np.float32(0)).tobytes()


def round_operands(values):
    """Return the nearest numbers with eight significant bits, or zero below 2⁻⁵⁶."""
    fractions, exponents = np.frexp(values.astype(float))
    rounded = np.ldexp(np.rint(fractions * 256), exponents - 8)
    return np.where(np.abs(rounded) < 2.0**-56, 0, rounded)


def check_bf16(kernels):
    """Compare products in bf16 with float64 and with the bits of fp32, both on rounded operands. Return a digest."""
    rng = np.random.default_rng(0)
    digest = hashlib.sha256(b"".join(run_probe(kernels)))
    shapes = [(1, 1, 1), (0, 3, 2), (2, 3, 0), (7, 5, 3), (13, 33, 17), (25, 64, 577), (9, 96, 34), (19, 48, 610)]
    shapes += [(277, 17, 66), (4, 16, 32), (16, 37, 608)]
    layouts = np.asfortranarray, np.ascontiguousarray, lambda x: x.repeat(2, 1)[:, ::2]
    for (m, n, k), kind, scale in product(shapes, ("float32", "bfloat16", "float16"), (1, 2.0**-54)):
        a = draw(rng, m, k, scale=scale)
        stored, b = store_as(draw(rng, k, n, scale=1 if kind == "float16" else scale), kind)
        operands = [*map(round_operands, (a, b))]
        expected = np.matmul(*operands)
        kernels.in_fp32.matmul(*(each.astype(np.float32) for each in operands), plain := empty(m, n))
        np.testing.assert_allclose(plain, expected, rtol=0, atol=TOLERANCE * np.abs(expected).max(initial=0))
        for left, right in (0, 0), (0, 1), (1, 0), (1, 1), (2, 2):
            kernels.matmul(layouts[left](a), layouts[right](stored), out := empty(m, n))
            assert out.tobytes() == plain.tobytes(), (m, n, k, kind, left, right)
        for rows in None, Rows(np.arange(m) % 3 > 0):
            kernels.matmul(a, np.asfortranarray(stored), out, adds=True, rows=rows)
            kernels.in_fp32.matmul(*(each.astype(np.float32) for each in operands), plain, adds=True, rows=rows)
            assert out.tobytes() == plain.tobytes(), (m, n, k, kind)
        digest.update(out.tobytes())
    return digest.hexdigest()[:16]


def list_bf16_forms(library):
    """Return the portable form, and the native one if this CPU has it."""
    return sorted({Arithmetic.ROUNDED, select_arithmetic(library)})


def compute_softmax(x):
    weights = np.exp(x - x.max(-1, keepdims=True))
    return weights / weights.sum(-1, keepdims=True)


def attend_in_float64(attention, inputs, d_out):
    """Return the outputs, and the gradients of the queries, keys and values."""
    q, k, v, d = (x.astype(float).reshape(len(x), -1, attention.head_size) for x in (*inputs, d_out))
    results = [np.zeros_like(x) for x in (q, q, k, v)]
    for first, count, first_key, keys in attention.documents:
        distances = np.arange(keys - count, keys)[:, None] - np.arange(keys)
        is_hidden = (distances < 0) | (distances >= (attention.window or keys))
        for head in range(q.shape[1]):
            own = slice(first, first + count), head
            seen = slice(first_key, first_key + keys), head * k.shape[1] // q.shape[1]
            p = compute_softmax(np.where(is_hidden, -np.inf, q[own] @ k[seen].T * attention.scale))
            d_p = d[own] @ v[seen].T
            d_scores = p * (d_p - (p * d_p).sum(1, keepdims=True)) * attention.scale
            results[0][own] = p @ v[seen]
            results[1][own] = d_scores @ k[seen]
            results[2][seen] += d_scores.T @ q[own]
            results[3][seen] += p.T @ d[own]
    return [each.reshape(len(each), -1) for each in results]


def attend(kernels, rng):
    packed = [(0, 1, 0, 1), (1, 17, 1, 17), (18, 99, 18, 99)]
    cached = [(0, 1, 3, 20), (1, 3, 30, 601)]
    long = [(0, 730, 0, 730)]
    for documents, heads, groups, size, window in (
        (packed, 6, 2, 5, None),
        (packed, 1, 1, 33, 7),
        (cached, 4, 2, 16, 9),
        (long, 2, 2, 18, 70),
        (long, 4, 2, 18, None),
    ):
        first, count, first_key, keys = documents[-1]
        attention = Attention(np.array(documents), size, 0.7, window)
        inputs = [draw(rng, first + count, heads * size), *(draw(rng, first_key + keys, groups * size) for _ in "kv")]
        d_out = draw(rng, *inputs[0].shape)
        out, *gradients = (empty(*x.shape) for x in (inputs[0], *inputs))
        kernels.attend(attention, inputs, out)
        kernels.differentiate_attention(attention, inputs, d_out, gradients)
        yield from zip((out, *gradients), attend_in_float64(attention, inputs, d_out), strict=True)


def run_recurrence(queries, keys, values, alphas, betas):
    queries, keys = (x.repeat(values.shape[2] // x.shape[2], 2) for x in (queries, keys))
    state = np.zeros((*keys[:, 0].shape, values.shape[3]))
    outputs = []
    for q, k, v, alpha, beta in zip(*(x.swapaxes(0, 1) for x in (queries, keys, values, alphas, betas)), strict=True):
        state = state * alpha[..., None, None]
        state = state + k[..., None] * (beta[..., None] * (v - (k[..., None] * state).sum(2)))[:, :, None]
        outputs.append((q[..., None] * state).sum(2))
    return np.stack(outputs, 1)


def recur(kernels, rng):
    """Complex steps give exact derivatives of the recurrence, for some elements of each input."""
    for samples, length, key_heads, heads, key_size, size in (
        (1, 1, 1, 1, 1, 1),
        (2, 64, 1, 2, 3, 17),
        (1, 67, 2, 4, 18, 5),
    ):
        inputs = [
            *draw(rng, 2, samples, length, key_heads, key_size, scale=0.4),
            draw(rng, samples, length, heads, size),
        ]
        inputs += [*np.abs(draw(rng, 2, samples, length, heads))]
        inputs[3][:, length // 2] = 0
        d_out = draw(rng, *inputs[2].shape)
        out, *gradients = (empty(*x.shape) for x in (d_out, *inputs))
        kernels.run_delta_rule(inputs, out)
        kernels.differentiate_delta_rule(inputs, d_out, gradients)
        yield out, run_recurrence(*(x.astype(float) for x in inputs))
        for index, gradient in enumerate(gradients):
            places = [0, *rng.integers(gradient.size, size=6), gradient.size - 1]
            expected = []
            for place in places:
                stepped = [x.astype(complex) for x in inputs]
                stepped[index].flat[place] += 1e-20j
                expected.append((run_recurrence(*stepped).imag * d_out).sum() * 1e20)
            yield gradient.flat[places], np.array(expected)


def normalize(kernels, rng):
    for rows, width in (1, 3), (5, 17), (580, 31), (3, 1201):
        x = draw(rng, rows, width, scale=9)
        d_y = draw(rng, rows, width)
        weight = draw(rng, width)
        y, d_x = (empty(rows, width) for _ in range(2))
        kernels.rms_norm(x, weight, 0.25, y)
        kernels.differentiate_rms_norm(x, weight, 0.25, d_y, d_x, d_weight := empty(width))
        scale = ((x.astype(float) ** 2).mean(1, keepdims=True) + 0.25) ** -0.5
        unit = x * scale
        yield y, unit * weight
        yield d_x, (d_y * weight - unit * (d_y * weight * unit).mean(1, keepdims=True)) * scale
        yield d_weight, (d_y * unit).sum(0)


def rotate(kernels, rng):
    for size, pairs in (2, 1), (7, 2), (70, 35), (64, 32):
        angles = np.outer(np.arange(0, 90_000, 999), rng.random(pairs))
        table = np.stack(compute_cos_sin(angles), 1).astype(np.float32)
        positions = rng.integers(len(table), size=5)
        x = draw(rng, 5, 3, size)
        for is_interleaved, is_inverse in (False, False), (True, False), (False, True), (True, True):
            out = empty(*x.shape)
            kernels.rotate(x, table, positions, out, is_interleaved=is_interleaved, is_inverse=is_inverse)
            real, imaginary = (
                np.arange(2 * pairs).reshape(pairs, 2).T if is_interleaved else np.arange(2 * pairs).reshape(2, pairs)
            )
            turned = (x[..., real] + 1j * x[..., imaginary]) * np.exp(
                (-1j if is_inverse else 1j) * angles[positions, None]
            )
            expected = x.astype(float)
            expected[..., real] = turned.real
            expected[..., imaginary] = turned.imag
            yield out, expected


def gate(kernels, rng):
    for count, scale in (1, 1), (67, 4), (1001, 150):
        g = draw(rng, count, scale=scale)
        up, d_y = draw(rng, 2, count)
        x = g.astype(float)
        for (a, b), share in (
            ((1, 0), 1 / (1 + np.exp(-x))),
            (GELU, (1 + np.tanh((2 / np.pi) ** 0.5 * (x + 0.044715 * x**3))) / 2),
        ):
            y, *gradients = (empty(count) for _ in range(3))
            kernels.gate(g, up, (a, b), y)
            kernels.differentiate_gate(g, up, (a, b), d_y, gradients)
            yield y, x * share * up
            yield gradients[0], d_y * up * (share + x * share * (1 - share) * (a + 3 * b * x * x))
            yield gradients[1], d_y * x * share


def apply(kernels, rng):
    """Each element is compared at its own magnitude, because it may be a factor."""
    for count, scale in (1, 1), (67, 4), (1001, 39):
        x = draw(rng, count, scale=scale)
        d_y = draw(rng, count)
        powers = np.exp(x.astype(float))
        shares = powers / (1 + powers)
        for name, values, slopes in (
            ("exp", powers, powers),
            ("sigmoid", shares, shares / (1 + powers)),
            ("softplus", np.log1p(powers), shares),
        ):
            y, d_x = (empty(count) for _ in range(2))
            kernels.apply_function(name, x, y)
            kernels.differentiate_function(name, x, d_y, d_x)
            np.testing.assert_allclose([y, d_x], [values, d_y * slopes], TOLERANCE)
            yield from ((y, values), (d_x, d_y * slopes))


def square(kernels, rng):
    """The gradient norm has NumPy's order of additions in every job."""
    for count in 0, 1, 7, 8, 127, 129, 1001, square_sums.BLOCK, 3 * square_sums.BLOCK + 4099:
        x = np.ldexp(draw(rng, count), rng.integers(-9, 9, count, np.int32))
        sums = kernels.list_block_squares(x, square_sums.BLOCK)
        assert sums == square_sums.list_block_squares(x)
        yield np.array([square_sums.add_block_squares([sums])]), np.array([np.vdot(x.astype(float), x)])


def sample(kernels, rng):
    """The sampler's logarithm, and the sums of NumPy on which it and the advantages rely."""
    values = np.ldexp(rng.random(1001), rng.integers(-60, 60, 1001))
    np.testing.assert_allclose(compute_log(values), np.log(values), 1e-15)
    yield compute_log(values), np.log(values)
    weights = np.abs(draw(rng, 3, 50_001))
    starts = np.arange(0, 50_001, 224)
    yield np.add.reduceat(weights, starts, 1), np.add.reduceat(weights.astype(float), starts, 1)
    for terms in weights, rng.random((3, 1001)):
        yield terms.sum(1), terms.astype(float).sum(1)


def softmax(kernels, rng):
    for rows, width, scale in (1, 1, 1), (3, 15, 90), (2, 577, 5), (2, 50_001, 12):
        logits = draw(rng, rows, width, scale=scale)
        weights = logits.copy()
        logsumexps, *statistics = kernels.softmax(weights)
        yield weights, compute_softmax(logits.astype(float))
        yield logsumexps, np.logaddexp.reduce(logits.astype(float), 1)
        kernels.repeat_softmax(logits[:, width // 3 :], *statistics)
        assert logits[:, width // 3 :].tobytes() == weights[:, width // 3 :].tobytes()


def update(kernels, rng):
    for count in 1, 67:
        state = [draw(rng, count), np.zeros(count, np.float32), np.zeros(count, np.float32)]
        weight, mean, square = (x.astype(float) for x in state)
        for step in range(1, 4):
            gradient = draw(rng, count)
            root = np.sqrt(1 - compute_power(0.875, step))
            rate = 0.1 * (2 + compute_cos(step))
            kernels.adamw(state, gradient, (rate * root / (1 - 0.75**step), 0.75, 0.875, 1e-3 * root, 0.99))
            mean = 0.75 * mean + 0.25 * gradient
            square = 0.875 * square + 0.125 * gradient.astype(float) ** 2
            change = mean / (1 - 0.75**step) / (np.sqrt(square / (1 - 0.875**step)) + 1e-3)
            weight = 0.99 * weight - 0.1 * (2 + np.cos(step)) * change
        yield from zip(state, (weight, mean, square), strict=True)


CASES = {
    case.__name__: case
    for case in (multiply, attend, recur, normalize, rotate, gate, apply, square, sample, softmax, update)
}


def check_case(name, kernels):
    """Compare a kernel's results with float64, and return their digest."""
    digest = hashlib.sha256()
    for found, expected in CASES[name](kernels, np.random.default_rng(0)):
        limit = TOLERANCE * np.abs(expected).max(initial=0)
        np.testing.assert_allclose(found, expected, rtol=0, atol=limit, equal_nan=False, err_msg=name)
        digest.update(found.tobytes())
    return digest.hexdigest()[:16]


if __name__ == "__main__":
    library = ctypes.CDLL(sys.argv[1]) if sys.argv[1:] else load_library()
    for form in list_bf16_forms(library):
        assert check_bf16(Kernels(library, 1, form)) == BF16_DIGEST, form
    sys.stdout.write(json.dumps({name: check_case(name, Kernels(library)) for name in CASES}))
