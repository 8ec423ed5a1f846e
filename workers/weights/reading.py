"""Streaming consolidation of checkpoint shards into one weight file per cell, without loading MindSpore."""

import hashlib
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import CancelledError, wait
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache, partial
from itertools import filterfalse
from math import prod
from pathlib import Path
from threading import Event

import msgspec
import numpy as np
import xxhash
from numpy.typing import NDArray

from workers.common.errors import ExportError, StorageError
from workers.common.messages.reason import Json, Reason
from workers.common.storage.checkpoints.index import StoredTensor, TensorReader, TensorSpec, locate_tensors
from workers.common.storage.checkpoints.lineage import Checkpoint, is_workspace_piece
from workers.common.storage.interface import CHUNK_BYTES, Chunk, Storage
from workers.common.storage.threads import DaemonExecutor
from workers.numerics.averaging import DECAY_KEY, find_averages
from workers.numerics.state import encode_hash_prefix
from workers.numerics.upcasting import HALF_TYPES, upcast
from workers.weights.dtypes import ExportDtype, cast_tensor, cast_weights
from workers.weights.formats import LazyTensor, encode_ckpt, encode_safetensors
from workers.weights.index import Origin, Origins, WeightIndex
from workers.weights.legacy import infer_program_index, infer_script_index


@dataclass(frozen=True, slots=True)
class Weights:
    """The weights of one checkpoint, read on demand."""

    storage: Storage
    index: WeightIndex
    tensors: Mapping[str, StoredTensor]
    metadata: Mapping[str, str]
    half_stored: Collection[StoredTensor] = ()
    """The tensors that are stored in 16 bits, and read as float32."""

    def list_files(self) -> dict[str, Origins]:
        """Return the cell behind each file of an export, by file name without suffix."""
        index = self.index
        files = {"weights": index.networks[index.main]} | ({"loss": index.loss} if index.loss else {})
        return files | {f"networks/{at}": network for at, network in enumerate(index.networks) if at != index.main}

    def open_key(self, key: str) -> LazyTensor:
        """Return a tensor of the checkpoint in its parameter's dtype."""
        stored = open_tensor(self.storage, self.tensors[key])
        return cast_tensor(stored, "float32") if self.tensors[key] in self.half_stored else stored

    def open_cell(self, origins: Origins) -> dict[str, LazyTensor]:
        """Return one cell's whole parameters by name."""
        parameters: defaultdict[str, dict[str, Origin]] = defaultdict(dict)
        matrices: dict[str, LazyTensor] = {}
        for key, origin in origins.items():
            if origin.stack:
                matrices |= self._split(key, origin)
            else:
                parameters[origin.name][key] = origin
        return {name: self._merge(name, parts) for name, parts in parameters.items()} | matrices

    def encode(self, origins: Origins, *, ckpt: bool = False, dtype: ExportDtype | None = None) -> Iterator[Chunk]:
        """Return the chunks of one cell's safetensors or .ckpt file. Each is valid until the next is requested."""
        tensors = cast_weights(self.open_cell(origins), dtype)
        return explain_errors(encode_ckpt(tensors) if ckpt else encode_safetensors(tensors, self.metadata))

    def save(self, folder: Path, *, ckpt: bool = False) -> None:
        """Write the files of an export to a folder."""
        suffix = "ckpt" if ckpt else "safetensors"
        cells = self.list_files()
        write_files(folder, {f"{name}.{suffix}": self.encode(origins, ckpt=ckpt) for name, origins in cells.items()})

    def _split(self, key: str, origin: Origin) -> dict[str, LazyTensor]:
        """Return the matrices of a stack by name. They can be read in any order."""
        stack = self.tensors[key]
        spec = TensorSpec(stack.spec.dtype, origin.split_shape(stack.spec.shape))
        locate = cache(partial(_locate_matrices, self.storage, stack, spec))

        def open_matrix(index: int) -> LazyTensor:
            stored = LazyTensor(spec, lambda: open_tensor(self.storage, locate()[index]).read_chunks())
            return cast_tensor(stored, "float32") if stack in self.half_stored else stored

        return {name: open_matrix(index) for index, name in enumerate(origin.names)}

    def _merge(self, name: str, parts: Origins) -> LazyTensor:
        """Return a whole parameter. A tied one may be stored both whole and in slices."""
        copies = [self.open_key(key) for key, origin in parts.items() if origin.slice is None]
        if slices := {key: origin.slice for key, origin in parts.items() if origin.slice is not None}:
            keys = sorted(slices, key=lambda key: slices[key].offset)
            stored = [self.tensors[key] for key in keys]
            copies.append(concatenate(self.storage, stored, slices[keys[0]].axis, self.half_stored))
            if copies[-1].spec.shape != slices[keys[0]].shape:
                raise ExportError(Reason.of("export_missing_slices", name=name))
        check_equal(name, copies)
        shape = next(iter(parts.values())).shape
        return LazyTensor(TensorSpec(copies[0].spec.dtype, shape), copies[0].read_chunks) if shape else copies[0]


