"""Activation functions and their gradients."""

import math

import numpy as np

from tests.cann.declarations import Input, Output, Scalar, aclnn, aclop
from tests.cann.kernels.rules import (
    BYTES,
    FLOATS,
    INDICES,
    INT32,
    REALS,
    check_broadcast,
    check_same_shapes,
    check_shape,
    erf,
    log_softmax,
    read_as,
    resolve_axis,
    sigmoid,
    softmax,
)
from tests.cann.tensors import require

ACTIVATION = "ops-nn/activation/"
CUBIC = 0.044715
TANH_SCALE = math.sqrt(2 / math.pi)


def gelu(x, approximate=1):
    require(approximate in (0, 1), f"approximate is {approximate}")
    return 0.5 * x * (1 + (np.tanh(TANH_SCALE * (x + CUBIC * x * x * x)) if approximate else erf(x * math.sqrt(0.5))))


def differentiate_gelu(x, approximate="tanh"):
    require(approximate in ("none", "tanh"), f"approximate is {approximate}")
    if approximate == "none":
        return 0.5 * (1 + erf(x * math.sqrt(0.5))) + x * np.exp(-0.5 * x * x) / math.sqrt(2 * math.pi)
    tanh = np.tanh(TANH_SCALE * (x + CUBIC * x * x * x))
    return 0.5 * (1 + tanh) + 0.5 * x * (1 - tanh * tanh) * TANH_SCALE * (1 + 3 * CUBIC * x * x)


def differentiate_silu(x):
    gate = sigmoid(x)
    return gate * (1 + x * (1 - gate))


def softplus(x, beta=1, threshold=math.inf):
    return np.where(x * beta > threshold, x, np.logaddexp(0, x * beta) / beta)


def differentiate_softplus(x, beta=1, threshold=math.inf):
    return np.where(x * beta > threshold, 1, sigmoid(x * beta))


def elu(x, alpha, scale, input_scale):
    return scale * np.where(x > 0, x, alpha * np.expm1(x * input_scale))


SOFTPLUS = {"beta": Scalar, "threshold": Scalar}
FUNCTIONS = {
    # name: folder, function, types, further parameters
    "Sigmoid": ("sigmoid", sigmoid, REALS, {}),
    "Relu": ("relu", lambda x: np.maximum(x, 0), FLOATS | INDICES | {"int8"}, {}),
    "Silu": ("swish", lambda x: x * sigmoid(x), FLOATS, {}),
    "Gelu": ("gelu", gelu, FLOATS, {}),
    "GeluV2": ("gelu_v2", gelu, FLOATS, {"approximate": int}),
    "Softplus": ("softplus_v2", softplus, FLOATS, SOFTPLUS),
    "Elu": ("elu", elu, FLOATS, {"alpha": Scalar, "scale": Scalar, "input_scale": Scalar}),
    "LeakyRelu": ("leaky_relu", lambda x, slope: np.where(x > 0, x, x * slope), FLOATS, {"slope": Scalar}),
    "Hardswish": ("hard_swish", lambda x: x * np.clip(x + 3, 0, 6) / 6, FLOATS, {}),
    "Softmax": ("softmax_v2", softmax, REALS, {"axis": int}),
    "LogSoftmax": ("log_softmax_v2", log_softmax, REALS, {"axis": int}),
}
DERIVATIVES = {
    # name: source, the derivative from the input or the result, types, further parameters
    "SigmoidBackward": (ACTIVATION + "sigmoid_grad", lambda y: y * (1 - y), REALS, {}),
    "TanhBackward": ("ops-math/math/tanh_grad", lambda y: 1 - y * y, REALS, {}),
    "SiluBackward": (ACTIVATION + "silu_grad", differentiate_silu, FLOATS, {}),
    "GeluBackward": (ACTIVATION + "gelu_grad", differentiate_gelu, FLOATS, {}),
    "GeluBackwardV2": (ACTIVATION + "gelu_grad_v2", differentiate_gelu, FLOATS, {"approximate": str}),
    "SoftplusBackward": (ACTIVATION + "softplus_v2_grad", differentiate_softplus, REALS, SOFTPLUS),
    "LeakyReluBackward": (
        ACTIVATION + "leaky_relu_grad",
        lambda x, slope, is_result: np.where(x > 0, np.float32(1), np.float32(slope)),
        REALS,
        {"slope": Scalar, "is_result": bool},
    ),
    "HardswishBackward": (
        ACTIVATION + "hard_swish_grad",
        lambda x: np.where(x < -3, 0, np.where(x > 3, 1, x / 3 + 0.5)),
        FLOATS,
        {},
    ),
}


def check_gradient(gradient, x, out, **_):
    check_broadcast(out, gradient, x)


def declare_function(name, folder, function, dtypes, further):
    parameters = {"x": Input(dtypes), **further, "out": Output("x")}

    @aclnn(name, ACTIVATION + folder, check=check_same_shapes, parameters=parameters)
    def compute(x, out, **options):
        out.write(function(np.atleast_1d(x.read()), **options).reshape(x.shape))


