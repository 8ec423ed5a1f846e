"""RMS, layer, group and batch normalization."""

import numpy as np

from tests.cann.declarations import Bools, Input, Ints, Output, aclnn, aclop
from tests.cann.kernels.rules import FLOAT32, FLOATS, UNDOCUMENTED, check_shape, sum_to_shape
from tests.cann.tensors import require

NORM = "ops-nn/norm/"
OPTIONAL = Input(FLOATS, optional=True)
OPTIONAL_RESULT = Output(FLOATS, optional=True)


def list_last_axes(x, count):
    return tuple(range(x.ndim - count, x.ndim))


def check_gain(x, gain, **_):
    require(gain.dtype in (x.dtype, "float32"), f"gamma is {gain}, but must be float32 or {x.dtype}")
    check_shape(gain, x.shape[-gain.ndim :])


def write_rms_norm(values, gain, epsilon, out, scales):
    factors = 1 / np.sqrt(np.square(values).mean(list_last_axes(out, gain.ndim), keepdims=True) + np.float32(epsilon))
    out.write(values * factors * gain.read())
    scales.write(factors)


@aclnn("RmsNorm", NORM + "rms_norm", check=check_gain)
def normalize_rms(
    x: Input(FLOATS, range(1, 9)),
    gain: Input(FLOATS, range(1, 9), empty=False),
    epsilon: float,
    out: Output("x"),
    scales: Output(FLOAT32),
):
    write_rms_norm(x.read(), gain, epsilon, out, scales)


@aclnn("AddRmsNorm", NORM + "add_rms_norm", check=check_gain)
def add_and_normalize_rms(
    x: Input(FLOATS, range(1, 9)),
    other: Input("x"),
    gain: Input("x", range(1, 9)),
    epsilon: float,
    out: Output("x"),
    scales: Output(FLOAT32),
    total: Output("x"),
):
    check_shape(other, x.shape)
    total.write(x.read() + other.read())
    write_rms_norm(total.read(), gain, epsilon, out, scales)


@aclnn("RmsNormGrad", NORM + "rms_norm_grad", check=check_gain)
def differentiate_rms_norm(
    gradient: Input(FLOATS, range(2, 9)),
    x: Input("gradient", range(2, 9)),
    scales: Input(FLOAT32),
    gain: Input(FLOATS, range(1, 8)),
    out: Output("x"),
    gain_gradient: Output(FLOAT32),
):
    factors = scales.read().reshape(x.shape[: -gain.ndim] + (1,) * gain.ndim)
    normalized = x.read() * factors
    incoming = gradient.read()
    scaled = incoming * gain.read()
    out.write((scaled - normalized * (scaled * normalized).mean(list_last_axes(x, gain.ndim), keepdims=True)) * factors)
    gain_gradient.write((incoming * normalized).sum(tuple(range(x.ndim - gain.ndim))))


def standardize(values, axes, epsilon):
    """Return the standardized values, the mean, the biased variance, and the inverse standard deviation."""
    mean = values.mean(axes, keepdims=True)
    centered = values - mean
    variance = np.square(centered).mean(axes, keepdims=True)
    factors = 1 / np.sqrt(variance + np.float32(epsilon))
    return centered * factors, mean, variance, factors


def differentiate_standardization(incoming, standardized, factors, axes):
    projection = standardized * (incoming * standardized).mean(axes, keepdims=True)
    return (incoming - incoming.mean(axes, keepdims=True) - projection) * factors


def read_affine(tensor, shape, default):
    return tensor.read().reshape(shape) if tensor else np.float32(default)


def write_wanted(wanted, tensors, results):
    """Write each result that is asked for, in its tensor's shape."""
    for is_wanted, tensor, values in zip(wanted, tensors, results, strict=True):
        if is_wanted:
            tensor.write(values.reshape(tensor.shape))


def check_layer(x, shape, gain, bias, **_):
    require(shape and x.shape[-len(shape) :] == shape, f"normalizedShape is {shape}")
    for tensor in filter(None, (gain, bias)):
        check_shape(tensor, shape)


@aclnn("LayerNorm", NORM + "layer_norm_v4", check=check_layer)
def normalize_layer(
    x: Input(FLOATS),
    shape: Ints,
    gain: OPTIONAL,
    bias: OPTIONAL,
    epsilon: float,
    out: Output("x"),
    means: OPTIONAL_RESULT,
    scales: OPTIONAL_RESULT,
):
    standardized, mean, _, factors = standardize(x.read(), list_last_axes(x, len(shape)), epsilon)
    out.write(standardized * read_affine(gain, shape, 1) + read_affine(bias, shape, 0))
    write_wanted([means, scales], [means, scales], [mean, factors])