def read_weights(storage: Storage, checkpoint: Checkpoint, *, raw: bool = False) -> Weights:
    """Open the weights of a verified checkpoint; with `raw`, under their stored keys and without merging slices.

    A moving average replaces its weight. With `raw`, both are present.
    Raises StorageError if a shard is unreadable, and ExportError if the user's parameters cannot be reconstructed.
    """
    manifest = checkpoint.manifest
    index = _read_raw_index(manifest) if raw else _read_index(manifest)
    averages = {} if raw else find_averages(manifest["head"], _read_shapes(manifest))
    wanted = {averages.get(key, key): key for origins in (*index.networks, index.loss) for key in origins}
    tensors: dict[str, StoredTensor] = {}
    for piece in filterfalse(is_workspace_piece, manifest["pieces"]):
        for stored_key, tensor in locate_tensors(storage, piece).items():
            if (key := wanted.get(stored_key)) is None:
                continue
            is_duplicate = tensors.setdefault(key, tensor) is not tensor
            if is_duplicate and not raw:  # earlier releases stored a replicated tensor once per rank
                check_equal(key, [open_tensor(storage, tensors[key]), open_tensor(storage, tensor)])
    marked = {key for key, origin in _read_origins(manifest).items() if origin.is_compact}
    half_stored = {tensor for key, tensor in tensors.items() if key in marked and tensor.spec.dtype in HALF_TYPES}
    decay = {DECAY_KEY: str(manifest["head"][DECAY_KEY])} if averages else {}
    return Weights(storage, index, tensors, _describe_origin(checkpoint) | decay, half_stored)


def _describe_origin(checkpoint: Checkpoint) -> dict[str, str]:
    """Return the metadata of a safetensors file. Scripts and earlier releases stored no step counts."""
    counts = checkpoint.manifest["head"].get("step_counts", {})
    origin = {"job": checkpoint.manifest["job"], "step": str(checkpoint.step)}
    return origin | {f"steps_{name}": str(count) for name, count in counts.items()}


def measure_weights(checkpoint: Checkpoint) -> int:
    """Return an upper bound on the bytes of tensor data in any weight file of a checkpoint."""
    tensors = {key: entry for shard in checkpoint.manifest["pieces"] for key, entry in shard["tensors"].items()}
    origins = _read_origins(checkpoint.manifest)
    dtypes = {key: item["dtype"] for key, item in tensors.items() if key in origins or not key.startswith("optimizer/")}
    dtypes |= {key: "float32" for key, origin in origins.items() if origin.is_compact}
    return sum(TensorSpec(dtype, tuple(tensors[key]["shape"])).nbytes for key, dtype in dtypes.items())


def hash_weights(storage: Storage, checkpoint: Checkpoint, is_cancelled: Callable[[], bool] = lambda: False) -> str:
    """Return the `weights_sha256` of a program's checkpoint. Raises CancelledError once `is_cancelled` is true."""
    hasher = hashlib.sha256()
    weights = read_weights(storage, checkpoint, raw=True)
    for key in sorted(weights.tensors):
        tensor = weights.open_key(key)
        hasher.update(encode_hash_prefix(key, tensor.spec.dtype, tensor.spec.shape))
        for chunk in explain_errors(tensor.read_chunks()):
            if is_cancelled():
                raise CancelledError
            hasher.update(chunk)
    return hasher.hexdigest()


@contextmanager
def hashing_weights(storage: Storage, checkpoint: Checkpoint) -> Iterator[Callable[[], str]]:
    """Run `hash_weights` in a thread until the block ends. Yield a function that waits for its result."""
    has_ended = Event()
    digest = DaemonExecutor().submit(hash_weights, storage, checkpoint, has_ended.is_set)
    try:
        yield digest.result
    finally:
        has_ended.set()
        wait([digest])


def write_files(folder: Path, files: Mapping[str, Iterable[Chunk]]) -> None:
    """Stream files into a folder."""
    for name, chunks in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        with (folder / name).open("wb") as file:
            file.writelines(chunks)


def explain_errors(chunks: Iterator[Chunk]) -> Iterator[Chunk]:
    """Yield the chunks, and add a remedy to storage errors."""
    try:
        yield from chunks
    except StorageError as error:
        raise StorageError(Reason.of("heard_unreadable_weights", why=error)) from error


def list_weight_names(checkpoint: Checkpoint) -> set[str]:
    """Return the names of the main network's weights, without opening a shard."""
    index = _read_index(checkpoint.manifest)
    return {name for origin in index.networks[index.main].values() for name in origin.names}


