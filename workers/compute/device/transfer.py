"""Host access to a model's parameters in both transfer modes.

On CPUs, NumPy arrays alias MindSpore's memory. On accelerators they are copies (arrays.py). Other code runs graphs
through `Transfer.run`, so it is independent of the transfer mode.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import Any, Protocol

import mindspore as ms
import numpy as np
from mindspore import Parameter, Tensor

from workers.common.storage.checkpoints.tensors import DeviceTensor, Readable, compute_checksum
from workers.compute.device.arithmetic import match_host_to_device
from workers.compute.device.arrays import (
    LINK,
    Value,
    download,
    download_all,
    make_tensor,
    select_transfer_mode,
    to_numpy_type,
    upload_scaled,
    view_tensor,
    wrap_array,
)
from workers.compute.device.runtime import is_cpu_target
from workers.compute.device.statistics import digest_values, has_device_statistics
from workers.compute.internals.compiler import run_graph
from workers.numerics.state import Array, LazyArrays


class Transfer(Protocol):
    """A strategy for moving tensors between MindSpore and NumPy."""

    @property
    def views(self) -> Mapping[str, Array]:
        """Writable parameter values by name. An array is valid until the next `flush`, which applies its contents."""

    def read(self, name: str) -> Array:
        """Return a parameter's values for reading. Unlike `views`, this causes no upload."""

    def get_value(self, name: str) -> Value:
        """Return a parameter's own memory, which may be on the device."""

    def exchanging(
        self, sent: Collection[str], received: Collection[str]
    ) -> AbstractContextManager[Mapping[str, Array]]:
        """Yield arrays to send from, and arrays to overwrite. Each parameter is copied in one direction only."""

    def free_staging(self) -> None:
        """Free the host memory that `exchanging` keeps."""

    def flush(self) -> None:
        """Apply the changes made through `views`. Call it before any operator reads the parameters."""

    def bind(self) -> None:
        """Look up the parameters' memory again, which the first run of a graph may have moved."""

    def detached(self) -> list[str]:
        """Return the names of parameters whose memory is not the one in `views` any more. There must be none."""

    def draw(self, keys: Sequence[np.int32]) -> None:
        """Write the RNG keys."""

    def inputs(self, arrays: Sequence[Array]) -> "Inputs":
        """Return the graph inputs for arrays whose contents change between runs."""

    def run(self, graph: Callable[..., Any], inputs: Iterable[Tensor]) -> Any:
        """Run a graph."""


Inputs = Callable[[np.float32], Sequence[Tensor]]
"""Returns tensors with the arrays' present contents times a factor. It may scale the arrays themselves."""


class ZeroCopyTransfer:
    """Zero-copy transfer: arrays alias the parameters' memory."""

    def __init__(self, parameters: Mapping[str, Parameter], keys: Sequence[Parameter]) -> None:
        self._parameters = parameters
        self._keys = keys
        self.views: dict[str, Array] = {}
        self.bind()

    def read(self, name: str) -> Array:
        """Return the array that aliases the parameter, without a copy."""
        return self.views[name]

    def get_value(self, name: str) -> Value:
        """See Transfer.get_value."""
        return self.views[name]

    def exchanging(
        self, sent: Collection[str], received: Collection[str]
    ) -> AbstractContextManager[Mapping[str, Array]]:
        """Yield the aliasing arrays, so that peers' data is received directly into the parameters."""
        return nullcontext(self.views)

    def free_staging(self) -> None:
        """Do nothing: there are no staging buffers."""

    def flush(self) -> None:
        """Do nothing: a write to a view has already changed the parameter."""

    def bind(self) -> None:
        """Create arrays that alias the present memory of the parameters and the RNG keys."""
        for name, parameter in self._parameters.items():
            self.views[name] = parameter.asnumpy()
        self._key_views = [key.asnumpy() for key in self._keys]

    def detached(self) -> list[str]:
        """Return the names of the parameters and RNG keys whose memory has moved since `bind`."""
        pairs = [(item, self.views[name]) for name, item in self._parameters.items()]
        pairs += zip(self._keys, self._key_views, strict=True)
        return [item.name for item, view in pairs if item.asnumpy().ctypes.data != view.ctypes.data]

    def draw(self, keys: Sequence[np.int32]) -> None:
        """See Transfer.draw."""
        for view, key in zip(self._key_views, keys, strict=True):
            view[...] = key

    def inputs(self, arrays: Sequence[Array]) -> Inputs:
        """Wrap the arrays as tensors once. The returned function scales the arrays in place."""
        tensors = [wrap_array(array) for array in arrays]

        def scale(factor: np.float32) -> Sequence[Tensor]:
            if factor != 1:
                for array in arrays:
                    array[...] *= factor
            return tensors

        return scale

    def run(self, graph: Callable[..., Any], inputs: Iterable[Tensor]) -> Any:
        """See Transfer.run."""
        return run_graph(graph, tuple(inputs))


