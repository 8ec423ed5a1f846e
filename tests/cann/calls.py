"""A kernel with its arguments, decoded from the JSON that runtime/operators.cpp writes."""

import inspect
from dataclasses import dataclass
from functools import cached_property

from tests.cann.declarations import InPlace, Kernel, Output, Tiling, load_kernels
from tests.cann.tensors import DTYPES, FORMATS, KernelError, Tensor, require

NONDETERMINISTIC = (
    *("aclnnFlashAttentionScoreGrad", "aclnnFlashAttentionUnpaddingScoreGrad"),
    *("aclnnRmsNormGrad", "aclnnEmbeddingDenseBackward", "aclnnLinalgVectorNorm"),
)
"""The kernels of the recipes that CANN's reference calls nondeterministic by default, with their later versions."""


@dataclass(frozen=True, eq=False)
class Call:
    """A call that the kernel's declaration accepts."""

    kernel: Kernel
    arguments: dict
    tensors: list[Tensor]
    """In the order of their addresses in a launch."""
    is_deterministic: bool = True
    """Whether the process was in CANN's deterministic mode when it planned the call."""

    def __repr__(self):
        return f"{self.label}({', '.join(repr(value) for value in self.arguments.values() if value is not None)})"

    @property
    def name(self):
        return self.kernel.name

    @cached_property
    def tiling(self):
        tile = self.kernel.tile
        return tile(**self.arguments, is_deterministic=self.is_deterministic) if tile else Tiling()

    @property
    def label(self):
        """The name, followed by that of the selected kernel if there are several."""
        return f"{self.name}/{self.tiling.template}" if self.tiling.template else self.name

    @property
    def length(self):
        """See Tiling.length."""
        if self.tiling.length is not None:
            return self.tiling.length
        shape = self.tensors[0].shape
        return max(shape[:-1] or shape, default=1)

    @property
    def is_repeatable(self):
        return self.is_deterministic or not self.name.startswith(NONDETERMINISTIC)

    @property
    def flops(self):
        return self.kernel.flops(**self.arguments) if self.kernel.flops else 0

    def list_results(self):
        """Return the tensors that the kernel writes."""
        results = []
        for name, kind in self.kernel.parameters.items():
            if isinstance(kind, Output | InPlace) and (value := self.arguments[name]) is not None:
                results += value if kind.many else [value]
        return results


def decode_call(name, arguments, attributes, is_deterministic=True):
    """Return a call. Raises KernelError if the kernel is unknown, or does not accept the arguments."""
    tensors = []
    values = _decode_tensors(arguments, tensors)
    try:
        kernel = load_kernels().get(name)
        require(kernel, "the operator is not emulated")
        if kernel.is_compiled:
            values = _match_operands(kernel, *values)
        named = {}
        for (parameter, kind), value in zip(kernel.parameters.items(), values, strict=True):
            named[parameter] = kind.convert(parameter, value, named)
        if kernel.is_compiled:
            named |= attributes
            inspect.signature(kernel.compute).bind(**named)
        if kernel.check:
            kernel.check(**named)
    except (KernelError, TypeError, ValueError) as error:
        raise KernelError(f"{name}: {error}; the arguments are {values} {attributes or ''}") from error
    return Call(kernel, named, tensors, is_deterministic)


def _decode_tensors(value, tensors):
    """Replace each description of a tensor with a Tensor, and append that to `tensors`."""
    if isinstance(value, list):
        return [_decode_tensors(each, tensors) for each in value]
    if not isinstance(value, dict) or "shape" not in value:
        return value
    constant = None if value["constant"] is None else bytes.fromhex(value["constant"])
    dtype = DTYPES.get(value["dtype"], f"type {value['dtype']}")
    layout = FORMATS.get(value["format"], str(value["format"]))
    tensors.append(Tensor(dtype, layout, tuple(value["shape"]), tuple(value["strides"]), value["offset"], constant))
    return tensors[-1]


def _match_operands(kernel, inputs, outputs):
    """Return the value of each parameter of an aclop operator."""
    output_kinds = [kind for kind in kernel.parameters.values() if isinstance(kind, Output)]
    input_kinds = [kind for kind in kernel.parameters.values() if not isinstance(kind, Output)]
    return _distribute(inputs, input_kinds) + _distribute(outputs, output_kinds)


def _distribute(tensors, kinds):
    """Give each parameter one tensor, and a list parameter all that the others leave. The last may be omitted."""
    remaining = list(tensors)
    values = []
    for index, kind in enumerate(kinds):
        count = len(remaining) - (len(kinds) - index - 1) if kind.many else 1
        taken = remaining[:count]
        del remaining[:count]
        values.append(taken if kind.many else next(iter(taken), None))
    require(not any(remaining), f"the operands {remaining} are not declared")
    return values