def _read_index(manifest: Json) -> WeightIndex:
    head = manifest["head"]
    if head.get("networks"):
        networks = tuple({key: Origin(name) for name, key in network.items()} for network in head["networks"])
        return WeightIndex(networks, head["main_network"])
    if "trainings" in head:
        return infer_script_index(_read_shapes(manifest), uses_model=bool(head["trainings"]))
    if not all("origins" in shard for shard in manifest["pieces"]):
        return infer_program_index(_read_shapes(manifest))
    origins = _read_origins(manifest)
    network = {key: origin for key, origin in origins.items() if origin.cell == "network"}
    return WeightIndex((network,), loss={key: origin for key, origin in origins.items() if origin.cell == "loss"})


def _read_raw_index(manifest: Json) -> WeightIndex:
    # Optimizer state and other state have a prefix that ends in a slash, but the user's names may contain one too.
    keys = [key for key in _read_shapes(manifest) if "/" not in key]
    keys += [key for key in _read_origins(manifest) if not key.startswith("extra/")]
    keys += find_averages(manifest["head"], _read_shapes(manifest)).values()
    return WeightIndex(({key: Origin(key) for key in keys},))


def _read_origins(manifest: Json) -> Origins:
    stored = {key: origin for shard in manifest["pieces"] for key, origin in shard.get("origins", {}).items()}
    return msgspec.convert(stored, dict[str, Origin])


def _read_shapes(manifest: Json) -> dict[str, tuple[int, ...]]:
    return {key: tuple(entry["shape"]) for shard in manifest["pieces"] for key, entry in shard["tensors"].items()}


def open_tensor(storage: Storage, tensor: StoredTensor) -> LazyTensor:
    """Return a tensor as it is stored."""
    return LazyTensor(tensor.spec, lambda: TensorReader(storage, tensor).read_chunks(tensor.spec.nbytes))


def _locate_matrices(storage: Storage, stack: StoredTensor, spec: TensorSpec) -> list[StoredTensor]:
    """Read a whole stack, since only that has a checksum, and return its matrices with checksums of their own."""
    reader = TensorReader(storage, stack)
    matrices = []
    for start in range(0, stack.spec.nbytes, spec.nbytes):
        hasher = xxhash.xxh3_128()
        for chunk in reader.read_chunks(spec.nbytes):
            hasher.update(chunk)
        matrices.append(StoredTensor(spec, stack.key, stack.offset + start, hasher.hexdigest()))
    return matrices


def concatenate(
    storage: Storage, slices: Sequence[StoredTensor], axis: int, half_stored: Collection[StoredTensor] = ()
) -> LazyTensor:
    """Return the concatenation of tensors along an axis. They have one dtype once those in `half_stored` are upcast."""
    first = slices[0].spec
    shape = (*first.shape[:axis], sum(item.spec.shape[axis] for item in slices), *first.shape[axis + 1 :])
    spec = TensorSpec("float32" if slices[0] in half_stored else first.dtype, shape)
    return LazyTensor(spec, partial(_interleave_rows, storage, slices, prod(shape[:axis]), spec.dtype))


def check_equal(name: str, copies: Sequence[LazyTensor]) -> None:
    """Raise ExportError if the copies of a parameter differ."""
    if len(copies) > 1 and len({(copy.spec, _hash_values(copy)) for copy in copies}) > 1:
        raise ExportError(Reason.of("export_diverged_copies", name=name))


def _interleave_rows(storage: Storage, slices: Sequence[StoredTensor], rows: int, dtype: str) -> Iterator[Chunk]:
    """Yield the first row of every slice, then the second, and so on."""
    sources = [(TensorReader(storage, item), item.spec) for item in slices if item.spec.nbytes]
    if not sources:
        return
    batch = max(1, CHUNK_BYTES // sum(spec.nbytes // rows for _, spec in sources))
    for begin in range(0, rows, batch):
        if batch == 1:  # a row may be larger than a chunk
            for reader, spec in sources:
                for chunk in reader.read_chunks(spec.nbytes // rows):
                    yield _upcast_bytes(np.frombuffer(chunk, np.uint8), spec.dtype, dtype).data
            continue
        blocks = []
        for reader, spec in sources:
            block = np.empty((min(batch, rows - begin), spec.nbytes // rows), np.uint8)
            reader.read_into(block.ravel().data)
            blocks.append(_upcast_bytes(block, spec.dtype, dtype))
        yield np.concatenate(blocks, 1).ravel().data


def _upcast_bytes(data: NDArray[np.uint8], stored: str, dtype: str) -> NDArray[np.uint8]:
    is_upcast = stored in HALF_TYPES and dtype == "float32"
    return upcast(data.view(np.uint16), stored).view(np.uint8) if is_upcast else data


def _hash_values(tensor: LazyTensor) -> bytes:
    hasher = xxhash.xxh3_128()
    for chunk in tensor.read_chunks():
        hasher.update(chunk)
    return hasher.digest()