@aclnn("LayerNormBackward", NORM + "layer_norm_grad_v3", check=check_layer)
def differentiate_layer_norm(
    gradient: Input(FLOATS, empty=False),
    x: Input("gradient"),
    shape: Ints,
    means: Input(FLOATS),
    scales: Input(FLOATS),
    gain: OPTIONAL,
    bias: OPTIONAL,
    wanted: Bools,
    out: OPTIONAL_RESULT,
    gain_gradient: OPTIONAL_RESULT,
    bias_gradient: OPTIONAL_RESULT,
):
    factors = scales.read().reshape(-1, 1)
    standardized = (x.read().reshape(len(factors), -1) - means.read().reshape(-1, 1)) * factors
    incoming = gradient.read().reshape(standardized.shape)
    for_input = differentiate_standardization(incoming * read_affine(gain, -1, 1), standardized, factors, 1)
    results = for_input, (incoming * standardized).sum(0), incoming.sum(0)
    write_wanted(wanted, [out, gain_gradient, bias_gradient], results)


@aclop("LayerNorm", NORM + "layer_norm")
def normalize_layer_compiled(
    x: Input(FLOATS),
    gain: Input(FLOATS),
    bias: Input("gain"),
    out: Output("x"),
    means: Output(FLOATS),
    variances: Output(FLOATS),
    *,
    begin_norm_axis=0,
    begin_params_axis=0,
    epsilon=1e-7,
):
    check_shape(gain, x.shape[begin_params_axis:])
    standardized, mean, variance, _ = standardize(x.read(), tuple(range(x.ndim)[begin_norm_axis:]), epsilon)
    out.write(standardized * gain.read() + bias.read())
    means.write(mean)
    variances.write(variance)


@aclop("LayerNormGrad", NORM + "layer_norm_grad")
def differentiate_layer_norm_compiled(
    gradient: Input(FLOATS),
    x: Input("gradient"),
    variances: Input(FLOATS),
    means: Input("variances"),
    gain: Input(FLOATS),
    out: Output("x"),
    gain_gradient: Output(FLOATS),
    bias_gradient: Output(FLOATS),
):
    factors = 1 / np.sqrt(variances.read() + np.float32(1e-12))  # the operator does not get the forward pass's epsilon
    standardized = (x.read() - means.read()) * factors
    incoming = gradient.read()
    axes = tuple(axis for axis, length in enumerate(means.shape) if length == 1)
    out.write(differentiate_standardization(incoming * gain.read(), standardized, factors, axes))
    gain_gradient.write(sum_to_shape(incoming * standardized, gain.shape))
    bias_gradient.write(sum_to_shape(incoming, gain.shape))


@aclnn("GroupNorm", NORM + "group_norm")
def normalize_groups(
    x: Input(FLOATS, range(2, 9)),
    gain: Input("x", [1], optional=True),
    bias: Input("x", [1], optional=True),
    batch: int,
    channels: int,
    area: int,
    groups: int,
    epsilon: float,
    out: Output("x"),
    means: Output("x", [2]),
    scales: Output("x", [2]),
):
    standardized, mean, _, factors = standardize(x.read().reshape(batch, groups, -1, area), (2, 3), epsilon)
    result = standardized * read_affine(gain, (groups, -1, 1), 1) + read_affine(bias, (groups, -1, 1), 0)
    write_wanted([True] * 3, [out, means, scales], [result, mean, factors])


@aclnn("GroupNormBackward", NORM + "group_norm_grad")
def differentiate_group_norm(
    gradient: Input(FLOATS),
    x: Input("gradient"),
    means: Input("gradient"),
    scales: Input("gradient"),
    gain: Input("gradient", optional=True),
    batch: int,
    channels: int,
    area: int,
    groups: int,
    wanted: Bools,
    out: OPTIONAL_RESULT,
    gain_gradient: OPTIONAL_RESULT,
    bias_gradient: OPTIONAL_RESULT,
):
    require(channels <= min(240000, 8000 * groups), f"C is {channels}")
    factors = scales.read().reshape(batch, groups, 1, 1)
    standardized = (x.read().reshape(batch, groups, -1, area) - means.read().reshape(factors.shape)) * factors
    incoming = gradient.read().reshape(standardized.shape)
    scaled = incoming * read_affine(gain, (groups, -1, 1), 1)
    for_input = differentiate_standardization(scaled, standardized, factors, (2, 3))
    results = for_input, (incoming * standardized).sum((0, 3)), incoming.sum((0, 3))
    write_wanted(wanted, [out, gain_gradient, bias_gradient], results)


