"""The CPU kernels: their results on each target, their memory accesses, and the validation of their arguments."""

import json
import multiprocessing
import os
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from service.settings import ROOT
from tests.support.kernel_cases import (
    BF16_DIGEST,
    CASES,
    DIGESTS,
    check_bf16,
    check_case,
    draw,
    empty,
    list_bf16_forms,
    store_as,
)
from workers.kernels import bf16, bindings, build
from workers.kernels.arrays import get_address
from workers.kernels.bindings import Arithmetic, Attention, Kernels, Rows
from workers.kernels.library import list_targets, load_library


@pytest.mark.parametrize("target", list_targets())
@pytest.mark.parametrize("name", CASES)
def test_each_target_matches_float64_and_has_the_recorded_digest(name, target):
    assert check_case(name, Kernels(load_library(target))) == DIGESTS[name]


@pytest.mark.parametrize("name", ["multiply", "attend"])
def test_threads_change_no_result(name, monkeypatch):
    monkeypatch.setattr(bindings, "MIN_THREAD_PRODUCTS", 1)
    kernels = Kernels(load_library(), threads=3)
    assert check_case(name, kernels) == DIGESTS[name]
    assert kernels._get_pool()._threads


@pytest.mark.parametrize("target", list_targets())
def test_each_form_of_the_bf16_product_matches_float64_and_has_the_recorded_digest(target, monkeypatch):
    monkeypatch.setattr(bindings, "MIN_THREAD_PRODUCTS", 1 << 16)
    library = load_library(target)
    for form in list_bf16_forms(library):
        assert check_bf16(Kernels(library, 2, form)) == BF16_DIGEST, form


def test_the_native_bf16_product_is_used_only_after_cpuid_and_an_equal_probe(monkeypatch):
    library = load_library(list_targets()[0])
    is_native = list_targets()[0] == "avx512" and " avx512_bf16" in Path("/proc/cpuinfo").read_text()
    assert bf16.select_arithmetic(library) == (Arithmetic.PAIRED if is_native else Arithmetic.ROUNDED)

    def add_second_terms_first(kernels, a, b, out, matmul=Kernels.matmul):
        order = np.arange(len(b)) ^ (kernels.arithmetic == Arithmetic.PAIRED and len(b) % 2 == 0)
        matmul(Kernels(library, 1, Arithmetic.ROUNDED), a[:, order], b[order], out)

    with monkeypatch.context() as patch:
        patch.setattr(library, "count_terms_per_instruction", lambda: 2)
        patch.setattr(Kernels, "matmul", add_second_terms_first)
        assert bf16.select_arithmetic(library) == Arithmetic.ROUNDED
    monkeypatch.setattr(library, "count_terms_per_instruction", lambda: 1)
    monkeypatch.setattr(bf16, "run_probe", None)  # such a CPU would raise SIGILL
    assert bf16.select_arithmetic(library) == Arithmetic.ROUNDED


@pytest.mark.parametrize("target", list_targets())
@pytest.mark.parametrize("rows", [1, 4], ids=["packed", "streamed"])
def test_bf16_rounds_special_values_and_returns_one_nan(target, rows):
    cases = {0x3F808000: 0x3F800000, 0x3F818000: 0x3F820000, 0x7F7FFFFF: 0x7F800000, 0xFF800000: 0xFF800000}
    cases |= {0x237F8000: 0x23800000, 0x237F7FFF: 0, 0x80000001: 0, 0xBF808001: 0xBF810000}
    cases |= dict.fromkeys((0x7F800001, 0x7FFFFFFF, 0xFFFFFFFF, 0xFFC12345), 0x7FC00000)
    weight = np.zeros((16, 32), np.uint32)
    weight[: len(cases), 5] = [*cases]
    library = load_library(target)
    for form in list_bf16_forms(library):
        Kernels(library, 1, form).matmul(
            np.ones((rows, 32), np.float32), weight.view(np.float32).T, out := empty(rows, 16)
        )
        assert out.view(np.uint32)[-1, : len(cases)].tolist() == [*cases.values()], form


