"""Resolution of `Program.weights` (files, shard indexes and folders) into one tensor index."""

import json
from collections.abc import Iterable, Iterator
from pathlib import Path

import msgspec

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.weights.pretrained.formats import index_file, refuse_lfs_pointer
from workers.weights.pretrained.fp8 import apply_scales
from workers.weights.pretrained.tensors import FileTensor

FOLDER_PATTERNS = (
    "model.safetensors",
    "weights.safetensors",
    "model.safetensors.index.json",
    "*.safetensors.index.json",
    "*.safetensors",
    "weights.ckpt",
    "*.ckpt.index.json",
    "*.ckpt",
)
"""The first pattern that matches selects a folder's files."""


class ShardIndex(msgspec.Struct):
    """The index of a sharded Hugging Face checkpoint."""

    weight_map: dict[str, str]


def index_weights(paths: Iterable[Path]) -> dict[str, FileTensor]:
    """Return all tensors by name. Raises ProgramError for an unreadable file or a name that occurs twice."""
    tensors: dict[str, FileTensor] = {}
    try:
        for name, tensor in (item for path in paths for item in _list_tensors(path)):
            if tensors.setdefault(name, tensor) != tensor:
                first = tensors[name].path
                second = tensor.path
                raise ProgramError(Reason.of("weights_duplicate", name=name, first=first, second=second))
        return apply_scales(tensors)
    except PermissionError as error:  # safetensors creates files that only their owner can read
        raise ProgramError(Reason.of("weights_denied", path=error.filename)) from error
    except OSError as error:
        raise ProgramError(Reason.of("weights_unreadable", path=error.filename, why=error.strerror)) from error


def has_safetensors(folder: Path) -> bool:
    """Return whether a folder has safetensors weights. An index may be present without its shards."""
    if any(folder.glob("[!.]*.safetensors")):
        return True
    indexes = [*folder.glob("[!.]*.safetensors.index.json")]
    if not (indexes and any(folder.rglob("*.safetensors"))):
        return False
    return any((folder / shard).is_file() for index in indexes for shard in set(read_shard_index(index).values()))


def _list_tensors(path: Path) -> Iterator[tuple[str, FileTensor]]:
    files = _select_files(path) if path.is_dir() else [path]
    for file in files:
        if file.suffix.lower() != ".json":
            yield from index_file(file).items()
            continue
        shards = read_shard_index(file)
        for shard in sorted(set(shards.values())):
            for name, tensor in index_file(file.parent / shard).items():
                if shards.get(name, shard) == shard:  # the index may select another shard's copy
                    yield name, tensor


def _select_files(folder: Path) -> list[Path]:
    # macOS writes a hidden "._" file next to each file that it copies to a foreign file system.
    files = sorted(path for path in folder.iterdir() if not path.name.startswith(".") and not path.is_dir())
    for pattern in FOLDER_PATTERNS:
        if found := [path for path in files if Path(path.name.lower()).match(pattern)]:
            return found
    raise ProgramError(Reason.of("weights_no_files", path=folder))


def read_shard_index(path: Path) -> dict[str, str]:
    """Return the file of each tensor. Raises ProgramError for an invalid index."""
    data = path.read_bytes()
    refuse_lfs_pointer(path, data)
    try:
        return msgspec.convert(json.loads(data), ShardIndex).weight_map
    except (ValueError, msgspec.DecodeError) as error:
        raise ProgramError(Reason.of("weights_index", path=path, why=error)) from error