def read_channels(x):
    """Return the values by sample, channel and position."""
    return x.read().reshape(*x.shape[:2], -1)


def read_column(tensor):
    return tensor.read().reshape(-1, 1)


def invert_deviation(variance, epsilon):
    return 1 / np.sqrt(read_column(variance) + np.float32(epsilon))


# MindSpore splits batch normalization into these operators.
BATCH = Input(FLOATS, [2, 4], formats={"NCHW", "ND"})
CHANNELS = Input(FLOAT32, [1])
PER_CHANNEL = Output(FLOAT32, [1])


@aclop("BNTrainingReduce", NORM + "bn_training_reduce")
def sum_channels(x: BATCH, sums: PER_CHANNEL, squares: PER_CHANNEL):
    values = read_channels(x)
    sums.write(values.sum((0, 2)))
    squares.write(np.square(values).sum((0, 2)))


@aclop("BNTrainingUpdate", UNDOCUMENTED)
def normalize_batch(
    x: BATCH,
    sums: CHANNELS,
    squares: CHANNELS,
    gain: CHANNELS,
    bias: CHANNELS,
    moving_mean: CHANNELS,
    moving_variance: CHANNELS,
    out: Output("x"),
    next_mean: PER_CHANNEL,
    next_variance: PER_CHANNEL,
    means: PER_CHANNEL,
    variances: PER_CHANNEL,
    *,
    factor,
    epsilon,
):
    count = x.size // x.shape[1]
    mean = sums.read() / np.float32(count)
    variance = squares.read() / np.float32(count) - mean * mean
    means.write(mean)
    variances.write(variance)
    next_mean.write((1 - factor) * moving_mean.read() + factor * mean)
    next_variance.write((1 - factor) * moving_variance.read() + factor * variance * (count / max(count - 1, 1)))
    normalize_with_statistics(x, gain, bias, means, variances, out, epsilon=epsilon)


@aclop("BNInfer", UNDOCUMENTED)
def normalize_with_statistics(
    x: BATCH, gain: CHANNELS, bias: CHANNELS, means: CHANNELS, variances: CHANNELS, out: Output("x"), *, epsilon
):
    standardized = (read_channels(x) - read_column(means)) * invert_deviation(variances, epsilon)
    out.write((standardized * read_column(gain) + read_column(bias)).reshape(out.shape))


@aclop("BNTrainingUpdateGrad", UNDOCUMENTED)
def differentiate_gain_and_bias(
    gradient: BATCH,
    x: Input("gradient"),
    means: CHANNELS,
    variances: CHANNELS,
    gain_gradient: PER_CHANNEL,
    bias_gradient: PER_CHANNEL,
    *,
    epsilon=1e-4,
):
    incoming = read_channels(gradient)
    standardized = (read_channels(x) - read_column(means)) * invert_deviation(variances, epsilon)
    gain_gradient.write((incoming * standardized).sum((0, 2)))
    bias_gradient.write(incoming.sum((0, 2)))


@aclop("BNTrainingReduceGrad", UNDOCUMENTED)
def differentiate_batch_norm(
    gradient: BATCH,
    x: Input("gradient"),
    gain_gradient: CHANNELS,
    bias_gradient: CHANNELS,
    gain: CHANNELS,
    means: CHANNELS,
    variances: CHANNELS,
    out: Output("x"),
    *,
    epsilon=1e-4,
):
    factors = invert_deviation(variances, epsilon)
    standardized = (read_channels(x) - read_column(means)) * factors
    shared = (standardized * read_column(gain_gradient) + read_column(bias_gradient)) / (x.size // x.shape[1])
    out.write(((read_channels(gradient) - shared) * factors * read_column(gain)).reshape(out.shape))


@aclop("BNInferGrad", NORM + "bn_infer_grad")
def differentiate_with_statistics(
    gradient: BATCH, gain: CHANNELS, variances: CHANNELS, out: Output("gradient"), *, epsilon=1e-4
):
    factors = read_column(gain) * invert_deviation(variances, epsilon)
    out.write((read_channels(gradient) * factors).reshape(out.shape))
