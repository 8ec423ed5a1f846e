"""The tensor index of a checkpoint, and range reads that verify per-tensor checksums.

Each file of a checkpoint (a "piece" in the manifest) is a safetensors file. The manifest records the offset and the
XXH3 checksum of each tensor. Earlier releases recorded only a SHA-256 per file.
"""

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from math import prod

import xxhash

from workers.common.errors import CorruptFile, ProgramError
from workers.common.messages.reason import Json, Reason
from workers.common.storage.checkpoints.lineage import Checkpoint
from workers.common.storage.interface import Storage
from workers.common.wire.progress import STARTUP

DTYPES = {
    "bool": ("BOOL", 1),
    "bfloat16": ("BF16", 2),
    "complex64": ("C64", 8),
    **{f"float{bits}": (f"F{bits}", bits // 8) for bits in (16, 32, 64)},
    **{f"int{bits}": (f"I{bits}", bits // 8) for bits in (8, 16, 32, 64)},
    **{f"uint{bits}": (f"U{bits}", bits // 8) for bits in (8, 16, 32, 64)},
}
"""The safetensors code and the element size in bytes, by NumPy name."""
DTYPE_NAMES = {code: name for name, (code, _) in DTYPES.items()}
PREFIX_BYTES = 8
"""A safetensors file starts with the size of its JSON header."""
MAX_HEADER_BYTES = 100_000_000
"""The limit of the safetensors library."""


@dataclass(frozen=True, slots=True)
class TensorSpec:
    """A dtype and a shape. The dtype is a name, because NumPy knows bfloat16 only after MindSpore is imported."""

    dtype: str
    shape: tuple[int, ...]

    @property
    def nbytes(self) -> int:
        """The size of the values in bytes."""
        return prod(self.shape) * DTYPES[self.dtype][1]


@dataclass(frozen=True, slots=True)
class StoredTensor:
    """The location of a tensor in storage."""

    spec: TensorSpec
    key: str
    offset: int
    checksum: str | None
    """None in checkpoints of earlier releases, whose files must be verified whole."""


class TensorReader:
    """Reads one tensor sequentially. The read that reaches its end raises CorruptFile if the checksum differs."""

    def __init__(self, storage: Storage, tensor: StoredTensor) -> None:
        self._storage = storage
        self._tensor = tensor
        self._position = 0
        self._hash = xxhash.xxh3_128()

    def read_into(self, buffer: memoryview) -> None:
        """Fill a buffer with the next bytes."""
        self._storage.read_into(self._tensor.key, self._tensor.offset + self._position, buffer)
        self.consume(buffer)

    def consume(self, data: memoryview) -> None:
        """Account for the next bytes, which the caller has read."""
        tensor = self._tensor
        self._hash.update(data)
        self._position += len(data)
        STARTUP.advance("restoring", len(data))
        is_complete = self._position == tensor.spec.nbytes
        if is_complete and tensor.checksum not in (None, self._hash.hexdigest()):
            damage = CorruptFile(Reason.of("other_checksum"))
            damage.key = self._tensor.key
            raise damage

    def read_chunks(self, size: int) -> Iterator[memoryview]:
        """Yield the next `size` bytes. Each chunk is valid until the next is requested."""
        for chunk in self._storage.read_stream(self._tensor.key, self._tensor.offset + self._position, size):
            view = memoryview(chunk)
            self.consume(view)
            yield view


def group_adjacent(tensors: Iterable[StoredTensor]) -> list[list[StoredTensor]]:
    """Group the non-empty tensors of one file into runs without gaps, each of which takes one range read."""
    runs: list[list[StoredTensor]] = []
    for tensor in sorted((each for each in tensors if each.spec.nbytes), key=lambda each: each.offset):
        previous = runs[-1][-1] if runs else None
        is_adjacent = previous is not None and previous.offset + previous.spec.nbytes == tensor.offset
        if not is_adjacent:
            runs.append([])
        runs[-1].append(tensor)
    return runs


def read_run(storage: Storage, run: Sequence[StoredTensor]) -> Iterator[tuple[StoredTensor, int, memoryview]]:
    """Stream and verify adjacent tensors. Yield each chunk with its tensor and its position in that tensor."""
    stream = storage.read_stream(run[0].key, run[0].offset, sum(tensor.spec.nbytes for tensor in run))
    rest = memoryview(b"")
    for tensor in run:
        reader = TensorReader(storage, tensor)
        position = 0
        size = tensor.spec.nbytes
        while position < size:
            rest = rest or memoryview(next(stream))
            chunk = rest[: size - position]
            rest = rest[size - position :]
            reader.consume(chunk)
            yield tensor, position, chunk
            position += len(chunk)


def build_header(
    specs: Mapping[str, TensorSpec], metadata: Mapping[str, str] | None = None
) -> tuple[bytes, dict[str, int]]:
    """Return the header of a safetensors file, and the file offset of each tensor in writing order."""
    for name, spec in specs.items():
        if spec.dtype not in DTYPES:
            raise ProgramError(Reason.of("checkpoint_dtype", name=name, dtype=spec.dtype, known=", ".join(DTYPES)))
    entries: Json = {"__metadata__": dict(metadata)} if metadata else {}
    offsets: dict[str, int] = {}
    end = 0
    # Wide dtypes come first, so that every tensor is aligned.
    for name, spec in sorted(specs.items(), key=lambda item: (-DTYPES[item[1].dtype][1], item[0])):
        offsets[name] = end
        end += spec.nbytes
        entries[name] = {"dtype": DTYPES[spec.dtype][0], "shape": spec.shape, "data_offsets": [offsets[name], end]}
    text = json.dumps(entries, separators=(",", ":")).encode()
    text += b" " * (-len(text) % PREFIX_BYTES)
    header = len(text).to_bytes(PREFIX_BYTES, "little") + text
    return header, {name: len(header) + offset for name, offset in offsets.items()}


def describe_tensor(spec: TensorSpec, offset: int, checksum: str) -> Json:
    """Return a tensor's entry in the manifest."""
    return {"dtype": spec.dtype, "shape": list(spec.shape), "offset": offset, "xxh3": checksum}


def read_specs(checkpoint: Checkpoint) -> dict[str, TensorSpec]:
    """Return the dtype and shape of each tensor of a checkpoint."""
    pieces = checkpoint.manifest["pieces"]
    return {name: _parse_spec(entry) for piece in pieces for name, entry in piece["tensors"].items()}


def is_indexed(piece: Json) -> bool:
    """Return whether the manifest has the offsets and checksums of a file's tensors."""
    return any("xxh3" in entry for entry in piece.get("tensors", {}).values())


def locate_tensors(storage: Storage, piece: Json) -> dict[str, StoredTensor]:
    """Return the tensors of a file. A file without an index must have been verified, since its header is parsed."""
    if not is_indexed(piece):
        return _read_header(storage, piece["key"])
    return {
        name: StoredTensor(_parse_spec(entry), piece["key"], entry["offset"], entry["xxh3"])
        for name, entry in piece["tensors"].items()
    }


def _parse_spec(entry: Json) -> TensorSpec:
    return TensorSpec(entry["dtype"], tuple(entry["shape"]))


def _read_header(storage: Storage, key: str) -> dict[str, StoredTensor]:
    prefix = bytearray(PREFIX_BYTES)
    storage.read_into(key, 0, memoryview(prefix))
    if (size := int.from_bytes(prefix, "little")) > MAX_HEADER_BYTES:
        raise CorruptFile(Reason.of("header_too_large", size=size, most=MAX_HEADER_BYTES))
    text = bytearray(size)
    storage.read_into(key, PREFIX_BYTES, memoryview(text))
    found = {}
    for name, entry in json.loads(text).items():
        if name != "__metadata__":
            spec = TensorSpec(DTYPE_NAMES[entry["dtype"]], tuple(entry["shape"]))
            found[name] = StoredTensor(spec, key, PREFIX_BYTES + len(text) + entry["data_offsets"][0], None)
    return found
