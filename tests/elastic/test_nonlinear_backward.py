"""Which backward passes need the script's own gradients. test_training.py compares one with plain MindSpore."""

import numpy as np
import pytest

pytestmark = pytest.mark.mindspore

GRADIENT = np.linspace(-0.1, 0.1, 8, dtype=np.float32)


def clip(gradient):
    return gradient.clip(-0.01, 0.01)


def print_and_clip(gradient):
    print(gradient.shape)  # noqa: T201
    return gradient.clip(-0.01, 0.01)


def test_only_a_proportional_gradient_counts_as_linear():
    from workers.compute.elastic.gradient_hooks import Measurement, is_nonlinear

    def check(hook, dtype, size=1.0):
        def measure(factor):
            with np.errstate(all="ignore"):
                return Measurement(b"", [hook((GRADIENT * np.float32(size * factor)).astype(dtype).astype(np.float32))])

        return is_nonlinear(measure, 1.0)

    for dtype in np.float32, np.float16:
        assert not check(lambda gradient: gradient * 0.3, dtype)
        assert check(lambda gradient: gradient + 1e-6, dtype)
        assert check(lambda gradient: gradient + clip(gradient), dtype), "only one branch clips"
        assert check(lambda gradient: gradient * abs(gradient), dtype)
    assert not check(lambda gradient: gradient * 0.3, np.float16, size=2e-6), "subnormal gradients are inexact"
    assert check(clip, np.float16, size=2e-6)
    assert check(lambda gradient: np.where(abs(gradient) < 1e-6, 0, gradient), np.float32)
    assert check(lambda gradient: gradient.clip(-1e8, 1e8), np.float32)


def test_a_backward_rule_outside_the_child_cells_is_found(monkeypatch):
    from mindspore import _Function, nn

    from workers.compute.elastic import gradient_hooks

    class Clipping(nn.Cell):
        def bprop(self, x, output, gradient):
            return (clip(gradient),)

    class ClippingFunction(_Function):
        pass

    def calling(function):
        class Network(nn.Cell):
            def construct(self, x):
                return function(x)

        return Network()

    monkeypatch.setattr(gradient_hooks._SWITCH, "has_hooks", False)
    functions = Clipping(), ClippingFunction.apply, nn.Dense(2, 2)
    assert [gradient_hooks.has_own_backward(calling(each)) for each in functions] == [True, True, False]


def test_a_hook_that_prints_is_tested_in_graph_mode(monkeypatch):
    import mindspore as ms

    from workers.compute.elastic import gradient_hooks

    monkeypatch.setattr(gradient_hooks, "REGISTRATIONS", ())
    monkeypatch.setattr(gradient_hooks, "is_graph_mode", lambda: True)
    monkeypatch.setattr(ms.Parameter, "register_hook", ms.Parameter.register_hook)  # restores it after the test
    gradient_hooks.intercept_hooks()
    weight = ms.Parameter(GRADIENT)
    weight.register_hook(print_and_clip)
    [hook] = weight.hooks()
    assert gradient_hooks.is_nonlinear(lambda factor: gradient_hooks.Measurement(b"", [hook(GRADIENT * factor)]), 1.0)