class HostCopies(LazyArrays):
    """Host copies of parameters, made on first access and written back before the next graph runs."""

    def __init__(self, parameters: Mapping[str, Parameter]) -> None:
        self._parameters = parameters
        self._lent: dict[str, Array] = {}
        self._checksums: dict[str, str] = {}

    def __getitem__(self, name: str) -> Array:
        return self._lent.setdefault(name, self.read(name))

    def __contains__(self, name: object) -> bool:
        return name in self._parameters

    def __iter__(self) -> Iterator[str]:
        return iter(self._parameters)

    def __len__(self) -> int:
        return len(self._parameters)

    def read(self, name: str) -> Array:
        """Return a parameter's values for reading."""
        return self._lent[name] if name in self._lent else self._download(name, self._parameters[name])

    def describe(self, name: str) -> Readable:
        """Return the tensor's lent host copy if it has one, and otherwise a handle that downloads it on demand."""
        if name in self._lent:
            return self._lent[name]
        tensor = self._parameters[name]
        read_checksum = None
        if name in self.constants:  # it may be downloaded after a layout change has taken the parameter's memory
            tensor = make_tensor(view_tensor(tensor))
            read_checksum = partial(self._read_checksum, name, tensor)
        read = partial(self._download, name, tensor)
        return DeviceTensor(to_numpy_type(tensor.dtype), tuple(tensor.shape), read, tensor.data_ptr, read_checksum)

    @property
    def digests_on_device(self) -> bool:
        """See LazyArrays.digests_on_device."""
        return has_device_statistics()

    def digest_all(self, names: Iterable[str]) -> dict[str, int]:
        """See LazyArrays.digest_all."""
        return digest_values({name: self.get_value(name) for name in names})

    def get_value(self, name: str) -> Any:
        """Upload the lent host copies, and return the tensor's device memory."""
        self.write_back()
        return view_tensor(self._parameters[name])

    def write(self, name: str, value: Value) -> None:
        """Overwrite the tensor on the device, and drop its host copy and its cached checksum."""
        self._lent.pop(name, None)
        self._checksums.pop(name, None)
        view_tensor(self._parameters[name])[...] = value

    def write_back(self) -> None:
        """Write all copies into their parameters, and forget them."""
        while self._lent:
            name, array = self._lent.popitem()
            write(self._parameters[name], array)
            self._checksums.pop(name, None)
            self._note_checksum(name, array)

    def _download(self, name: str, tensor: Tensor) -> Array:
        array = download(tensor)
        self._note_checksum(name, array)
        return array

    def _note_checksum(self, name: str, array: Array) -> None:
        """Hash a constant while it is on the host anyway."""
        if name in self.constants and name not in self._checksums:
            self._checksums[name] = compute_checksum(array)

    def _read_checksum(self, name: str, tensor: Tensor) -> str:
        if name not in self._checksums:
            self._download(name, tensor)
        return self._checksums[name]


class CopyTransfer:
    """Transfer by copying, as accelerators require."""

    def __init__(self, parameters: Mapping[str, Parameter], keys: Sequence[Parameter]) -> None:
        self.views = HostCopies(parameters)
        self._parameters = parameters
        self._keys = keys
        self._staging: dict[str, Array] = {}
        """Host memory for `exchanging`. It is kept, because new pages would fault in every step."""

    def read(self, name: str) -> Array:
        """See Transfer.read."""
        return self.views.read(name)

    def get_value(self, name: str) -> Value:
        """Upload the pending changes, and return the parameter's device memory."""
        self.flush()
        return view_tensor(self._parameters[name])

    @contextmanager
    def exchanging(self, sent: Collection[str], received: Collection[str]) -> Iterator[Mapping[str, Array]]:
        """See Transfer.exchanging. If the context raises, no parameter changes."""
        self.flush()
        for name in {*sent, *received} - self._staging.keys():
            self._staging[name] = np.empty(self._parameters[name].shape, to_numpy_type(self._parameters[name].dtype))
        download_all((self._parameters[name], self._staging[name]) for name in sent)
        yield self._staging
        for name in received:
            write(self._parameters[name], self._staging[name])

    def free_staging(self) -> None:
        """See Transfer.free_staging."""
        self._staging.clear()

    def flush(self) -> None:
        """Upload the host copies that `views` has lent."""
        self.views.write_back()

    def bind(self) -> None:
        """See Transfer.bind. No array outlives a graph here."""

    def detached(self) -> list[str]:
        """Return no names: the views are copies, which do not depend on a parameter's address."""
        return []

    def draw(self, keys: Sequence[np.int32]) -> None:
        """Upload the RNG keys."""
        for parameter, key in zip(self._keys, keys, strict=True):
            write(parameter, np.full(parameter.shape, key))

    def inputs(self, arrays: Sequence[Array]) -> Inputs:
        """See Transfer.inputs. Each array is uploaded once, and scaled on the device."""
        return partial(upload_scaled, arrays)

    def run(self, graph: Callable[..., Any], inputs: Iterable[Tensor]) -> Any:
        """Upload the pending changes, and then run the graph."""
        self.flush()
        return run_graph(graph, tuple(inputs))


def write(parameter: Parameter, array: Array) -> None:
    """Copy an array into a parameter's memory, wherever that is."""
    view_tensor(parameter)[...] = array


def configure_transfer() -> None:
    """Select this process's transfer mode. Call it after the device is selected, and before threads are started."""
    select_transfer_mode()
    if not is_cpu_target():
        match_host_to_device()
    elif LINK.is_copying:
        ms.runtime.launch_blocking()  # graph mode now runs single operators too, and their dispatch threads would spin


def create_transfer(parameters: Mapping[str, Parameter], keys: Sequence[Parameter]) -> Transfer:
    """Return the transfer for a program's parameters and RNG keys."""
    select_transfer_mode()
    if LINK.is_copying:
        return CopyTransfer(parameters, keys)
    return ZeroCopyTransfer(parameters, keys)
