"""Convolutions, pooling and resizing of images in NCHW, as products and reductions over sliding windows."""

import math
from dataclasses import dataclass

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

from tests.cann.declarations import Bools, Input, Int8, Int32, Ints, Output, aclnn, aclop
from tests.cann.kernels.rules import FLOATS, INDICES, INT32, UNDOCUMENTED, check_shape, read_ints
from tests.cann.tensors import require

POOLING = "ops-nn/pooling/"
IMAGE = Input(FLOATS, [4])


@dataclass(frozen=True)
class Windows:
    """The geometry of a sliding window. Each field has an entry for the rows and one for the columns."""

    size: tuple[int, int]
    strides: tuple[int, int]
    pads: tuple[tuple[int, int], tuple[int, int]]
    dilations: tuple[int, int] = (1, 1)

    def extract(self, images, fill=0):
        """Return a view by sample, channel, output row, output column, window row and window column."""
        padded = np.pad(images, [(0, 0), (0, 0), *self.pads], constant_values=fill)
        spans = [(length - 1) * step + 1 for length, step in zip(self.size, self.dilations, strict=True)]
        steps = [slice(None, None, step) for step in (*self.strides, *self.dilations)]
        return sliding_window_view(padded, spans, (2, 3))[(..., *steps)]

    def accumulate(self, patches, shape):
        """Return images of a shape, with each window's elements added at their positions."""
        (top, bottom), (left, right) = self.pads
        padded = np.zeros((*shape[:2], top + shape[2] + bottom, left + shape[3] + right), np.float32)
        for row, column in np.ndindex(*self.size):
            shifted = padded[
                ..., row * self.dilations[0] :: self.strides[0], column * self.dilations[1] :: self.strides[1]
            ]
            shifted[..., : patches.shape[2], : patches.shape[3]] += patches[..., row, column]
        return padded[..., top : top + shape[2], left : left + shape[3]]


def unfold(images, windows, groups):
    """Return the patches by group, as matrices with a column for each output position, and the output's size."""
    patches = windows.extract(images)
    columns = np.ascontiguousarray(patches.transpose(1, 4, 5, 0, 2, 3))
    return columns.reshape(groups, -1, math.prod(columns.shape[3:])), columns.shape[3:]


