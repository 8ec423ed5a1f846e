"""Optimizers and accumulating assignments. They update their state in place."""

import numpy as np

from tests.cann.declarations import Float32, InPlace, Input, Output, aclnn, aclop
from tests.cann.kernels.rules import FLOAT32, FLOATS, INT64, NUMBERS, check_shape, read_number
from tests.cann.tensors import require

OPTIM = "ops-nn/optim/"
WEIGHT = InPlace(FLOATS)
STATE = InPlace("weight")
OPERAND = Input("weight")
RESULT = Output("weight")
"""A compiled operator also returns its weight, usually at the same address."""


def check_state(weight, **arguments):
    for name in "gradient", "mean", "square", "velocity":
        if name in arguments:
            check_shape(arguments[name], weight.shape)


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


@aclop("ApplyAdam", OPTIM + "apply_adam", check=check_state)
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
    out: RESULT,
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
    write_weight(weight, weight.read() - size * first / (np.sqrt(second) + read_number(epsilon)), out)


@aclop("ApplyAdaMax", OPTIM + "apply_adamax", check=check_state)
def apply_adamax(
    weight: InPlace({"float16", "float32"}),
    mean: STATE,
    square: STATE,
    beta1_power: OPERAND,
    rate: OPERAND,
    beta1: OPERAND,
    beta2: OPERAND,
    epsilon: OPERAND,
    gradient: OPERAND,
    out: RESULT,
    *,
    use_locking=False,
):
    mean.write(read_number(beta1) * mean.read() + (1 - read_number(beta1)) * gradient.read())
    square.write(np.maximum(read_number(beta2) * square.read(), np.abs(gradient.read())))
    size = read_number(rate) / (1 - read_number(beta1_power))
    write_weight(weight, weight.read() - size * mean.read() / (square.read() + read_number(epsilon)), out)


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


@aclop("ApplyAdagrad", OPTIM + "apply_adagrad", check=check_state)
def apply_adagrad(
    weight: WEIGHT,
    square: STATE,
    rate: OPERAND,
    gradient: OPERAND,
    out: RESULT,
    *,
    update_slots=True,
    use_locking=False,
):
    if update_slots:
        square.write(square.read() + np.square(gradient.read()))
    write_weight(weight, weight.read() - read_number(rate) * gradient.read() / np.sqrt(square.read()), out)


@aclop("AssignAdd", "ops-math/math/assign_add")
def add_to(weight: InPlace(NUMBERS), value: OPERAND, out: RESULT, *, use_locking=False):
    write_weight(weight, weight.read() + value.read().reshape(weight.shape), out)


@aclop("AssignSub", "ops-math/math/assign_sub")
def subtract_from(weight: InPlace(NUMBERS), value: OPERAND, out: RESULT, *, use_locking=False):
    write_weight(weight, weight.read() - value.read().reshape(weight.shape), out)
