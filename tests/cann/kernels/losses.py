"""Loss functions and their gradients."""

import numpy as np

from tests.cann.declarations import Float32, Input, Output, aclnn, aclop
from tests.cann.kernels.rules import (
    FLOAT32,
    FLOATS,
    INDICES,
    INT64,
    REALS,
    UNDOCUMENTED,
    check_range,
    check_shape,
    log_softmax,
    read_number,
)
from tests.cann.tensors import require

LOSS = "ops-nn/loss/"
REDUCTIONS = "none", "mean", "sum"
"""By the number that aclnn's older losses take."""
LABELS = INDICES | {"uint8"}
RESERVED = Input(FLOATS, optional=True)
"""An operand of the z-loss, which CANN neither reads nor writes."""


def write_reduced(out, losses, reduction, count):
    require(reduction in REDUCTIONS, f"the reduction is {reduction}")
    if reduction == "none":
        out.write(losses)
    else:
        require(out.size == 1, f"the output is {out}")
        out.write(losses.sum() / np.float32(count if reduction == "mean" else 1))


def read_labels(labels, scores, class_weights, ignored):
    """Return the position of each label in the scores, and its weight. An ignored label has the weight 0."""
    check_shape(labels, scores.shape[:1])
    values = labels.read().astype(np.int64)
    is_counted = values != ignored
    values[~is_counted] = 0
    check_range(values, 0, scores.shape[1])
    weights = class_weights.read()[values] if class_weights else np.float32(1)
    return (np.arange(len(values)), values), weights * is_counted.astype(np.float32)


def weigh_losses(log_probabilities, positions, weights):
    return np.where(weights != 0, -log_probabilities[positions] * weights, 0)


@aclnn("CrossEntropyLoss", LOSS + "cross_entropy_loss: its page, and the 910B's types in op_host")
def cross_entropy(
    logits: Input(FLOATS, [2]),
    labels: Input(INT64, [1]),
    class_weights: Input(FLOAT32, [1], optional=True),
    reduction: str,
    ignored: int,
    smoothing: float,
    z_scale: float,
    returns_z: bool,
    out: Output("logits", [1]),
    log_probabilities: Output("logits", [2]),
    z_loss: RESERVED,
    z_logsumexp: RESERVED,
):
    require(smoothing == 0, "label smoothing is not emulated, because the gradient's kernel does not support it")
    positions, weights = read_labels(labels, logits, class_weights, ignored)
    logarithms = log_softmax(logits.read(), 1)
    write_reduced(out, weigh_losses(logarithms, positions, weights), reduction, weights.sum())
    log_probabilities.write(logarithms)


@aclnn("CrossEntropyLossGrad", LOSS + "cross_entropy_loss_grad")
def differentiate_cross_entropy(
    gradient: Input(FLOATS, [0, 1]),
    log_probabilities: Input("gradient", [2]),
    labels: Input(INT64, [1]),
    class_weights: Input(FLOAT32, [1], optional=True),
    z_gradient: RESERVED,
    z_logsumexp: RESERVED,
    reduction: str,
    ignored: int,
    smoothing: float,
    z_scale: float,
    out: Output("gradient", [2]),
):
    require(smoothing == 0 and reduction in REDUCTIONS, "labelSmoothing must be 0, and the reduction known")
    positions, weights = read_labels(labels, log_probabilities, class_weights, ignored)
    slopes = gradient.read() * weights / (weights.sum() if reduction == "mean" else np.float32(1))
    result = np.exp(log_probabilities.read()) * slopes[:, None]
    result[positions] -= slopes
    out.write(result)


@aclnn("NLLLoss", LOSS + "nll_loss")
def negative_log_likelihood(
    x: Input(FLOATS, [2]),
    labels: Input(LABELS, [1]),
    class_weights: Input("x", [1]),
    reduction: int,
    ignored: int,
    out: Output("x"),
    total_weight: Output("x"),
):
    positions, weights = read_labels(labels, x, class_weights, ignored)
    write_reduced(out, weigh_losses(x.read(), positions, weights), REDUCTIONS[reduction], weights.sum())
    total_weight.write(weights.sum())


@aclnn("NLLLossBackward", LOSS + "nll_loss_grad")
def differentiate_likelihood(
    gradient: Input(FLOATS, [0, 1]),
    x: Input("gradient", [2]),
    labels: Input(LABELS, [1]),
    class_weights: Input("x", [1]),
    reduction: int,
    ignored: int,
    total_weight: Input("x"),
    out: Output("x"),
):
    positions, weights = read_labels(labels, x, class_weights, ignored)
    count = read_number(total_weight) if REDUCTIONS[reduction] == "mean" else np.float32(1)
    result = np.zeros(x.shape, np.float32)
    result[positions] = -gradient.read() * weights / count
    out.write(result)


def smooth_l1(error, beta):
    return np.where(np.abs(error) < beta, 0.5 * error * error / beta, np.abs(error) - 0.5 * beta)


def differentiate_smooth_l1(error, beta):
    return np.where(np.abs(error) < beta, error / beta, np.sign(error))


def declare_regression(name, folders, function, derivative, further):
    operands = {"x": Input(FLOATS), "target": Input(FLOATS), "reduction": int, **further, "out": Output(FLOATS)}

    @aclnn(name, LOSS + folders[0], parameters=operands)
    def compute(x, target, reduction, out, **options):
        losses = function(x.read() - target.read(), **options)
        write_reduced(out, losses, REDUCTIONS[reduction], losses.size)

    @aclnn(f"{name}Backward", LOSS + folders[1], parameters={"gradient": Input(FLOATS), **operands})
    def differentiate(gradient, x, target, reduction, out, **options):
        slopes = derivative(x.read() - target.read(), **options)
        out.write(gradient.read() * slopes / np.float32(slopes.size if REDUCTIONS[reduction] == "mean" else 1))


declare_regression("MseLoss", ["mse_loss", "mse_loss_grad_v2"], np.square, lambda error: 2 * error, {})
declare_regression(
    "SmoothL1Loss",
    ["smooth_l1_loss_v2", "smooth_l1_loss_grad_v2"],
    smooth_l1,
    differentiate_smooth_l1,
    {"beta": Float32},
)


@aclop("SoftmaxCrossEntropyWithLogits", "ops-nn/activation/softmax_cross_entropy_with_logits")
def cross_entropy_of_distributions(
    logits: Input(REALS, [2]), targets: Input("logits", [2]), out: Output("logits"), slopes: Output("logits")
):
    logarithms = log_softmax(logits.read(), 1)
    out.write(-(logarithms * targets.read()).sum(1))
    slopes.write(np.exp(logarithms) - targets.read())


@aclop("KLDiv", UNDOCUMENTED)
def divergence(x: Input(FLOATS), target: Input("x"), out: Output("x"), *, reduction):
    probabilities = target.read()
    losses = np.where(probabilities > 0, probabilities * (np.log(probabilities) - x.read()), 0)
    write_reduced(out, losses, reduction, losses.size)


@aclop("KlDivLossGrad", LOSS + "kl_div_loss_grad")
def differentiate_divergence(
    gradient: Input(FLOATS),
    x: Input("gradient"),
    target: Input("x"),
    out: Output("x"),
    *,
    reduction="mean",
    log_target=False,
):
    require(reduction in REDUCTIONS and not log_target, "batchmean and log_target are not emulated")
    out.write(-target.read() * gradient.read() / np.float32(x.size if reduction == "mean" else 1))
