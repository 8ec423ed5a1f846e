"""Optimizers and accumulating assignments. They update their state in place."""

import numpy as np

from tests.cann.declarations import Float32, InPlace, Input, Output, aclnn, aclop
from tests.cann.kernels.rules import FLOAT32, FLOATS, INT64, NUMBERS, check_shape, read_number
from tests.cann.tensors import require

OPTIM = "ops-nn/optim/"
SINGLE_OR_HALF = {"float16", "float32"}
WEIGHT = InPlace(FLOATS)
STATE = InPlace("weight")
OPERAND = Input("weight")
RESULT = Output("weight")
RESULTS = Output("weight", many=True)
"""A compiled operator also returns its weight, and some their state, usually at the same addresses."""


def check_state(weight, **arguments):
    for name in "gradient", "mean", "square", "velocity":
        if name in arguments:
            check_shape(arguments[name], weight.shape)


def return_state(outs, *state):
    for out, tensor in zip(outs, state, strict=True):
        out.store(tensor.stored)


def write_weight(weight, values, out):
    weight.write(values)
    out.store(weight.stored)


@aclnn("ApplyAdamWV2", OPTIM + "apply_adam_w_v2: its page, and op_kernel for the step", check=check_state)
def apply_adamw(
    weight: WEIGHT,
    mean: STATE,
    square: STATE,
    largest_square: InPlace("weight", optional=True),
    gradient: OPERAND,
    step: Input(FLOAT32 | INT64),
    rate: Float32,
    beta1: Float32,
    beta2: Float32,
    decay: Float32,
    epsilon: Float32,
    amsgrad: bool,
    maximize: bool,
):
    one = np.float32(1)
    count = np.float32(read_number(step)) + one  # the kernel adds 1, although its page does not say so
    slope = -gradient.read() if maximize else gradient.read()
    first = mean.read()
    first += (slope - first) * (one - beta1)
    second = square.read() * beta2 + slope * slope * (one - beta2)
    mean.write(first)
    square.write(second)
    if amsgrad:
        require(largest_square, "amsgrad needs maxGradNorm")
        second = np.maximum(second, largest_square.read())
        largest_square.write(second)
    denominator = np.sqrt(second) * (one / np.sqrt(one - beta2**count)) + epsilon
    weight.write(weight.read() * (one - rate * decay) - first / denominator * (rate / (one - beta1**count)))


@aclop("ApplyAdamD", OPTIM + "apply_adam_d", check=check_state)
def apply_adam(
    weight: WEIGHT,
    mean: STATE,
    square: STATE,
    beta1_power: OPERAND,
    beta2_power: OPERAND,
    rate: OPERAND,
    beta1: OPERAND,
    beta2: OPERAND,
    epsilon: OPERAND,
    gradient: OPERAND,
    outs: RESULTS,
    *,
    use_locking=False,
    use_nesterov=False,
):
    slope = gradient.read()
    first = mean.read() + (slope - mean.read()) * (1 - read_number(beta1))
    second = square.read() + (slope * slope - square.read()) * (1 - read_number(beta2))
    mean.write(first)
    square.write(second)
    if use_nesterov:
        first = first * read_number(beta1) + slope * (1 - read_number(beta1))
    size = read_number(rate) * np.sqrt(1 - read_number(beta2_power)) / (1 - read_number(beta1_power))
    weight.write(weight.read() - size * first / (np.sqrt(second) + read_number(epsilon)))
    return_state(outs, weight, mean, square)


@aclop("ApplyAdaMaxD", OPTIM + "apply_adamax, for ApplyAdaMax", check=check_state)
def apply_adamax(
    weight: InPlace(SINGLE_OR_HALF),
    mean: STATE,
    square: STATE,
    beta1_power: OPERAND,
    rate: OPERAND,
    beta1: OPERAND,
    beta2: OPERAND,
    epsilon: OPERAND,
    gradient: OPERAND,
    outs: RESULTS,
):
    mean.write(read_number(beta1) * mean.read() + (1 - read_number(beta1)) * gradient.read())
    square.write(np.maximum(read_number(beta2) * square.read(), np.abs(gradient.read())))
    size = read_number(rate) / (1 - read_number(beta1_power))
    weight.write(weight.read() - size * mean.read() / (square.read() + read_number(epsilon)))
    return_state(outs, weight, mean, square)


@aclop("ApplyMomentum", OPTIM + "apply_momentum", check=check_state)
def apply_momentum(
    weight: WEIGHT,
    velocity: STATE,
    rate: OPERAND,
    gradient: OPERAND,
    momentum: OPERAND,
    out: RESULT,
    *,
    use_nesterov=False,
    use_locking=False,
):
    velocity.write(velocity.read() * read_number(momentum) + gradient.read())
    direction = gradient.read() + velocity.read() * read_number(momentum) if use_nesterov else velocity.read()
    write_weight(weight, weight.read() - read_number(rate) * direction, out)


