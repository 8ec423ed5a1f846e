"""Streaming encoders for safetensors and for MindSpore's .ckpt format."""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass

from workers.common.storage.checkpoints.index import TensorSpec, build_header
from workers.common.storage.interface import Chunk

# Protobuf wire types.
VARINT = 0
LENGTH_DELIMITED = 2


@dataclass(frozen=True, slots=True)
class LazyTensor:
    """A tensor whose row-major bytes are read on demand. Each chunk is valid until the next is requested."""

    spec: TensorSpec
    read_chunks: Callable[[], Iterator[Chunk]]


def encode_safetensors(tensors: Mapping[str, LazyTensor], metadata: Mapping[str, str]) -> Iterator[Chunk]:
    """Yield the bytes of a safetensors file."""
    header, offsets = build_header({name: tensor.spec for name, tensor in tensors.items()}, metadata)
    yield header
    for name in offsets:
        yield from tensors[name].read_chunks()


def encode_ckpt(tensors: Mapping[str, LazyTensor]) -> Iterator[Chunk]:
    """Yield the bytes of a .ckpt file, with one record per chunk. MindSpore joins consecutive records of one name.

    The protobuf schema is Checkpoint {1: repeated Value {1: name, 2: Tensor {1: repeated dims, 2: type, 3: bytes}}}.
    """
    for name, tensor in sorted(tensors.items()):
        dtype = tensor.spec.dtype.capitalize().replace("Uint", "UInt").replace("Bfloat", "BFloat")
        dims = b"".join(_encode_varint(1 << 3 | VARINT) + _encode_varint(size) for size in tensor.spec.shape)
        for chunk in tensor.read_chunks():
            fields = dims + _encode_field(2, dtype.encode()) + _encode_field(3, b"", len(chunk))
            value = _encode_field(1, name.encode()) + _encode_field(2, fields, len(chunk))
            yield _encode_field(1, value, len(chunk))
            yield chunk


def _encode_field(number: int, content: bytes, following: int = 0) -> bytes:
    """Encode a length-delimited field, except for its last `following` bytes."""
    return _encode_varint(number << 3 | LENGTH_DELIMITED) + _encode_varint(len(content) + following) + content


def _encode_varint(number: int) -> bytes:
    high, low = divmod(number, 0x80)
    if not high:
        return bytes([low])
    return bytes([low | 0x80]) + _encode_varint(high)