@pytest.mark.parametrize("kind", ["float32", "bfloat16"])
def test_a_few_decoded_rows_have_the_products_of_training(kind):
    kernels = Kernels(load_library())
    rng = np.random.default_rng(0)
    x = draw(rng, 40, 1184)
    weight, _ = store_as(draw(rng, 53, 1184), kind)
    start = draw(rng, 40, 53)
    for adds in False, True:
        kernels.matmul(x, weight.T, whole := start.copy(), adds=adds)
        for rows in range(1, 18):
            kernels.matmul(x[:rows], weight.T, few := start[:rows].copy(), adds=adds)
            assert few.tobytes() == whole[:rows].tobytes(), rows


def test_threads_work_after_a_fork(monkeypatch):
    monkeypatch.setattr(bindings, "MIN_THREAD_PRODUCTS", 1)
    kernels = Kernels(load_library(), threads=2)
    ones = np.ones((64, 64), np.float32)

    def multiply():
        kernels.matmul(ones, ones, product := np.empty_like(ones))
        assert (product == 64).all()

    multiply()
    child = multiprocessing.get_context("fork").Process(target=multiply)
    child.start()
    child.join(20)
    child.kill()
    assert child.exitcode == 0
    multiply()


@pytest.mark.parametrize("window", [None, 550])
def test_a_decoded_token_has_the_attention_output_of_training(window):
    kernels = Kernels(load_library())
    queries, keys, values = draw(np.random.default_rng(0), 3, 700, 24)
    kernels.attend(
        Attention(np.array([[0, 700, 0, 700]]), 12, 1.0, window), (queries, keys, values), whole := empty(700, 24)
    )
    for token in 0, 95, 96, 575, 604, 671, 699:
        attention = Attention(np.array([[0, 1, 0, token + 1]]), 12, 1.0, window)
        kernels.attend(attention, (queries[token : token + 1], keys, values), single := empty(1, 24))
        assert single.tobytes() == whole[token].tobytes(), token


def test_the_delta_rule_continues_from_its_states_with_the_outputs_of_training():
    kernels = Kernels(load_library())
    rng = np.random.default_rng(0)
    inputs = *draw(rng, 2, 2, 7, 2, 3), draw(rng, 2, 7, 4, 5), *np.abs(draw(rng, 2, 2, 7, 4))
    kernels.run_delta_rule(inputs, whole := empty(2, 7, 4, 5))
    states = np.zeros((2, 4, 3, 5), np.float32)
    for tokens in slice(0, 3), slice(3, 4), slice(4, 6), slice(6, 7):
        kernels.run_delta_rule([x[:, tokens].copy() for x in inputs], part := empty(*whole[:, tokens].shape), states)
        assert part.tobytes() == whole[:, tokens].tobytes(), tokens


@pytest.mark.parametrize(("name", "limit"), [("exp", np.inf), ("sigmoid", 1), ("softplus", np.inf)])
def test_functions_reach_their_limits_and_keep_a_nan(name, limit):
    x = np.array([-np.inf, -41, np.inf, np.nan], np.float32)
    Kernels(load_library()).apply_function(name, x, y := empty(4))
    np.testing.assert_array_equal(y, [0, 0, limit, np.nan])


def test_the_address_of_any_view_is_numpys():
    matrix = np.zeros((3, 5), np.uint16)
    for view in (matrix, matrix[1:, 2:].T, matrix[::-1], matrix[:0], np.broadcast_to(matrix[2], (4, 5))):
        assert get_address(view) == view.ctypes.data
    with pytest.raises(TypeError):
        get_address([0.0])


def test_values_that_are_not_finite_reach_the_results():
    kernels = Kernels(load_library())
    halves = np.array([[np.inf, -np.inf, np.nan, 65504, 6e-8]], np.float16)
    kernels.matmul(np.ones((1, 1), np.float32), halves, product := empty(1, 5))
    np.testing.assert_array_equal(product, halves.astype(np.float32))
    logits = np.array([[0, np.nan], [np.inf, 0], [-np.inf, 0]], np.float32)
    np.testing.assert_array_equal(kernels.softmax(logits)[0], [np.nan, np.nan, 0])


def attend_with(documents, size=2, window=None, key_width=2):
    inputs = empty(3, 4), empty(3, key_width), empty(3, key_width)
    return lambda k: k.attend(Attention(np.array(documents), size, 1.0, window), inputs, empty(3, 4))


def rotate_at(position, pairs=1):
    positions = np.array([position])
    return lambda k: k.rotate(empty(1, 1, 2), empty(3, 2, pairs), positions, empty(1, 1, 2), is_interleaved=False)