@aclop("SGD", OPTIM + "sgd", check=check_state)
def apply_sgd(
    weight: WEIGHT,
    gradient: OPERAND,
    rate: OPERAND,
    velocity: STATE,
    momentum: OPERAND,
    is_first: STATE,
    out: RESULT,
    *,
    dampening=0.0,
    weight_decay=0.0,
    nesterov=False,
):
    direction = gradient.read() + weight_decay * weight.read() if weight_decay else gradient.read()
    if factor := read_number(momentum):
        velocity.write(velocity.read() * factor + direction * (1 - dampening * (1 - is_first.read())))
        is_first.write(0)
        direction = direction + velocity.read() * factor if nesterov else velocity.read()
    write_weight(weight, weight.read() - read_number(rate) * direction, out)


@aclop("ApplyRMSProp", OPTIM + "apply_rms_prop", check=check_state)
def apply_rmsprop(
    weight: WEIGHT,
    square: STATE,
    velocity: STATE,
    rate: OPERAND,
    decay: OPERAND,
    momentum: OPERAND,
    epsilon: OPERAND,
    gradient: OPERAND,
    out: RESULT,
    *,
    use_locking=False,
):
    slope = gradient.read()
    square.write(read_number(decay) * square.read() + (1 - read_number(decay)) * slope * slope)
    change = read_number(rate) * slope / np.sqrt(square.read() + read_number(epsilon))
    velocity.write(read_number(momentum) * velocity.read() + change)
    write_weight(weight, weight.read() - velocity.read(), out)


@aclop("ApplyAdagradD", OPTIM + "apply_adagrad_d", check=check_state)
def apply_adagrad(
    weight: WEIGHT,
    square: STATE,
    rate: OPERAND,
    gradient: OPERAND,
    outs: RESULTS,
    *,
    update_slots=True,
    use_locking=False,
):
    if update_slots:
        square.write(square.read() + np.square(gradient.read()))
    weight.write(weight.read() - read_number(rate) * gradient.read() / np.sqrt(square.read()))
    return_state(outs, weight, square)


def update_moments(gradient, square, mean, coefficients):
    """Update Adam's moments from beta1, 1 - beta1, beta2 and 1 - beta2."""
    beta1, rest1, beta2, rest2 = map(read_number, coefficients)
    mean.write(beta1 * mean.read() + rest1 * gradient.read())
    square.write(beta2 * square.read() + rest2 * np.square(gradient.read()))


@aclop("AdamApplyOneWithDecayAssign", OPTIM + "adam_apply_one_with_decay_assign", check=check_state)
def apply_adam_with_decay(
    gradient: Input(FLOATS),
    square: InPlace("gradient"),
    mean: InPlace("gradient"),
    weight: InPlace("gradient"),
    rate: OPERAND,
    coefficients: Input("weight", many=True),
    decay: OPERAND,
    epsilon: OPERAND,
    outs: RESULTS,
):
    update_moments(gradient, square, mean, coefficients)
    direction = mean.read() / (np.sqrt(square.read()) + read_number(epsilon)) + read_number(decay) * weight.read()
    weight.write(weight.read() - read_number(rate) * direction)
    return_state(outs, square, mean, weight)


@aclop("LambApplyOptimizerAssign", OPTIM + "lamb_apply_optimizer_assign", check=check_state)
def find_lamb_direction(
    gradient: Input(SINGLE_OR_HALF),
    square: InPlace("gradient"),
    mean: InPlace("gradient"),
    weight: Input("gradient"),
    coefficients: Input("weight", many=True),
    epsilon: OPERAND,
    step: OPERAND,
    decays: OPERAND,
    decay: OPERAND,
    direction: RESULT,
    outs: RESULTS,
):
    update_moments(gradient, square, mean, coefficients)
    first = mean.read() / (1 - read_number(coefficients[0]) ** read_number(step))
    second = square.read() / (1 - read_number(coefficients[2]) ** read_number(step))
    shrinkage = weight.read() * read_number(decay) * read_number(decays)
    direction.write(first / (np.sqrt(second) + read_number(epsilon)) + shrinkage)
    return_state(outs, square, mean)


@aclop("LambApplyWeightAssign", OPTIM + "lamb_apply_weight_assign")
def apply_lamb(
    weight_norm: Input(SINGLE_OR_HALF),
    direction_norm: Input("weight_norm"),
    rate: Input("weight_norm"),
    direction: Input("weight_norm"),
    weight: InPlace("weight_norm"),
    out: RESULT,
):
    norms = read_number(weight_norm), read_number(direction_norm)
    trust = norms[0] / norms[1] if min(norms) > 0 else 1
    write_weight(weight, weight.read() - trust * (direction.read() * read_number(rate)), out)


@aclop("AssignAdd", "ops-math/math/assign_add")
def add_to(weight: InPlace(NUMBERS), value: OPERAND, out: RESULT, *, use_locking=False):
    write_weight(weight, weight.read() + value.read().reshape(weight.shape), out)


@aclop("AssignSub", "ops-math/math/assign_sub")
def subtract_from(weight: InPlace(NUMBERS), value: OPERAND, out: RESULT, *, use_locking=False):
    write_weight(weight, weight.read() - value.read().reshape(weight.shape), out)
