"""A kernel with its arguments, decoded from the JSON that runtime/operators.cpp writes."""

import inspect
from dataclasses import dataclass

from tests.cann.declarations import InPlace, Kernel, Output, load_kernels
from tests.cann.tensors import DTYPES, FORMATS, KernelError, Tensor, require


@dataclass(frozen=True, eq=False)
class Call:
    """A call that the kernel's declaration accepts."""

    kernel: Kernel
    arguments: dict
    tensors: list[Tensor]
    """In the order of their addresses in a launch."""

    def __repr__(self):
        return f"{self.name}({', '.join(repr(value) for value in self.arguments.values() if value is not None)})"

    @property
    def name(self):
        return self.kernel.name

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


def decode_call(name, arguments, attributes):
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
    return Call(kernel, named, tensors)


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
