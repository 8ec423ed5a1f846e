"""The emulator's kernels, without Muster: agreement with MindSpore's CPU kernels, and refusals of invalid calls.

Only the functions that run in the `npu` process import MindSpore, so that collection stays fast.
"""

import pickle
import subprocess
import sys

import numpy as np
import pytest

from tests.cann.build import SOURCE
from tests.cann.calls import decode_call
from tests.cann.declarations import load_kernels
from tests.cann.tensors import DTYPES, FORMATS, KernelError, round_to_bfloat16, widen
from tests.cann.traces import record
from tests.cann.worker import WorkerError


def compare_cases(expected):
    """Return the error of each case that disagrees with the CPU, and the names of all launched kernels."""
    from tests.cann.cases import CASES
    from tests.cann.comparisons import assert_close, evaluate

    errors = {}
    with record() as trace:
        for name, case in CASES.items():
            try:
                assert_close(case, evaluate(case, case.function, case.dtype, is_strided=True), expected[name])
            except (AssertionError, RuntimeError) as error:
                errors[name] = str(error)
    return errors, set(trace.kernels)


@pytest.mark.mindspore
def test_every_kernel_runs_in_a_case_that_agrees_with_the_cpu(npu, tmp_path):
    saved = tmp_path / "expected"
    subprocess.run([sys.executable, "-m", "tests.cann.cases", saved], check=True, cwd=SOURCE)
    errors, launched = npu.call(compare_cases, pickle.loads(saved.read_bytes()))
    assert errors == {}
    assert set(load_kernels()) - launched == set()


def compute_bits(name, is_strided):
    from tests.cann.cases import CASES
    from tests.cann.comparisons import evaluate

    case = CASES[name]
    return [result.tobytes() for result in evaluate(case, case.function, "float32", is_strided)]


@pytest.mark.mindspore
@pytest.mark.parametrize("name", ["sums", "products of matrices", "softmax", "packed causal attention"])
def test_results_do_not_depend_on_addresses_or_strides(npu, name):
    assert npu.call(compute_bits, name, True) == npu.call(compute_bits, name, False)


def fail_within_grad():
    import mindspore as ms

    ms.grad(lambda _: 1 / 0)(ms.Tensor(1.0))


@pytest.mark.mindspore
def test_an_error_within_grad_does_not_affect_the_next_call(npu):
    """A nested gradient records its backward pass, which MindSpore cannot do for LayerNormGrad."""
    expected = npu.call(compute_bits, "layer norm", False)
    with pytest.raises(WorkerError, match="ZeroDivisionError"):
        npu.call(fail_within_grad)
    assert npu.call(compute_bits, "layer norm", False) == expected


def run_expression(expression):
    import mindspore as ms

    def ones(*shape, dtype="float32"):
        return ms.Tensor(np.ones(shape), getattr(ms, dtype))

    with record() as trace:
        eval(expression, {"ones": ones, "mint": ms.mint, "ops": ms.ops, "generated": ms.ops.auto_generate})
    return trace.flops


ATTEND = "ops.flash_attention_score(*[ones(1, 2, 4, {}, dtype='bfloat16')] * 3, 2, input_layout='BNSD', {})"
GROUP = "generated.grouped_matmul_v4([{}], [{}], group_list=mint.arange(1, 3), split_item=3, group_type={})"
REFUSALS = {
    "mint.matmul(ones(2, 2, dtype='int32'), ones(2, 2, dtype='int32'))": "must be one of",
    "generated.cross_entropy_loss_op(ones(2, 3), ones(2, dtype='int32'))": r"labels is int32\[2\]",
    "ops.rotary_position_embedding(ones(2, 3, 4, 6), *[ones(1, 3, 4, 6)] * 2)": "suit no layout",
    GROUP.format("ones(3, 2)", "ones(2, 4)", 2): "needs a transposed input",
    ATTEND.format(776, ""): "the head dimension is 776",
    "ops.cumprod(ones(2), 0)": "Cumprod: the operator is not emulated",
    "mint.sinc(ones(2))": "aclnnSincGetWorkspaceSize is not emulated",
}


@pytest.mark.mindspore
@pytest.mark.parametrize(("expression", "reason"), REFUSALS.items(), ids=list(REFUSALS.values()))
def test_a_call_that_a_910b_excludes_or_the_emulator_lacks_fails(npu, expression, reason):
    with pytest.raises(WorkerError, match=reason):
        npu.call(run_expression, expression)


