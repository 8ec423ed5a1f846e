"""Validation of the objects by which an isolated job steers the controller: its manifests and its end record."""

import json
import re
from typing import Annotated, Literal

import msgspec

from workers.common.errors import StorageRefused
from workers.common.messages.reason import Reason
from workers.common.storage.checkpoints.index import DTYPES, TensorSpec
from workers.common.storage.checkpoints.lineage import folder, result_key
from workers.common.wire.reports import Best, Record, Result
from workers.common.wire.untrusted import check_fields, check_records

Size = Annotated[int, msgspec.Meta(ge=0, lt=1 << 62)]
Count = Annotated[int, msgspec.Meta(ge=0, lt=1 << 31)]


class _Tensor(msgspec.Struct):
    dtype: str
    shape: Annotated[tuple[Size, ...], msgspec.Meta(max_length=64)]
    offset: Size
    xxh3: str


class _Piece(msgspec.Struct):
    key: str
    size: Size
    tensors: dict[str, _Tensor]


class _Monitor(msgspec.Struct, frozen=True):
    best: Best | None = None


class _History(msgspec.Struct, frozen=True):
    restore_points: tuple[Count, ...] = ()


class _Head(msgspec.Struct):
    records: tuple[Record, ...] = ()
    pins: tuple[tuple[Count, str], ...] = ()
    pinned: tuple[Count, ...] = ()
    monitor: _Monitor = _Monitor()
    history: _History = _History()


class _Manifest(msgspec.Struct):
    kind: Literal["checkpoint"]
    job: str
    step: Count
    generation: Count
    head: _Head
    pieces: list[_Piece]


def check_object(job: str, key: str, data: bytes) -> None:
    """Raise StorageRefused unless `data` is a valid end record or manifest, as its key requires."""
    try:
        if key == result_key(job):
            check_fields(msgspec.convert(json.loads(data), Result))
        else:
            _check_manifest(job, msgspec.convert(json.loads(data), _Manifest))
    except (msgspec.DecodeError, ValueError, TypeError, RecursionError) as error:
        raise StorageRefused(Reason.of("invalid_manifest", key=key, why=ascii(str(error)[:300]))) from error


def _check_manifest(job: str, manifest: _Manifest) -> None:
    """The service reads and copies the files with its own rights, so they must be the job's."""
    own = re.compile(rf"{re.escape(folder(job))}/(saves/[\w-]+|frozen)/\w[\w.-]*")
    keys = {piece.key for piece in manifest.pieces}
    if manifest.job != job or len(keys) < len(manifest.pieces) or not all(map(own.fullmatch, keys)):
        raise ValueError("it names another job's files, or one file twice")
    check_records(manifest.head.records)
    for piece in manifest.pieces:
        if any(each.dtype not in DTYPES for each in piece.tensors.values()):
            raise ValueError(f"{piece.key} has an unknown dtype")
        if sum(TensorSpec(each.dtype, each.shape).nbytes for each in piece.tensors.values()) > piece.size:
            raise ValueError(f"the tensors of {piece.key} exceed its size")
