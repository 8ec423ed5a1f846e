"""Tensor indexes of safetensors and .ckpt files, built without reading tensor data."""

from collections.abc import Iterator
from dataclasses import replace
from math import prod
from pathlib import Path
from typing import Annotated, BinaryIO

import msgspec

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.weights.pretrained.fp8 import FP8
from workers.weights.pretrained.tensors import STORAGE_TYPES, FileTensor, make_truncation_error

MAX_HEADER_BYTES = 100_000_000
"""The limit of the safetensors format."""
SAFETENSORS_TYPES = {
    "BOOL": "bool",
    "BF16": "bfloat16",
    **{f"{kind[0].upper()}{bits}": f"{kind}{bits}" for kind in ("float", "int", "uint") for bits in (8, 16, 32, 64)},
}
ITEM_BYTES = {FP8: 1, **{name: kind.itemsize for name, kind in STORAGE_TYPES.items()}}
CRC_MARK = b"crc_num"
CRC_BYTES = 17
"""The trailer that `save_checkpoint(crc_check=True)` appends."""
# Protobuf keys (field number << 3 | wire type) of the messages in MindSpore's checkpoint.proto.
RECORD = 0x0A
NAME = 0x0A
TENSOR = 0x12
DIMENSION = 0x08
DTYPE = 0x12
CONTENT = 0x1A
VARINT = 0
LENGTH_DELIMITED = 2

Size = Annotated[int, msgspec.Meta(ge=0)]


class HeaderEntry(msgspec.Struct):
    """A tensor in a safetensors header."""

    dtype: str
    shape: tuple[Size, ...]
    data_offsets: tuple[Size, Size]


def index_file(path: Path) -> dict[str, FileTensor]:
    """Return a file's tensors by name. The content decides the format. Raises ProgramError for an invalid file."""
    with path.open("rb") as file:
        head = file.read(64)
        size = path.stat().st_size
        refuse_lfs_pointer(path, head)
        try:
            if head[8:9] == b"{" and int.from_bytes(head[:8], "little") <= MAX_HEADER_BYTES:
                tensors = _index_safetensors(path, file, size)
            elif head.startswith(bytes([RECORD])):
                tensors = _index_ckpt(path, file, size)
            elif len(head) <= 8:
                raise make_truncation_error(path, 9)
            else:
                raise ProgramError(Reason.of("weights_format", path=path, head=repr(head[:16])))
            _check_sizes(tensors)
        except (ValueError, msgspec.DecodeError) as error:
            raise ProgramError(Reason.of("weights_corrupt", path=path, why=error)) from error
    return tensors


def refuse_lfs_pointer(path: Path, head: bytes) -> None:
    """Raise ProgramError if a file that starts with `head` is a Git LFS pointer."""
    if b"version https://git-lfs" in head[:32]:
        raise ProgramError(Reason.of("weights_lfs_pointer", path=path))


def _check_sizes(tensors: dict[str, FileTensor]) -> None:
    for name, tensor in tensors.items():
        if tensor.dtype in ITEM_BYTES and tensor.nbytes != prod(tensor.shape) * ITEM_BYTES[tensor.dtype]:
            raise ValueError(f"{name} has {tensor.nbytes} bytes for {tensor.dtype} of shape {tensor.shape}")


def _index_safetensors(path: Path, file: BinaryIO, size: int) -> dict[str, FileTensor]:
    file.seek(0)
    start = 8 + int.from_bytes(file.read(8), "little")
    if start > size:
        raise make_truncation_error(path, start)
    header = msgspec.json.decode(file.read(start - 8))
    header.pop("__metadata__", None)
    tensors = {}
    expected = start
    for name, entry in msgspec.convert(header, dict[str, HeaderEntry]).items():
        begin, end = entry.data_offsets
        dtype = SAFETENSORS_TYPES.get(entry.dtype, entry.dtype)
        tensors[name] = FileTensor(path, dtype, entry.shape, ((start + begin, end - begin),))
        expected = max(expected, start + end)
    if expected > size:
        raise make_truncation_error(path, expected)
    if expected < size:  # a transfer in text mode inserts bytes and shifts the data
        raise ValueError(f"it has {size} bytes, but its header describes {expected}")
    return tensors


def _index_ckpt(path: Path, file: BinaryIO, size: int) -> dict[str, FileTensor]:
    file.seek(max(0, size - CRC_BYTES))
    if file.read(len(CRC_MARK)) == CRC_MARK:
        size -= CRC_BYTES
    file.seek(0)
    tensors: dict[str, FileTensor] = {}
    for _, record_bytes in _walk_fields(path, file, size):
        name = ""
        for key, length in _walk_fields(path, file, record_bytes):
            if key == NAME:
                name = file.read(length).decode()
            elif key == TENSOR:
                tensor = _index_record(path, file, length)
                earlier = tensors[name].extents if name in tensors else ()
                tensors[name] = replace(tensor, extents=earlier + tensor.extents)
    return tensors


def _index_record(path: Path, file: BinaryIO, length: int) -> FileTensor:
    shape = []
    dtype = ""
    extent = (0, 0)
    for key, value in _walk_fields(path, file, length):
        if key == DIMENSION:
            shape.append(value)
        elif key == DTYPE:
            dtype = file.read(value).decode().lower()
        elif key == CONTENT:
            extent = (file.tell(), value)
    is_scalar = shape == [0] and extent[1] > 0
    return FileTensor(path, dtype, () if is_scalar else tuple(shape), (extent,))


def _walk_fields(path: Path, file: BinaryIO, length: int) -> Iterator[tuple[int, int]]:
    """Yield the key and the integer value or byte length of each protobuf field, with the file at its content."""
    end = file.tell() + length
    while (position := file.tell()) < end:
        key = _read_varint(path, file)
        value = _read_varint(path, file)
        wire_type = key & 7
        following = file.tell() + (value if wire_type == LENGTH_DELIMITED else 0)
        overruns = following > end
        if key == RECORD and overruns and following > path.stat().st_size:
            raise make_truncation_error(path, following)
        is_valid_key = key != 0 and wire_type in (VARINT, LENGTH_DELIMITED)
        if overruns or not is_valid_key:
            raise ValueError(f"invalid record at byte {position}")
        yield key, value
        file.seek(following)


def _read_varint(path: Path, file: BinaryIO) -> int:
    value = 0
    for shift in range(0, 70, 7):
        byte = file.read(1)
        if not byte:
            raise make_truncation_error(path, file.tell() + 1)
        value |= (byte[0] & 0x7F) << shift
        if byte[0] < 0x80:
            return value
    raise ValueError(f"invalid integer before byte {file.tell()}")