@pytest.mark.mindspore
@pytest.mark.parametrize(
    ("expression", "flops"),
    [
        ("mint.matmul(ones(2, 3, 5), ones(5, 7))", {"float32": 2 * 2 * 3 * 5 * 7}),
        (GROUP.format("ones(2, 3)", "ones(2, 3, 5)", 0), {"float32": 2 * 2 * 3 * 5}),
        (ATTEND.format(8, ""), {"bfloat16": 4 * 2 * 16 * 8}),
        (
            ATTEND.format(8, "attn_mask=mint.triu(ones(4, 4, dtype='bool_'), 1), next_tokens=0"),
            {"bfloat16": 4 * 2 * 10 * 8},
        ),
    ],
    ids=["product", "grouped", "attention", "causal"],
)
def test_matrix_products_count_their_operations(npu, expression, flops):
    assert npu.call(run_expression, expression) == flops


def launch(name, *arguments, layout="ND"):
    """Run an aclnn kernel on arrays, in this process. An error while a kernel runs would stop the shared stream."""
    codes = {value: code for table in (DTYPES, FORMATS) for code, value in table.items()}

    def describe(array):
        strides = [stride // array.itemsize for stride in array.strides]
        described = {"dtype": codes[array.dtype.name], "format": codes[layout], "shape": array.shape}
        return described | {"strides": strides, "offset": 0, "constant": None}

    arrays = [each for each in arguments if isinstance(each, np.ndarray)]
    call = decode_call(name, [describe(each) if isinstance(each, np.ndarray) else each for each in arguments], None)
    for tensor, array in zip(call.tensors, arrays, strict=True):
        tensor.stored = array
    call.kernel.compute(**call.arguments)


def floats(*shape):
    return np.ones(shape, np.float32)


def attend(mask, mode, after=0):
    operands = [floats(1, 1, 4, 8)] * 3
    settings = None, 1.0, 1.0, 99, after, 1, "BNSD", 0, mode
    results = floats(1, 1, 4, 8), floats(1, 1, 4, 8), None, floats(1, 1, 4, 8)
    launch("aclnnFlashAttentionScore", *operands, None, None, None, mask, *settings, *results)


def permute(shape, key=0):
    size = shape[0] * shape[1]
    results = np.empty((size, 1), np.float32), np.empty(size, np.int32)
    launch("aclnnMoeTokenPermute", floats(shape[0], 1), np.broadcast_to(np.int32(key), shape), 0, False, *results)


INVALID_CALLS = {
    "outside": lambda: launch("aclnnEmbedding", floats(3, 2), np.array([3]), floats(1, 2)),
    r"\[-1\] is outside": lambda: launch("aclnnGather", floats(3), 0, np.array([-1]), floats(1)),
    "the format FRACTAL_NZ": lambda: launch("aclnnExp", floats(2), floats(2), layout="FRACTAL_NZ"),
    "not contiguous": lambda: launch("aclnnSwiGlu", floats(2, 4), -1, floats(2, 2).T),
    "cannot be broadcast": lambda: launch("aclnnMul", floats(2), floats(3), floats(3)),
    "must have the shape": lambda: launch("aclnnMul", floats(2), floats(2), floats(1, 2)),
    "the result has the shape": lambda: launch("aclnnPermute", floats(2, 3), [1, 0], floats(2, 3)),
    "cannot be converted": lambda: launch("aclnnMul", floats(2), floats(2), np.ones(2, np.int32)),
    "cannot be promoted": lambda: launch("aclnnLtTensor", floats(2), np.ones(2, np.uint32), np.ones(2, bool)),
    "topK exceeds 512": lambda: permute((1, 513)),
    "more than 16777214 choices": lambda: permute((2**16 + 1, 256)),
    r"outside \[0, 16777215\)": lambda: permute((1, 1), 2**24 - 1),
    "one position for each choice": lambda: launch(
        "aclnnMoeTokenUnpermute", floats(4, 2), np.arange(4, dtype=np.int32), floats(1, 2), False, None, floats(1, 2)
    ),
    r"\[2048, 2048\]": lambda: attend(~np.tri(4, dtype=bool), 3),
    "above its diagonal": lambda: attend(np.tri(2048, dtype=bool), 3),
    "outside preTokens and nextTokens": lambda: attend(np.zeros((4, 4), bool), 0),
}


@pytest.mark.parametrize("reason", INVALID_CALLS)
def test_invalid_operands_fail(reason):
    with pytest.raises(KernelError, match=reason):
        INVALID_CALLS[reason]()


def test_bfloat16_rounds_to_the_nearest_even_number():
    step = 2.0**-7
    values = [1 + step / 2, 1 + 3 * step / 2, 1 + step / 2 + 2.0**-23, 3.4e38, -np.inf, np.nan]
    expected = [1, 1 + 2 * step, 1 + step, np.inf, -np.inf, np.nan]
    np.testing.assert_array_equal(widen(round_to_bfloat16(values), "bfloat16"), expected)
