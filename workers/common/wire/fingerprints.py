"""The stored form of a step's fingerprint. Databases keep it, so fields may only be appended."""

import base64
import struct
import zlib
from collections.abc import Iterable

import msgspec

ITEM = struct.Struct("<I")
"""One entry of a fingerprint's `losses`, `blocks` or `contributions`."""


class RankAssignment(msgspec.Struct, frozen=True, array_like=True):
    """What one rank computes: micro-batches [begin, end) of an entry in `FingerprintSchema.partitions`."""

    host: int
    begin: int
    end: int
    partition: int


class FingerprintSchema(msgspec.Struct, frozen=True, array_like=True):
    """The meaning of the entries in a generation's fingerprints."""

    generation: int
    blocks: tuple[str, ...]
    ranks: tuple[RankAssignment, ...]
    partitions: tuple[bytes, ...]
    """The packed names of gradient slots."""
    initial_weights: int | None
    """Their digest, if the generation computed step 1."""


class Fingerprint(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The digests of one step. Only `contributions` and `schema` depend on the layout."""

    gradients: int
    """63 bits over all reduced gradients."""
    losses: bytes
    """Each micro-batch's mean loss in float32."""
    blocks: bytes
    """A digest of each block's reduced gradients."""
    contributions: bytes
    """A digest of each rank's input to the all-reduce."""
    schema: FingerprintSchema | None = None
    """Present in the first step of each generation."""
    is_from_device: bool = False
    """Whether an NPU has computed the digests, which cannot be compared with those of a host."""

    @property
    def has_details(self) -> bool:
        """Whether this is not a result of `drop_details`."""
        return bool(self.losses or self.blocks or self.contributions)

    def drop_details(self) -> "Fingerprint":
        """Return the part whose size does not depend on the job."""
        schema = self.schema and FingerprintSchema(self.schema.generation, (), (), (), self.schema.initial_weights)
        return Fingerprint(self.gradients, b"", b"", b"", schema, self.is_from_device)

    def to_text(self) -> str:
        """Return the form that records and databases hold."""
        fields = msgspec.structs.astuple(self)
        return base64.b64encode(msgspec.msgpack.encode(fields if self.is_from_device else fields[:-1])).decode()

    @classmethod
    def from_text(cls, text: str) -> "Fingerprint":
        """Parse the result of `to_text`."""
        return msgspec.msgpack.decode(base64.b64decode(text), type=cls)

    def contradicts(self, other: "Fingerprint") -> bool:
        """Return whether two results of a step are known to have different gradients."""
        return self.is_from_device == other.is_from_device and self.gradients != other.gradients

    def list_losses(self) -> list[float]:
        """Return each micro-batch's loss."""
        return [loss for (loss,) in struct.iter_unpack("<f", self.losses)]


def list_digest_changes(texts: Iterable[str], *, is_from_device: bool) -> list[str]:
    """Describe why stored fingerprints cannot be compared with new ones, if any of them has the other origin."""
    if all(Fingerprint.from_text(text).is_from_device == is_from_device for text in texts):
        return []
    return ["fingerprints host → NPU" if is_from_device else "fingerprints NPU → host"]


def pack_digests(digests: Iterable[int]) -> bytes:
    """Concatenate the low bits of digests."""
    low_bits = [digest & 0xFFFFFFFF for digest in digests]
    return struct.pack(f"<{len(low_bits)}I", *low_bits)


def list_unequal(one: bytes, other: bytes) -> list[int]:
    """Return the indices of the entries that both have, with different values."""
    pairs = zip(ITEM.iter_unpack(one), ITEM.iter_unpack(other), strict=False)
    return [index for index, (first, second) in enumerate(pairs) if first != second]


def pack_names(names: Iterable[str]) -> bytes:
    """Compress a set of tensor names."""
    return zlib.compress(msgspec.msgpack.encode(sorted(names)))


def unpack_names(data: bytes) -> list[str]:
    """Return the names that `pack_names` got."""
    return msgspec.msgpack.decode(zlib.decompress(data), type=list[str])
