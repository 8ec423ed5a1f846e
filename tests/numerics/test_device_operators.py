"""The operators' code for accelerators, on the CPU. Fakes of Ascend's fused kernels follow MindSpore's reference."""

import importlib.util
import itertools
import json
import shutil
import sys
from types import SimpleNamespace
from unittest import mock

import mindspore as ms
import numpy as np
import pytest
from mindspore import Tensor, ops

from tests.messages import has_code
from tests.numerics.test_finetune import FIXTURES, PROGRAM, fine_tune
from tests.numerics.test_long_context import assert_close, differentiate, draw
from workers.compute.operators import ascend, fused
from workers.recipes.finetune.models import operators

pytestmark = pytest.mark.mindspore


def fake_attention(query, key, value, head_num, *, attn_mask, scalar_value, next_tokens, input_layout):
    assert (query.shape[1], next_tokens, input_layout, attn_mask.dtype) == (head_num, 0, "BNSD", ms.bool_)
    assert query.dtype == key.dtype == value.dtype == ms.float16
    groups = Tensor(np.arange(head_num) * key.shape[1] // head_num)
    key, value = (ops.gather(x.float(), groups, 1) for x in (key, value))
    scores = ops.matmul(query.float(), key.swapaxes(2, 3)) * scalar_value
    return ops.matmul(ops.softmax(scores - attn_mask.float() * 1e9), value).half()


def fake_norm(x, gamma, epsilon):
    scale = ((x**2).mean(-1, True) + epsilon) ** -0.5
    return x * scale * gamma, scale


def install_fakes(patch):
    patch(fused, "get_target", lambda: "Ascend")
    patch(ascend, "PROBE_LENGTH", 21)
    patch(ascend, "HEAD_SIZES", (8,))
    patch(ops, "flash_attention_score", fake_attention)
    patch(ops, "rms_norm", fake_norm)


@pytest.fixture
def selector(monkeypatch):
    install_fakes(monkeypatch.setattr)
    monkeypatch.setattr(fused, "is_graph_mode", lambda: False)
    return fused.OperatorSelector("fp16")


DRIFT = itertools.count(1, 1e-6)
FAULTS = {
    "missing": (ops.rms_norm, "fused_failed"),  # the real one, which has no CPU kernel
    "signature": (lambda x, gamma: x, "fused_failed"),
    "output": (lambda x, gamma, eps: fake_norm(x, gamma, 1e-6), "fused_differs"),
    "gradient": (lambda x, gamma, eps: fake_norm(x, ops.stop_gradient(gamma), eps), "fused_differs"),
    "nan": (lambda x, gamma, eps: fake_norm(x, gamma * np.nan, eps), "fused_differs"),
    "drift": (lambda x, gamma, eps: fake_norm(x, gamma * next(DRIFT), eps), "fused_unrepeatable"),
}


@pytest.mark.parametrize(("kernel", "code"), FAULTS.values(), ids=FAULTS)
def test_a_faulty_kernel_is_not_used(selector, monkeypatch, kernel, code):
    monkeypatch.setattr(ops, "rms_norm", kernel)
    assert [ascend.select_rms_norm(selector, operators.rms_norm) for _ in range(2)] == [operators.rms_norm] * 2
    [note] = selector.notes
    assert has_code(note, code)
    assert selector.numeric_class == {"rms_norm": "portable"}
    assert ms.grad(lambda x: x[0])(Tensor([3.0, 4.0])).tolist() == [1, 0]  # raises within a tape that stayed open


def test_fused_attention_needs_a_compared_head_size_and_16_bits(selector):
    attend = ascend.create_attention(selector, 4, 0.7)
    positions = Tensor([[0, 1, 2, 0, 1]])
    for size in 8, 6:
        inputs = *draw(*[(1, 2, 5, size)] * 3), positions
        found = attend(*inputs)
        expected = attend.portable(*inputs)
        assert_close([found], [expected], 2e-3)
        assert bool((found == expected).all()) == (size == 6)
    ascend.create_attention(full := fused.OperatorSelector("fp32"), 4, None)
    assert has_code(full.notes[0], "fused_precision")


ON_FAKE_ASCEND = """
from tests.numerics.test_device_operators import install_fakes
from workers.compute.operators import ascend, attention, logits
from workers.recipes.finetune.training import build

install_fakes(setattr)
ascend.HEAD_SIZES = (HEAD_SIZE,)
attention.is_cpu_target = logits.is_cpu_target = lambda: False
"""


def test_a_fine_tune_with_fused_kernels_reports_them_and_matches_transformers(tmp_path):
    size = json.loads((FIXTURES / "qwen3-sliding" / "config.json").read_bytes())["head_dim"]
    (code := tmp_path / "code").mkdir()
    (code / "program.py").write_text(ON_FAKE_ASCEND.replace("HEAD_SIZE,", f"{size},"))
    shutil.copy(PROGRAM / "job.yaml", code)
    with mock.patch("tests.numerics.test_finetune.PROGRAM", code):
        run = fine_tune(
            tmp_path, "qwen3-sliding", {"blockwise_above": 0}, precision={"compute": "fp16", "loss_scale": 8}
        )
    [report] = run.reports
    assert (report.numeric_class["attention"], report.numeric_class["rms_norm"]) == ("fused", "fused")
    assert sum(has_code(note, "fused_used") for note in report.notes) == 1
    assert not any(has_code(note, "heard_note_python") for note in report.notes)
    with np.load(FIXTURES / "qwen3-sliding-0.npz") as expected:
        # The reference has a longer schedule, whose learning rates differ from the third update on.
        losses = [record.value for record in run.records if record.name == "loss"]
        np.testing.assert_allclose(losses[:3], expected["losses"][:3], atol=5e-3)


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
    expected = differentiate(lambda *each: fake_norm(*each, 1e-6)[0], [x.float(), weight], gradient)
    for one, other in zip(found, expected, strict=True):
        assert ((one - other).abs().amax(-1) < 0.02 * other.abs().amax(-1)).all()
