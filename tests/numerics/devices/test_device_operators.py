"""The startup comparison and the portable operators, on the CPU. The fused kernels are tested on the CANN emulator."""

import importlib.util
import itertools
import sys
from types import SimpleNamespace
from unittest import mock

import mindspore as ms
import numpy as np
import pytest
from mindspore import Tensor, ops

from tests.numerics.runtime.test_long_context import assert_close, differentiate, draw
from tests.support.messages import has_code, pattern
from workers.common.errors import ProgramError
from workers.compute.operators import ascend, fused
from workers.compute.operators.attention import BlockwiseAttention
from workers.compute.operators.fused_attention import create_packed_attention
from workers.recipes.finetune.models import operators

pytestmark = pytest.mark.mindspore


def scale(x, gamma, eps):
    return x * gamma + eps


DRIFT = itertools.count(1, 1e-6)
FAULTS = {
    "missing": (ops.rms_norm, "fused_failed"),  # it has no CPU kernel
    "removed": (lambda x, gamma, eps: ops.removed_norm(x, gamma, eps), "fused_failed"),
    "signature": (lambda x, gamma: x, "fused_failed"),
    "output": (lambda x, gamma, eps: scale(x, gamma, 1e-6), "fused_differs"),
    "gradient": (lambda x, gamma, eps: scale(x, ops.stop_gradient(gamma), eps), "fused_differs"),
    "nan": (lambda x, gamma, eps: scale(x, gamma * np.nan, eps), "fused_differs"),
    "drift": (lambda x, gamma, eps: scale(x, gamma * next(DRIFT), eps), "fused_unrepeatable"),
}


@pytest.mark.parametrize(("kernel", "code"), FAULTS.values(), ids=FAULTS)
def test_a_faulty_kernel_is_not_used(monkeypatch, kernel, code):
    monkeypatch.setattr(fused, "get_target", lambda: "Ascend")
    monkeypatch.setattr(fused, "is_graph_mode", lambda: False)
    selector = fused.OperatorSelector("fp32")
    operator = fused.FusedOperator("rms_norm", kernel, scale, lambda _: [(draw((5, 8), (8,)), [0.1])])
    assert [selector.select(operator) for _ in range(2)] == [scale] * 2
    [note] = selector.notes
    assert has_code(note, code)
    assert selector.numeric_class == {"rms_norm": "portable"}
    assert ms.grad(lambda x: x[0])(Tensor([3.0, 4.0])).tolist() == [1, 0]  # raises within a tape that stayed open


@pytest.mark.parametrize(("name", "cell"), [("swiglu", operators.SwiGLU), ("geglu", operators.GeGLU)])
def test_the_portable_gates_match_those_of_the_recipe(name, cell):
    *inputs, gradient = draw(*[(5, 6)] * 3)
    gate = ascend.select_operator(fused.OperatorSelector("fp32"), name)
    assert_close(differentiate(gate, inputs, gradient), differentiate(cell(), inputs, gradient))


def test_packed_attention_follows_documents_and_the_window():
    *inputs, gradient = draw((2, 7, 4, 3), (2, 7, 2, 3), (2, 7, 2, 3), (2, 7, 4, 3))
    attend = create_packed_attention(fused.OperatorSelector("fp32"), 3, 0.7, 3)
    positions = Tensor([[0, 1, 2, 2, 0, 1, 2], [0, 0, 1, 2, 2, 2, 2]])

    def attend_blockwise(*heads):
        return BlockwiseAttention(4, 0.7)(*(x.swapaxes(1, 2) for x in heads), positions).swapaxes(1, 2)

    found = differentiate(lambda *each: attend(*each, (4, 7, 8, 14)), inputs, gradient)
    assert_close(found, differentiate(attend_blockwise, inputs, gradient))


def test_invalid_arguments_are_refused():
    selector = fused.OperatorSelector("fp32")
    attend = create_packed_attention(selector, 2, None, None)
    [x] = draw((2, 4, 3, 2))
    for code, call in [
        ("operator_unknown", lambda: ascend.select_operator(selector, "silu")),
        ("operator_tile_size", lambda: create_packed_attention(selector, 2, None, 0)),
        ("operator_tile_size", lambda: create_packed_attention(selector, 2, None, None, 0)),
        ("attention_packed_shapes", lambda: attend(x, x[:, :, :2], x[:, :, :2], (4, 8))),
        ("attention_packed_shapes", lambda: attend(x[0], x[0], x[0], (4,))),
        *(("attention_ends", lambda ends=ends: attend(x, x, x, ends)) for ends in [(), (3, 8), (4, 4, 8), (4, 8, 9)]),
    ]:
        with pytest.raises(ProgramError, match=pattern(code)):
            call()


def test_the_plain_forms_compile_and_match_those_for_cpus(monkeypatch):
    spec = importlib.util.spec_from_file_location("plain_operators", operators.__file__)
    monkeypatch.setitem(sys.modules, spec.name, plain := importlib.util.module_from_spec(spec))
    with mock.patch.object(ms, "get_current_device", return_value=SimpleNamespace(device_target="Ascend")):
        spec.loader.exec_module(plain)
    cos, sin, half, mask, gradient, *inputs = draw((1, 5, 4), (1, 5, 4), (4, 4), (2, 5, 4), (6, 5, 4), (30, 4), (4,))

    def chain(module):
        swap = module.SwapAxes()
        rotate = module.Rotary((cos, sin, half))
        softmax = module.Softmax()

        def run(x, weight):
            heads = swap(module.rms_norm(x, weight, 0.1).reshape(2, 5, 3, 4))
            return softmax(module.add_mask(rotate(heads.reshape(6, 5, 4)), mask))

        return run

    assert not plain.IS_CPU
    assert_close(*(differentiate(each, inputs, gradient) for each in (ms.jit(chain(plain)), chain(operators))))


@pytest.mark.parametrize("dtype", [ms.float32, ms.float16])
def test_rms_norm_does_not_overflow_in_fp16(dtype):
    x = Tensor([[3000, -10, 200], [257, 300, -280], [1, 2, 3]], dtype)
    weight = Tensor([1.0, 2.0, 0.5])
    [gradient] = draw((3, 3), scale=4)

    def normalize(x, weight):
        return operators.rms_norm(x, weight, 1e-6)

    found = differentiate(ms.amp.auto_mixed_precision(normalize, "auto", ms.float16), [x, weight], gradient)
    expected = differentiate(lambda *each: ascend.normalize(*each, 1e-6), [x.float(), weight], gradient)
    for one, other in zip(found, expected, strict=True):
        assert ((one - other).abs().amax(-1) < 0.02 * other.abs().amax(-1)).all()
