"""Host-device transfer of parameters and gradients.

On CPUs, NumPy arrays alias MindSpore's memory. On accelerators they are copies. Other code works with arrays and runs
graphs through `Transfer.run`, so it is independent of the transfer mode.
"""

import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Protocol

import mindspore as ms
import numpy as np
from mindspore import Parameter, Tensor

from workers.numerics.state import Array

CHOICE = "MUSTER_ROAD"
"""Set to `copied` to force copying on CPUs, as tests and benchmarks/step.py do."""


class Transfer(Protocol):
    """A strategy for moving tensors between MindSpore and NumPy."""

    @property
    def views(self) -> Mapping[str, Array]:
        """Writable parameter values by name. An array is valid until the next graph run, which sees its contents."""

    def bind(self) -> None:
        """Look up the parameters' memory again, which the first run of a graph may have moved."""

    def detached(self) -> list[str]:
        """Return the names of parameters whose memory is not the one in `views` any more. There must be none."""

    def draw(self, keys: Sequence[np.int32]) -> None:
        """Write the RNG keys."""

    def inputs(self, arrays: Sequence[Array]) -> Iterable[Tensor]:
        """Return graph inputs that reflect the arrays' contents at run time."""

    def run(self, graph: Callable[..., Any], inputs: Iterable[Tensor]) -> Any:
        """Run a graph."""

    def output(self, tensor: Tensor) -> Array:
        """Return a graph output as an array, which is valid while the tensor is alive."""


class ZeroCopyTransfer:
    """Zero-copy transfer: arrays alias the parameters' memory."""

    def __init__(self, parameters: Mapping[str, Parameter], keys: Sequence[Parameter]) -> None:
        self._parameters, self._keys = parameters, keys
        self.views = dict[str, Array]()
        self.bind()

    def bind(self) -> None:
        """See Transfer.bind."""
        for name, parameter in self._parameters.items():
            self.views[name] = parameter.asnumpy()
        self._drawn = [key.asnumpy() for key in self._keys]

    def detached(self) -> list[str]:
        """See Transfer.detached."""
        pairs = [(item, self.views[name]) for name, item in self._parameters.items()]
        pairs += zip(self._keys, self._drawn, strict=True)
        return [item.name for item, view in pairs if item.asnumpy().ctypes.data != view.ctypes.data]

    def draw(self, keys: Sequence[np.int32]) -> None:
        """See Transfer.draw."""
        for view, key in zip(self._drawn, keys, strict=True):
            view[...] = key

    def inputs(self, arrays: Sequence[Array]) -> Iterable[Tensor]:
        """See Transfer.inputs."""
        return [Tensor.from_numpy(array) for array in arrays]

    def run(self, graph: Callable[..., Any], inputs: Iterable[Tensor]) -> Any:
        """See Transfer.run."""
        return graph(*inputs)

    def output(self, tensor: Tensor) -> Array:
        """See Transfer.output."""
        array: Array = tensor.asnumpy()
        return array


class HostCopies(Mapping[str, Array]):
    """Host copies of parameters, made on first access and written back before the next graph runs."""

    def __init__(self, parameters: Mapping[str, Parameter]) -> None:
        self._parameters, self._lent = parameters, dict[str, Array]()

    def __getitem__(self, name: str) -> Array:
        if name not in self._lent:
            self._lent[name] = np.array(self._parameters[name].asnumpy())
        return self._lent[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._parameters)

    def __len__(self) -> int:
        return len(self._parameters)

    def write_back(self) -> None:
        """Write all copies into their parameters, and forget them."""
        while self._lent:
            name, array = self._lent.popitem()
            write(self._parameters[name], array)


class FreshInputs:
    """Creates new input tensors for every run, because MindSpore may cache a tensor's device copy."""

    def __init__(self, arrays: Sequence[Array]) -> None:
        self._arrays = arrays

    def __iter__(self) -> Iterator[Tensor]:
        return (Tensor.from_numpy(copy_if_aliased(array)) for array in self._arrays)


class CopyTransfer:
    """Transfer by copying, as accelerators require."""

    def __init__(self, parameters: Mapping[str, Parameter], keys: Sequence[Parameter]) -> None:
        self.views, self._keys = HostCopies(parameters), keys

    def bind(self) -> None:
        """See Transfer.bind. No array outlives a graph here."""

    def detached(self) -> list[str]:
        """See Transfer.detached."""
        return []

    def draw(self, keys: Sequence[np.int32]) -> None:
        """See Transfer.draw."""
        for parameter, key in zip(self._keys, keys, strict=True):
            write(parameter, np.full(parameter.shape, key))

    def inputs(self, arrays: Sequence[Array]) -> Iterable[Tensor]:
        """See Transfer.inputs."""
        return FreshInputs(arrays)

    def run(self, graph: Callable[..., Any], inputs: Iterable[Tensor]) -> Any:
        """See Transfer.run."""
        self.views.write_back()
        return graph(*inputs)

    def output(self, tensor: Tensor) -> Array:
        """See Transfer.output."""
        return copy_if_aliased(tensor.asnumpy())


def write(parameter: Parameter, array: Array) -> None:
    """Copy an array into a parameter's memory, wherever that is."""
    parameter.copy_(Tensor.from_numpy(array))


def copy_if_aliased(array: Array) -> Array:
    """Return an array that does not alias MindSpore's memory. MindSpore itself copies only for accelerators."""
    return array.copy() if shares_memory() else array


def shares_memory() -> bool:
    """Return whether MindSpore computes in memory that numpy can read."""
    return bool(ms.get_context("device_target") == "CPU")


def create_transfer(parameters: Mapping[str, Parameter], keys: Sequence[Parameter]) -> Transfer:
    """Select the transfer mode for a program's parameters and RNG keys."""
    kind = ZeroCopyTransfer if shares_memory() and os.environ.get(CHOICE) != "copied" else CopyTransfer
    return kind(parameters, keys)
