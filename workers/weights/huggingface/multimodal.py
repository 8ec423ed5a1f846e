"""Copies of the weights that surround the language model of a multimodal base, such as its vision encoder.

They are not trained, but a complete export needs them. Ranks store each tensor once per job, followed by its checksum.
"""

import random
from collections.abc import Collection, Iterator, Mapping
from functools import partial
from pathlib import Path

import xxhash

from workers.common.errors import CorruptFile
from workers.common.messages.reason import Reason
from workers.common.storage import lineage
from workers.common.storage.index import StoredTensor, TensorSpec
from workers.common.storage.interface import Chunk, Storage
from workers.common.wire.progress import STARTUP
from workers.weights.formats import LazyTensor
from workers.weights.pretrained.files import index_weights
from workers.weights.reading import open_tensor

LANGUAGE_MODEL = "model.language_model."
COPIED_PREFIXES = ("model.visual.", "mtp.")
"""Qwen's vision encoder and multi-token prediction head."""
CHECKSUM_BYTES = 16


def is_multimodal(names: Collection[str]) -> bool:
    """Return whether weights have the names of a language model inside a multimodal model."""
    return any(name.startswith(LANGUAGE_MODEL) for name in names)


def find_copied_tensors(folder: Path, names: Collection[str]) -> dict[str, TensorSpec]:
    """Return the base's tensors that an export needs besides the program's weights, `names`."""
    if not is_multimodal(names) or not any(folder.glob("[!.]*.safetensors")):
        return {}
    return {
        name: TensorSpec(tensor.dtype, tensor.shape)
        for name, tensor in index_weights([folder]).items()
        if name.startswith(COPIED_PREFIXES) and name not in names
    }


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
