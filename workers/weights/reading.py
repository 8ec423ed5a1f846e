"""Consolidation of checkpoint shards into one safetensors file per cell, without loading MindSpore."""

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

import msgspec

from workers.errors import ExportError, StorageError
from workers.messages.reason import Reason
from workers.storage.folder import Storage
from workers.storage.lineage import Broken, Checkpoint, Json
from workers.storage.tensors import RawTensor, concatenate, pack_raw, unpack_raw
from workers.storage.verifying import read_pieces
from workers.weights.index import Origin, Origins, WeightIndex
from workers.weights.legacy import infer_program_index, infer_script_index


@dataclass(frozen=True, slots=True)
class Weights:
    """The weights of one checkpoint."""

    index: WeightIndex
    tensors: Mapping[str, RawTensor]
    metadata: Mapping[str, str]

    def serialize(self, origins: Origins) -> bytes:
        """Return one cell of the index as safetensors."""
        parameters = defaultdict[str, dict[str, Origin]](dict)
        for key, origin in origins.items():
            parameters[origin.name][key] = origin
        return pack_raw({name: self._merge(name, parts) for name, parts in parameters.items()}, self.metadata)

    def serialize_all(self) -> Iterator[tuple[str, bytes]]:
        """Yield the name, without suffix, and the content of each file of an export."""
        yield "weights", self.serialize(self.index.networks[self.index.main])
        if self.index.loss:
            yield "loss", self.serialize(self.index.loss)
        for number, network in enumerate(self.index.networks):
            if number != self.index.main:
                yield f"networks/{number}", self.serialize(network)

    def save(self, folder: Path) -> None:
        """Write the files of an export to a folder, as safetensors."""
        for name, data in self.serialize_all():
            path = folder / f"{name}.safetensors"
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(data)

    def _merge(self, name: str, parts: Origins) -> RawTensor:
        """Return a whole parameter. A tied one may be stored both whole and in slices."""
        copies = [self.tensors[key] for key, origin in parts.items() if origin.slice is None]
        if slices := {key: origin.slice for key, origin in parts.items() if origin.slice is not None}:
            keys = sorted(slices, key=lambda key: slices[key].offset)
            copies.append(concatenate([self.tensors[key] for key in keys], slices[keys[0]].axis))
            if copies[-1].shape != slices[keys[0]].shape:
                raise ExportError(Reason.of("export_missing_slices", name=name))
        for copy in copies[1:]:
            _check_equal(name, copies[0], copy)
        return copies[0]


def read_weights(storage: Storage, checkpoint: Checkpoint, *, raw: bool = False) -> Weights:
    """Read a checkpoint's weights; with `raw`, under their keys in the checkpoint and without merging slices.

    Raises StorageError if a shard is unreadable, and ExportError if the user's parameters cannot be reconstructed.
    """
    manifest = checkpoint.manifest
    index = _read_raw_index(manifest) if raw else _read_index(manifest)
    wanted = {key for origins in (*index.networks, index.loss) for key in origins}
    tensors: dict[str, RawTensor] = {}
    for key, tensor in _read_tensors(storage, checkpoint, wanted):
        # Earlier releases stored a replicated tensor once per rank.
        if tensors.setdefault(key, tensor) is not tensor and not raw:
            _check_equal(key, tensors[key], tensor)
    return Weights(index, tensors, {"job": manifest["job"], "step": str(checkpoint.step)})


def _read_tensors(storage: Storage, checkpoint: Checkpoint, keys: Collection[str]) -> Iterator[tuple[str, RawTensor]]:
    for shard in read_pieces(storage, checkpoint):
        if isinstance(shard, Broken):
            raise StorageError(Reason.of("heard_unreadable_weights", why=shard.why))
        yield from ((key, tensor) for key, tensor in unpack_raw(shard).items() if key in keys)


def _check_equal(name: str, first: RawTensor, second: RawTensor) -> None:
    if first != second:
        raise ExportError(Reason.of("export_diverged_copies", name=name))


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
    loss = {key: origin for key, origin in origins.items() if origin.cell == "loss"}
    return WeightIndex(({key: origin for key, origin in origins.items() if key not in loss},), loss=loss)


def _read_raw_index(manifest: Json) -> WeightIndex:
    # Optimizer state and other state have a prefix that ends in a slash, but the user's names may contain one too.
    keys = [key for key in _read_shapes(manifest) if "/" not in key]
    keys += [key for key in _read_origins(manifest) if not key.startswith("extra/")]
    return WeightIndex(({key: Origin(key) for key in keys},))


def _read_origins(manifest: Json) -> Origins:
    stored = {key: origin for shard in manifest["pieces"] for key, origin in shard.get("origins", {}).items()}
    return msgspec.convert(stored, dict[str, Origin])


def _read_shapes(manifest: Json) -> dict[str, tuple[int, ...]]:
    return {key: tuple(entry["shape"]) for shard in manifest["pieces"] for key, entry in shard["tensors"].items()}
