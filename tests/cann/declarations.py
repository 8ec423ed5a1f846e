"""Declarations of kernels. The annotations of a function give its C signature, and the operands that it accepts."""

import importlib
import inspect
import pkgutil
from collections.abc import Callable, Collection
from dataclasses import dataclass
from functools import cache

import numpy as np

from tests.cann.tensors import DTYPES, get_storage_dtype, require, widen

PLAIN_FORMATS = frozenset({"ND", "NCL", "NCHW", "NHWC", "NCDHW"})
"""Formats that only name the axes. CANN's kernels for ND accept them all."""
MIB = 1 << 20


@dataclass(frozen=True)
class Input:
    """A tensor that the kernel reads."""

    dtypes: Collection[str] | str
    """The types that it may have, or the name of an earlier parameter whose type it must have."""
    ranks: Collection[int] = range(9)
    formats: Collection[str] = PLAIN_FORMATS
    optional: bool = False
    contiguous: bool = False
    """Whether the kernel refuses strided views."""
    empty: bool = True
    """Whether the kernel accepts a tensor without elements."""
    many: bool = False
    """Whether the argument is a list of such tensors."""

    @property
    def letter(self):
        return "L" if self.many else "T"

    @property
    def c_type(self):
        return "void *"

    def convert(self, name, value, earlier):
        require(value is not None or self.optional, f"{name} is null")
        if value is None:
            return None
        dtypes = self.dtypes
        if isinstance(dtypes, str):
            model = earlier[dtypes]
            dtypes = [(model[0] if isinstance(model, list) else model).dtype]
        for tensor in value if self.many else [value]:
            require(tensor.dtype in dtypes, f"{name} is {tensor}, but must be one of {sorted(dtypes)}")
            require(tensor.ndim in self.ranks, f"{name} is {tensor}, but its rank must be in {list(self.ranks)}")
            require(tensor.format in self.formats, f"{name} has the format {tensor.format}")
            require(tensor.is_contiguous or not self.contiguous, f"{name} is {tensor}, and is not contiguous")
            require(tensor.size or self.empty, f"{name} is {tensor}, and must not be empty")
        return value


class Output(Input):
    """A tensor that the kernel writes."""


class InPlace(Input):
    """A tensor that the kernel reads and writes."""


@dataclass(frozen=True)
class Value:
    """An argument that is no tensor. `letter` tells operators.cpp how to encode it."""

    letter: str
    c_type: str
    decode: Callable = lambda value: value

    def convert(self, name, value, earlier):
        return None if value is None else self.decode(value)


def decode_scalar(scalar):
    dtype = DTYPES[scalar["dtype"]]
    stored = np.frombuffer(bytes.fromhex(scalar["scalar"]), get_storage_dtype(dtype))
    return widen(stored, dtype).item()


Scalar = Value("S", "void *", decode_scalar)
"""An `aclScalar`, as a Python number."""
Ints = Value("I", "void *", tuple)
Floats = Value("F", "void *", tuple)
Bools = Value("B", "void *", tuple)
Int8 = Value("n", "signed char")
Int32 = Value("n", "int")
DType = Value("n", "int", DTYPES.get)
Float32 = Value("d", "float", np.float32)
BUILTINS = {
    int: Value("i", "long"),
    bool: Value("b", "_Bool"),
    float: Value("d", "double"),
    str: Value("s", "const char *"),
}


@dataclass(frozen=True)
class Tiling:
    """What CANN decides for a call from its shapes, before the launch."""

    template: str = ""
    """CANN's name of the kernel that it selects, if the operator has several."""
    workspace_bytes: int = 0
    length: int | None = None
    """The call's tokens or rows. By default, the first operand's longest axis, not counting that of a row."""


@dataclass(frozen=True)
class Kernel:
    """One operator of CANN."""

    name: str
    source: str
    """The folder or page of CANN's sources that documents its types and limits for a 910B."""
    compute: Callable
    parameters: dict[str, Input | Value]
    is_compiled: bool
    """Whether it is an aclop operator, which CANN compiles for each shape."""
    check: Callable | None = None
    """Raises KernelError for limits between arguments. Like `flops`, it gets them by name, without their values."""
    flops: Callable | None = None
    """Returns the floating-point operations of a kernel's matrix products."""
    tile: Callable | None = None
    """Returns a Tiling. It also gets `is_deterministic`."""


_KERNELS = {}


def aclnn(name, source, *, check=None, flops=None, tile=None, parameters=None):
    """Declare `aclnnNAME`, whose first phase takes the parameters of the decorated function.

    Versions of an operator can share a function. Each then gives its own `parameters`, as annotations by name.
    """
    return _declare(f"aclnn{name}", source, False, check, flops, tile, parameters)


def aclop(name, source, *, check=None, flops=None):
    """Declare an aclop operator. Its function takes the inputs, the outputs, and the attributes by keyword."""
    return _declare(name, source, True, check, flops)


def _declare(name, source, is_compiled, check, flops, tile=None, annotations=None):
    def register(function):
        listed = inspect.signature(function).parameters.values()
        own = {each.name: each.annotation for each in listed if each.kind == each.POSITIONAL_OR_KEYWORD}
        parameters = {parameter: _get_kind(annotation) for parameter, annotation in (annotations or own).items()}
        require(name not in _KERNELS, f"{name} is declared twice")
        _KERNELS[name] = Kernel(name, source, function, parameters, is_compiled, check, flops, tile)
        return function

    return register


def _get_kind(annotation):
    return BUILTINS[annotation] if isinstance(annotation, type) else annotation


@cache
def load_kernels():
    """Return every kernel of the package `kernels`, by name."""
    package = importlib.import_module("tests.cann.kernels")
    for module in pkgutil.iter_modules(package.__path__, f"{package.__name__}."):
        importlib.import_module(module.name)
    return _KERNELS