def declare_derivative(name, source, derivative, dtypes, further):
    parameters = {"gradient": Input(dtypes), "x": Input(dtypes), **further, "out": Output(dtypes)}

    @aclnn(name, source, check=check_gradient, parameters=parameters)
    def compute(gradient, x, out, **options):
        out.write(gradient.read() * derivative(x.read(), **options))


for name, row in FUNCTIONS.items():
    declare_function(name, *row)
for name, row in DERIVATIVES.items():
    declare_derivative(name, *row)


@aclnn("ThresholdBackward", ACTIVATION + "threshold_grad_v2_d", check=check_gradient)
def pass_above_threshold(
    gradient: Input(FLOATS | INT32 | BYTES), x: Input("gradient"), threshold: Scalar, out: Output("x")
):
    out.write(np.where(x.read() <= read_as(threshold, x.dtype), 0, gradient.read()))


@aclnn("EluBackward", ACTIVATION + "elu_grad_v2", check=check_gradient)
def differentiate_elu(
    gradient: Input(FLOATS),
    alpha: Scalar,
    scale: Scalar,
    input_scale: Scalar,
    is_result: bool,
    x: Input("gradient"),
    out: Output("x"),
):
    y = x.read() if is_result else elu(x.read(), alpha, scale, input_scale)
    out.write(gradient.read() * np.where(y > 0, scale, input_scale * (y + alpha * scale)))


@aclnn("SoftmaxBackward", ACTIVATION + "softmax_grad", check=check_same_shapes)
def differentiate_softmax(gradient: Input(FLOATS), result: Input("gradient"), axis: int, out: Output("gradient")):
    incoming = gradient.read()
    y = result.read()
    out.write(y * (incoming - (incoming * y).sum(axis, keepdims=True)))


@aclnn("LogSoftmaxBackward", ACTIVATION + "log_softmax_grad", check=check_same_shapes)
def differentiate_log_softmax(gradient: Input(FLOATS), result: Input("gradient"), axis: int, out: Output("gradient")):
    incoming = gradient.read()
    out.write(incoming - np.exp(result.read()) * incoming.sum(axis, keepdims=True))


@aclnn("LogSigmoidForward", ACTIVATION + "log_sigmoid")
def log_sigmoid(x: Input(FLOATS), out: Output("x"), unused: Input(FLOATS, optional=True)):
    out.write(-softplus(-x.read()))


@aclnn("LogSigmoidBackward", ACTIVATION + "logsigmoid_grad", check=check_gradient)
def differentiate_log_sigmoid(
    gradient: Input(FLOATS), x: Input("gradient"), unused: Input(FLOATS, optional=True), out: Output("x")
):
    out.write(gradient.read() * sigmoid(-x.read()))


def check_halves(x, axis, half):
    shape = list(x.shape)
    axis = resolve_axis(axis, x.ndim)
    require(shape[axis] % 2 == 0, f"the axis {axis} of {x} is odd")
    shape[axis] //= 2
    check_shape(half, shape)


@aclnn("SwiGlu", ACTIVATION + "swi_glu", check=lambda x, axis, out: check_halves(x, axis, out))
def swiglu(x: Input(FLOATS, range(1, 9)), axis: int, out: Output("x", contiguous=True)):
    gate, value = np.split(x.read(), 2, axis)
    out.write(gate * sigmoid(gate) * value)


@aclnn("SwiGluGrad", ACTIVATION + "swi_glu_grad", check=lambda gradient, x, axis, out: check_halves(x, axis, gradient))
def differentiate_swiglu(
    gradient: Input(FLOATS, range(1, 9), empty=False),
    x: Input("gradient"),
    axis: int,
    out: Output("x", contiguous=True),
):
    gate, value = np.split(x.read(), 2, axis)
    incoming = gradient.read()
    out.write(np.concatenate([incoming * value * differentiate_silu(gate), incoming * gate * sigmoid(gate)], axis))


@aclop("Softplus", ACTIVATION + "softplus", check=check_same_shapes)
def softplus_compiled(x: Input(REALS), out: Output("x")):
    out.write(softplus(x.read()))


@aclop("SoftplusGrad", ACTIVATION + "softplus_grad", check=check_gradient)
def differentiate_softplus_compiled(gradient: Input(REALS), x: Input("gradient"), out: Output("x")):
    out.write(gradient.read() * sigmoid(x.read()))


@aclop("Elu", ACTIVATION + "elu", check=check_same_shapes)
def elu_compiled(x: Input(REALS), out: Output("x"), *, alpha=1.0):
    out.write(elu(x.read(), alpha, 1, 1))


@aclop("EluGrad", ACTIVATION + "elu_grad", check=check_same_shapes)
def differentiate_elu_compiled(gradient: Input(REALS), result: Input("gradient"), out: Output("gradient")):
    out.write(gradient.read() * (np.minimum(result.read(), 0) + 1))
