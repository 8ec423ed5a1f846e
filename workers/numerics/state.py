"""A rank's training state: tensor views, step count and sample ledger, with their digests.

Tensors are always updated in place, because compiled graphs keep using the original memory.
"""

import hashlib
from abc import abstractmethod
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import xxhash
from numpy.typing import NDArray

from workers.common.errors import DivergenceError
from workers.common.messages.reason import Reason
from workers.common.storage.checkpoints.tensors import Readable, read_array
from workers.numerics.averaging import AVERAGE_PREFIX
from workers.numerics.upcasting import upcast_chunks

Array = NDArray[Any]
EMPTY = b"\0" * 32


class LazyArrays(Mapping[str, Array]):
    """Tensors in device memory. Indexing returns a host copy, which is uploaded again in case it has changed."""

    constants: Collection[str] = ()
    """The tensors that change only through this mapping, whose checksums therefore stay valid."""

    @abstractmethod
    def describe(self, name: str) -> Readable:
        """Return a tensor for reading, without downloading it."""

    @property
    @abstractmethod
    def digests_on_device(self) -> bool:
        """Whether `digest_all` is available."""

    @abstractmethod
    def digest_all(self, names: Iterable[str]) -> dict[str, int]:
        """Return the device's 64-bit digests of some tensors, without downloading them."""

    @abstractmethod
    def get_value(self, name: str) -> Any:
        """Return a tensor's device memory for reading."""

    @abstractmethod
    def write(self, name: str, value: Any) -> None:
        """Overwrite a tensor with values in host or device memory, and keep no host copy."""


@dataclass(frozen=True, slots=True)
class Setting:
    """The program's value of a tensor that may be a hyperparameter. `is_constant`: training cannot change it."""

    value: Array
    is_constant: bool