def group_channels(images, groups):
    return np.ascontiguousarray(images.swapaxes(0, 1)).reshape(groups, images.shape[1] // groups, -1)


def convolve(images, filters, windows, groups):
    columns, size = unfold(images, windows, groups)
    return (filters.reshape(groups, len(filters) // groups, -1) @ columns).reshape(-1, *size).swapaxes(0, 1)


def convolve_transposed(gradient, filters, windows, groups, shape):
    columns = filters.reshape(groups, len(filters) // groups, -1).swapaxes(1, 2) @ group_channels(gradient, groups)
    patches = columns.reshape(shape[1], *windows.size, shape[0], *gradient.shape[2:])
    return windows.accumulate(patches.transpose(3, 0, 4, 5, 1, 2), shape)


def correlate(images, gradient, windows, groups):
    """Return the gradient of the filters."""
    products = group_channels(gradient, groups) @ unfold(images, windows, groups)[0].swapaxes(1, 2)
    return products.reshape(gradient.shape[1], -1, *windows.size)


def count_flops(result, filters):
    return 2 * result.size * math.prod(filters.shape[1:])


def describe_convolution(filters, strides, pads, dilations, data_format):
    require(data_format == "NCHW", f"the format {data_format} is not emulated")
    return Windows(filters.shape[2:], tuple(strides[2:]), (pads[:2], pads[2:]), tuple(dilations[2:]))


@aclop("Conv2D", UNDOCUMENTED, flops=lambda filters, out, **_: count_flops(out, filters))
def convolve_compiled(
    x: IMAGE,
    filters: Input("x", [4]),
    bias: Input("x", [1], optional=True),
    out: Output("x"),
    *,
    strides,
    pads,
    dilations=(1, 1, 1, 1),
    groups=1,
    data_format="NHWC",
):
    windows = describe_convolution(filters, strides, pads, dilations, data_format)
    result = convolve(x.read(), filters.read(), windows, groups)
    out.write(result + bias.read()[:, None, None] if bias else result)


@aclop("Conv2DBackpropInput", UNDOCUMENTED, flops=lambda filters, gradient, **_: count_flops(gradient, filters))
def differentiate_images(
    shape: Input(INDICES),
    filters: IMAGE,
    gradient: Input("filters", [4]),
    out: Output("filters"),
    *,
    strides,
    pads,
    dilations=(1, 1, 1, 1),
    groups=1,
    data_format="NHWC",
):
    windows = describe_convolution(filters, strides, pads, dilations, data_format)
    out.write(convolve_transposed(gradient.read(), filters.read(), windows, groups, read_ints(shape)))


@aclop("Conv2DBackpropFilter", UNDOCUMENTED, flops=lambda gradient, out, **_: count_flops(gradient, out))
def differentiate_filters(
    x: IMAGE,
    shape: Input(INDICES),
    gradient: Input("x", [4]),
    out: Output(FLOATS),
    *,
    strides,
    pads,
    dilations=(1, 1, 1, 1),
    groups=1,
    data_format="NHWC",
):
    check_shape(out, read_ints(shape))
    out.write(
        correlate(x.read(), gradient.read(), describe_convolution(out, strides, pads, dilations, data_format), groups)
    )


CONVOLVED = Input(FLOATS, [3, 4], formats={"NCL", "NCHW"})


def check_convolution(is_transposed, groups, **_):
    require(not is_transposed, "transposed convolutions are not emulated")
    require(1 <= groups <= 65535, f"groups is {groups}")


def read_images(x):
    """Return the values in NCHW. A sequence becomes an image with one row."""
    return x.read().reshape(*x.shape[:2], -1, x.shape[-1])


def describe_windows(filters, strides, pads, dilations):
    """`pads` has one width for each axis, or two."""
    pairs = np.broadcast_to(np.reshape(pads, (filters.ndim - 2, -1)), (filters.ndim - 2, 2)).tolist()
    size, strides, dilations = ((1, *lengths)[-2:] for lengths in (filters.shape[2:], strides, dilations))
    return Windows(size, strides, ((0, 0), *pairs)[-2:], dilations)


@aclnn(
    "Convolution",
    "ops-nn/conv/convolution_forward",
    check=check_convolution,
    flops=lambda filters, out, **_: count_flops(out, filters),
)
def compute_convolution(
    x: CONVOLVED,
    filters: CONVOLVED,
    bias: Input(FLOATS, [1], optional=True),
    strides: Ints,
    pads: Ints,
    dilations: Ints,
    is_transposed: bool,
    output_pads: Ints,
    groups: int,
    out: Output(FLOATS),
    math_type: Int8,
):
    result = convolve(read_images(x), read_images(filters), describe_windows(filters, strides, pads, dilations), groups)
    result = result + bias.read()[:, None, None] if bias else result
    out.write(result if x.ndim == 4 else result[:, :, 0])


@aclnn(
    "ConvolutionBackward",
    "ops-nn/conv/convolution_backward",
    check=check_convolution,
    flops=lambda gradient, filters, wanted, **_: sum(wanted[:2]) * count_flops(gradient, filters),
)
def differentiate_convolution(
    gradient: CONVOLVED,
    x: CONVOLVED,
    filters: CONVOLVED,
    bias_shape: Ints,
    strides: Ints,
    pads: Ints,
    dilations: Ints,
    is_transposed: bool,
    output_pads: Ints,
    groups: Int32,
    wanted: Bools,
    math_type: Int8,
    out: Output(FLOATS, optional=True, contiguous=True),
    filters_gradient: Output(FLOATS, optional=True, contiguous=True),
    bias_gradient: Output(FLOATS, optional=True, contiguous=True),
):
    windows = describe_windows(filters, strides, pads, dilations)
    incoming, images, weights = map(read_images, (gradient, x, filters))
    if wanted[0]:
        out.write(convolve_transposed(incoming, weights, windows, groups, images.shape).reshape(x.shape))
    if wanted[1]:
        filters_gradient.write(correlate(images, incoming, windows, groups).reshape(filters.shape))
    if wanted[2]:
        bias_gradient.write(incoming.sum((0, 2, 3)))


def describe_pooling(shape, ksize, strides, padding, data_format):
    require(data_format == "NCHW", f"the format {data_format} is not emulated")
    require(padding in ("SAME", "VALID"), f"padding is {padding}")
    pads = []
    for length, size, stride in zip(shape[2:], ksize[2:], strides[2:], strict=True):
        total = max((math.ceil(length / stride) - 1) * stride + size - length, 0) if padding == "SAME" else 0
        pads.append((total // 2, total - total // 2))
    return Windows(tuple(ksize[2:]), tuple(strides[2:]), tuple(pads))


POOLED = Input({"float16", "float32", "float64"}, [4])


@aclop("MaxPool", POOLING + "max_pool_v3")
def pool_maximum(x: POOLED, out: Output("x"), *, ksize, strides, padding, data_format="NHWC"):
    out.write(describe_pooling(x.shape, ksize, strides, padding, data_format).extract(x.read(), -np.inf).max((4, 5)))


@aclop("MaxPoolGrad", POOLING + "max_pool_grad")
def differentiate_maximum(
    x: POOLED,
    result: Input("x"),
    gradient: Input("x"),
    out: Output("x"),
    *,
    ksize,
    strides,
    padding,
    data_format="NHWC",
):
    windows = describe_pooling(x.shape, ksize, strides, padding, data_format)
    first = windows.extract(x.read(), -np.inf).reshape(*result.shape, -1).argmax(-1)
    is_first = first[..., None, None] == np.arange(math.prod(windows.size)).reshape(windows.size)
    out.write(windows.accumulate(is_first * gradient.read()[..., None, None], x.shape))


def count_covered(windows, shape):
    """Return the elements of each window that are not padding."""
    return windows.extract(np.ones((1, 1, *shape[2:]), np.float32)).sum((4, 5))


@aclop("AvgPool", POOLING + "avg_pool")
def pool_average(x: IMAGE, out: Output("x"), *, ksize, strides, padding, data_format="NHWC"):
    windows = describe_pooling(x.shape, ksize, strides, padding, data_format)
    out.write(windows.extract(x.read()).sum((4, 5)) / count_covered(windows, x.shape))


@aclop("AvgPoolGrad", POOLING + "avg_pool_grad")
def differentiate_average(
    shape: Input(INT32), gradient: IMAGE, out: Output("gradient"), *, ksize, strides, padding, data_format="NHWC"
):
    windows = describe_pooling(read_ints(shape), ksize, strides, padding, data_format)
    shares = gradient.read() / count_covered(windows, out.shape)
    out.write(
        windows.accumulate(np.broadcast_to(shares[..., None, None], shares.shape + windows.size), read_ints(shape))
    )


def build_averages(length, count):
    """Return the matrix that averages an axis into `count` bins."""
    bins = np.arange(count)[:, None]
    is_inside = (np.arange(length) >= bins * length // count) & (np.arange(length) < -(-(bins + 1) * length // count))
    return (is_inside / is_inside.sum(1, keepdims=True)).astype(np.float32)


def build_interpolation(length, count, align_corners, half_pixel_centers):
    """Return the matrix that resizes an axis linearly."""
    step = (length - 1) / max(count - 1, 1) if align_corners else length / count
    offset = 0.5 * half_pixel_centers
    sources = np.clip((np.arange(count)[:, None] + offset) * step - offset, 0, length - 1)
    return np.maximum(1 - np.abs(sources - np.arange(length)), 0).astype(np.float32)


def resample(x, out, build, *options, is_gradient=False):
    """Multiply the rows and the columns by a matrix each. The gradient uses their transposes."""
    pairs = zip(x.shape[-2:], out.shape[-2:], strict=True)
    rows, columns = (build(new, old, *options).T if is_gradient else build(old, new, *options) for old, new in pairs)
    out.write(rows @ x.read() @ columns.T)


@aclop("CustAdaptiveAvgPool2D", UNDOCUMENTED)
def pool_adaptively(x: Input({"float16", "float32"}, [3, 4]), out: Output("x"), *, output_size):
    resample(x, out, build_averages)


@aclop("CustAdaptiveAvgPool2DGrad", UNDOCUMENTED)
def differentiate_adaptive_pool(
    gradient: Input({"float16", "float32"}, [3, 4]), shape: Input(INDICES), out: Output("gradient")
):
    resample(gradient, out, build_averages, is_gradient=True)


@aclop("ResizeBilinearV2", UNDOCUMENTED)
def resize(
    x: IMAGE, size: Input(INT32), out: Output(FLOATS), *, align_corners=False, half_pixel_centers=False, dtype=0
):
    check_shape(out, x.shape[:2] + read_ints(size))
    resample(x, out, build_interpolation, align_corners, half_pixel_centers)


@aclop("ResizeBilinearV2Grad", UNDOCUMENTED)
def differentiate_resize(gradient: IMAGE, x: IMAGE, out: Output("x"), *, align_corners=False, half_pixel_centers=False):
    resample(gradient, out, build_interpolation, align_corners, half_pixel_centers, is_gradient=True)