SQUARE = empty(2, 2)
BAD_CALLS = {
    "inner sizes": lambda k: k.matmul(empty(2, 3), empty(4, 2), empty(2, 2)),
    "small output": lambda k: k.matmul(empty(2, 3), empty(3, 2), empty(1, 2)),
    "rows of another matrix": lambda k: k.matmul(empty(2, 3), empty(3, 2), empty(2, 2), rows=Rows(np.ones(3))),
    "float64 input": lambda k: k.matmul(np.ones((2, 3)), empty(3, 2), empty(2, 2)),
    "integer weight": lambda k: k.matmul(empty(2, 3), np.ones((3, 2), np.int8), empty(2, 2)),
    "transposed output": lambda k: k.matmul(empty(2, 3), empty(3, 2), empty(2, 2).T),
    "overlapping output": lambda k: k.matmul(SQUARE, empty(2, 2), SQUARE),
    "read-only output": lambda k: k.gate(empty(2), empty(2), (1, 0), np.frombuffer(bytes(8), np.float32)),
    "strided input": lambda k: k.gate(empty(4)[::2], empty(2), (1, 0), empty(2)),
    "short gate": lambda k: k.run_delta_rule([*empty(3, 1, 2, 1, 4), *empty(2, 1, 1, 1)], empty(1, 2, 1, 4)),
    "short states": lambda k: k.run_delta_rule(
        [*empty(3, 1, 2, 1, 4), *empty(2, 1, 2, 1)], empty(1, 2, 1, 4), empty(1, 1, 3, 4)
    ),
    "short result": lambda k: k.apply_function("exp", empty(3), empty(2)),
    "short gradient": lambda k: k.differentiate_function("exp", empty(3), empty(2), empty(3)),
    "short weight": lambda k: k.rms_norm(empty(2, 3), empty(2), 1.0, empty(2, 3)),
    "short moment": lambda k: k.adamw((empty(3), empty(3), empty(2)), empty(3), (1, 1, 1, 1, 1)),
    "short column": lambda k: k.repeat_softmax(empty(2, 3), empty(2), empty(1)),
    "negative position": rotate_at(-1),
    "late position": rotate_at(3),
    "wide table": rotate_at(0, pairs=2),
    "keys beyond the end": attend_with([[0, 3, 1, 3]]),
    "more queries than keys": attend_with([[0, 3, 0, 2]]),
    "uncovered queries": attend_with([[0, 2, 0, 2]]),
    "partial heads": attend_with([[0, 3, 0, 3]], key_width=3),
    "empty window": attend_with([[0, 3, 0, 3]], window=0),
}


@pytest.mark.parametrize("name", BAD_CALLS)
def test_an_invalid_array_is_refused(name):
    with pytest.raises(ValueError, match="a CPU kernel expects"):
        BAD_CALLS[name](Kernels(load_library()))


@pytest.mark.system
@pytest.mark.sample(1)
@pytest.mark.parametrize("target", list_targets())
def test_address_sanitizer_finds_no_invalid_access(target, tmp_path):
    """Zig instruments the code, but has no runtime for it. GCC's has the same interface."""
    compiler = sys.executable, "-m", "ziglang", "cc", *build.FLAGS, *build.TARGETS[target], "-fsanitize=address", "-O1"
    env = os.environ | dict.fromkeys(("ZIG_GLOBAL_CACHE_DIR", "ZIG_LOCAL_CACHE_DIR"), str(tmp_path / "cache"))
    objects = [tmp_path / f"{source.stem}.o" for source in build.list_sources()]
    for source, output in zip(build.list_sources(), objects, strict=True):
        subprocess.run([*compiler, "-c", source, "-o", output], env=env, check=True)
        assert b"__asan_report_load" in output.read_bytes()
    subprocess.run(["gcc", "-shared", *objects, "-lm", "-o", tmp_path / "kernels.so"], check=True)
    runtime = subprocess.check_output(["gcc", "-print-file-name=libasan.so"], text=True).strip()
    env |= {"LD_PRELOAD": runtime, "ASAN_OPTIONS": "detect_leaks=0"}
    command = sys.executable, "-m", "tests.support.kernel_cases", tmp_path / "kernels.so"
    assert json.loads(subprocess.check_output(command, cwd=ROOT, env=env)) == DIGESTS