@dataclass(slots=True)
class State:
    """The training state of one rank."""

    arrays: Mapping[str, Array]
    """Views into the parameters' memory, by name; to be written in place only."""
    weights: tuple[str, ...]
    """The names of the parameters of the network and the loss."""
    step: int = 0
    """Number of applied steps."""
    ledger: bytes = EMPTY
    """A digest of all samples fed so far, in order."""
    epoch_ledger: bytes = EMPTY
    """The ledger of the current epoch."""
    others: frozenset[str] = frozenset()
    """Weights updated by other ranks under ZeRO-1. The local copies may be briefly stale."""
    unsharded_optimizer: frozenset[str] = frozenset()
    """The names of the optimizer's tensors without any sharding or slicing."""
    settings: Mapping[str, Setting] = field(default_factory=dict)
    """The tensors of all ranks that a resumed job may change, by name."""
    half_stored: frozenset[str] = frozenset()
    """The float32 weights that are stored in 16 bits."""
    is_relaxed: bool = False
    """Whether peers may have other hardware, so that only the host's digests are comparable."""
    averaged: tuple[str, ...] = ()
    """The weights whose moving averages this rank holds."""
    names: tuple[str, ...] = field(init=False)
    """All names, sorted."""

    def __post_init__(self) -> None:
        self.names = tuple(sorted(self.arrays))

    @property
    def hashed(self) -> tuple[str, ...]:
        """The names of the tensors that `weights_sha256` covers."""
        return *self.weights, *(AVERAGE_PREFIX + name for name in self.averaged)

    @property
    def on_device(self) -> LazyArrays | None:
        """The tensors, if the device can hash them, and so verify copies that bypass the host."""
        if self.is_relaxed or not isinstance(self.arrays, LazyArrays):
            return None
        return self.arrays if self.arrays.digests_on_device else None

    def describe(self, name: str) -> Readable:
        """Return a tensor for reading. One in device memory has its type and shape, and is not downloaded yet."""
        return self.arrays.describe(name) if isinstance(self.arrays, LazyArrays) else self.arrays[name]

    def describe_all(self, names: Iterable[str]) -> dict[str, Readable]:
        """Return `describe` of each name."""
        describe = self.arrays.describe if isinstance(self.arrays, LazyArrays) else self.arrays.__getitem__
        return {name: describe(name) for name in names}

    def count_bytes(self, names: Iterable[str]) -> int:
        """Return the size of some tensors."""
        return sum(self.describe(name).nbytes for name in names)

    def read(self, name: str) -> Array:
        """Return a tensor's values for reading only, which saves an upload if they are in device memory."""
        return read_array(self.describe(name))

    def write(self, tensors: Mapping[str, Array]) -> None:
        """Write every array in place. Raise DivergenceError if names, shapes or types are not this state's."""
        if set(tensors) != set(self.arrays):
            mismatched = sorted(set(tensors) ^ set(self.arrays))[:3]
            raise DivergenceError(Reason.of("refused_tensors", names=", ".join(mismatched)))
        for name, value in tensors.items():
            array = self.arrays[name]
            if array.shape != value.shape or array.dtype != value.dtype:
                stored = f"{value.dtype}{value.shape}"
                expected = f"{array.dtype}{array.shape}"
                raise DivergenceError(Reason.of("refused_tensor", name=name, stored=stored, mine=expected))
            array[...] = value

    def copy(self) -> dict[str, Array]:
        """Return a copy of every array."""
        return {name: np.array(self.read(name), copy=True, order="C") for name in self.names}

    def digest(self) -> bytes:
        """Return a digest of the step, the ledgers and the tensors in name order.

        All members block on this, so it uses the fast, non-cryptographic XXH3, or the device's digests.
        """
        total = xxhash.xxh3_128(self.step.to_bytes(8, "big") + self.ledger + self.epoch_ledger)
        names = [name for name in self.names if name not in self.others]
        if (arrays := self.on_device) is not None:
            digests = arrays.digest_all(names)
            total.update(b"".join(digests[name].to_bytes(8) for name in names))
            return total.digest()
        for name in names:
            total.update(name.encode())
            # View as bytes: NumPy's buffer protocol does not support bfloat16.
            total.update(np.ascontiguousarray(self.read(name)).reshape(-1).view(np.uint8).data)
        return total.digest()

    def weights_sha256(self) -> str:
        """Return the hash of the network's parameters, as docs/concepts/reproducibility.md defines it."""
        return sha256_of(self.describe_all(self.hashed), self.half_stored)

    def feed(self, sample_ids: bytes, ends_epoch: bool, restore_step: int | None = None) -> bytes | None:
        """Add a step's `pack_sample_ids` to the ledgers; return the epoch's ledger if this step ends it.

        With `restore_step`, the samples after that step, including these, have no effect on the weights.
        """
        text = sample_ids
        if restore_step is not None:
            text += b"kept %d" % restore_step
        self.ledger = hashlib.sha256(self.ledger + text).digest()
        self.epoch_ledger = hashlib.sha256(self.epoch_ledger + text).digest()
        if not ends_epoch:
            return None
        finished_ledger = self.epoch_ledger
        self.epoch_ledger = EMPTY
        return finished_ledger


def ids_digest(ids: NDArray[np.int64]) -> bytes:
    """Return the digest of sample ids, in the order fed."""
    return hashlib.sha256(np.ascontiguousarray(ids, dtype="<i8").tobytes()).digest()


def pack_sample_ids(digests: Iterable[bytes]) -> bytes:
    """Return what the ledgers hash for a step, given the `ids_digest` of each of its micro-batches."""
    return b"".join(micro_batch.to_bytes(4, "big") + ids for micro_batch, ids in enumerate(digests))


def sha256_of(tensors: Mapping[str, Readable], half_stored: Collection[str] = ()) -> str:
    """Return the SHA-256 over tensors in name order: name, dtype, shape, bytes, each text ended by a zero byte.

    The tensors in `half_stored` count as float32.
    """
    total = hashlib.sha256()
    for name in sorted(tensors):
        array = read_array(tensors[name])
        total.update(encode_hash_prefix(name, "float32" if name in half_stored else array.dtype.name, array.shape))
        chunks = upcast_chunks(array, array.dtype.name) if name in half_stored else [array.ravel()]
        for chunk in chunks:
            total.update(chunk.view(np.uint8).data)
    return total.hexdigest()


def encode_hash_prefix(name: str, dtype: str, shape: tuple[int, ...]) -> bytes:
    """Return what precedes a tensor's bytes in `sha256_of`."""
    return f"{name}\0{dtype}\0{','.join(map(str, shape))}\0".encode()
