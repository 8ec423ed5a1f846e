"""Copies of a base's weights that surround the language model: a vision encoder, or multi-token prediction layers.

They are not trained, but a complete export needs them. Ranks store each tensor once per job, followed by its checksum.
"""

import random
from collections.abc import Collection, Iterator, Mapping
from functools import partial
from pathlib import Path

import xxhash

from workers.common.errors import CorruptFile, ProgramError
from workers.common.messages.reason import Reason
from workers.common.storage.checkpoints import lineage
from workers.common.storage.checkpoints.index import StoredTensor, TensorSpec
from workers.common.storage.interface import Chunk, Storage
from workers.common.wire.progress import STARTUP
from workers.weights.formats import LazyTensor
from workers.weights.pretrained.files import index_weights
from workers.weights.pretrained.tensors import STORAGE_TYPES, FileTensor
from workers.weights.reading import open_tensor

CHECKSUM_BYTES = 16


def select_copies(
    stored: Mapping[str, FileTensor], prefixes: tuple[str, ...], names: Collection[str]
) -> dict[str, TensorSpec]:
    """Return the base's tensors with these prefixes, except those that the export already has, `names`."""
    copies = {name: tensor for name, tensor in stored.items() if name.startswith(prefixes) and name not in names}
    for name, tensor in copies.items():
        if tensor.dtype not in STORAGE_TYPES:
            dtypes = {"found": tensor.dtype, "expected": "bfloat16"}
            raise ProgramError(Reason.of("weights_dtype", name=name, path=tensor.path, **dtypes))
    return {name: TensorSpec(tensor.dtype, tensor.shape) for name, tensor in copies.items()}


def store_copies(storage: Storage, job: str, folder: Path, specs: Mapping[str, TensorSpec]) -> None:
    """Copy these tensors of the base to the storage, except those that are already there."""
    if not specs:
        return
    tensors = index_weights([folder])
    with STARTUP.track("loading", sum(spec.nbytes for spec in specs.values())):
        # Ranks that start together take different orders, and so share the work.
        for name in random.SystemRandom().sample(list(specs), len(specs)):
            key = _get_key(job, name)
            if storage.size(key) is None:
                storage.put_stream(key, _append_checksum(tensors[name].read_chunks()))


def open_copies(storage: Storage, job: str, specs: Mapping[str, TensorSpec]) -> dict[str, LazyTensor]:
    """Return the stored copies. Reading a missing or damaged one raises CorruptFile."""
    return {
        name: LazyTensor(spec, partial(_read_copy, storage, _get_key(job, name), spec)) for name, spec in specs.items()
    }


def _append_checksum(chunks: Iterator[Chunk]) -> Iterator[Chunk]:
    checksum = xxhash.xxh3_128()
    for chunk in chunks:
        checksum.update(chunk)
        yield chunk
        STARTUP.advance("loading", len(chunk))
    yield checksum.digest()


def _read_copy(storage: Storage, key: str, spec: TensorSpec) -> Iterator[Chunk]:
    if storage.size(key) != spec.nbytes + CHECKSUM_BYTES:
        raise CorruptFile(Reason.of("export_copy_lost", key=key))
    checksum = memoryview(bytearray(CHECKSUM_BYTES))
    storage.read_into(key, spec.nbytes, checksum)
    return open_tensor(storage, StoredTensor(spec, key, 0, checksum.hex())).read_chunks()


def _get_key(job: str, name: str) -> str:
    return f"{lineage.folder(job)}/base/{xxhash.xxh3_128_hexdigest(name.encode())}"
