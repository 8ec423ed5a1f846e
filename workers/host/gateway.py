"""The storage gateway, through which a rank reaches only its job's objects (workers/common/storage/gateway.py)."""

import re
import socket
import threading
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import nullcontext, suppress
from itertools import chain, islice
from pathlib import Path
from typing import Any

import msgspec

from workers.common.errors import StorageError, StorageRefused
from workers.common.jobfolder import bundle
from workers.common.messages.reason import Reason
from workers.common.storage.artifacts.fingerprints import fingerprints_folder
from workers.common.storage.artifacts.replays import report_key
from workers.common.storage.artifacts.rollouts import rewards_folder
from workers.common.storage.artifacts.schemas import check_object
from workers.common.storage.artifacts.uploads import data_key
from workers.common.storage.checkpoints.lineage import first_run_folder, folder, retired_key, skip_unknown_numbers
from workers.common.storage.checkpoints.lineage import key as entry_key
from workers.common.storage.gateway import (
    LOCAL,
    MAX_PARSED_BYTES,
    REMOTE,
    GatewayRequest,
    Reply,
    receive_chunks,
    send_chunks,
    shorten_address,
)
from workers.common.storage.interface import CHUNK_BYTES, Chunk, Storage
from workers.common.wire.protocol import Work

READS = frozenset({"read", "read_prefix", "read_stream", "size", "digest"})
LISTINGS = frozenset({"list", "scan"})
WRITES = frozenset({"put", "put_stream", "replace", "upload", "copy", "delete", "delete_tree", "sweep_staging"})
NAME = re.compile(r"([^./\0][^/\0]{0,199}(/|\Z)){1,10}")
"""A key below a job's prefix."""
RESERVED = re.compile(r"(fingerprints|replays|replay\.msgpack|lineage|result\.json)(/|\Z)")
CHECKED = re.compile(r"jobs/[^/]+/(lineage/([0-9]{8})|result)\.json")
"""Of the reserved keys, a job can only add these, with valid content."""
STREAMED = re.compile(r"jobs/[^/]+/(saves|frozen|base|resume|calls|conformance/evidence|workspace/(blobs|first-run))/")
"""Only these objects may exceed MAX_PARSED_BYTES."""
LARGE_UPLOAD_BYTES = 128 << 30
"""Larger uploads need larger buffers, so they run one at a time."""
MAX_CONNECTIONS = 64


def is_allowed(work: Work, method: str, key: str) -> bool:
    """Return whether a job may call a Storage method on a key."""
    if key in (bundle.key(work.code), *map(data_key, work.data.values())):
        return method in READS
    if work.replay_of and key == report_key(work.replay_of, work.job):
        return method in ("read", "replace")
    recorded = (f"{locate(work.replay_of)}/" for locate in (fingerprints_folder, rewards_folder) if work.replay_of)
    if key.startswith(tuple(recorded)):
        return method in ("read", "list") and bool(NAME.fullmatch(key))
    if work.replay_of and f"{key}/".startswith(f"{first_run_folder(work.replay_of)}/"):
        return method in READS | {"list"} and bool(NAME.fullmatch(key))
    name = key.removeprefix(f"{folder(work.job)}/")
    is_in_job_folder = name != key
    if not is_in_job_folder or not NAME.fullmatch(name):
        return False
    if re.match(r"files(/|\Z)", name):  # a script may have left links there before it was isolated
        return False
    if method in WRITES and RESERVED.match(name):
        return method == "put" and bool(CHECKED.fullmatch(key))
    return method in READS | LISTINGS | WRITES


class Gateway:
    """Serves one job on a socket until it is closed. The socket's folder determines who can connect."""

    def __init__(self, storage: Storage, work: Work, path: Path) -> None:
        self._storage = storage
        self._work = work
        # A script's working directory cannot be in the storage, so it is mirrored as for an object store.
        self.root = f"{REMOTE if storage.is_remote or work.script else LOCAL}{path}"
        self._listener = socket.socket(socket.AF_UNIX)
        self._slots = threading.Semaphore(MAX_CONNECTIONS)
        self._buffering = threading.Lock()
        self._numbering = threading.Lock()
        self._last_number = 0
        path.unlink(missing_ok=True)
        with shorten_address(path) as address:
            self._listener.bind(address)
        path.chmod(0o666)
        self._listener.listen(1024)
        threading.Thread(target=self._accept, name="gateway", daemon=True).start()

    def reserve_numbers(self, last: int) -> None:
        """Accept the lineage number after `last`, even if the storage has lost the entries before it."""
        with self._numbering:
            self._last_number = max(self._last_number, last)

    def close(self) -> None:
        """Accept no further calls."""
        with suppress(OSError), self._listener:
            self._listener.shutdown(socket.SHUT_RDWR)

    def _accept(self) -> None:
        with suppress(OSError):  # closed
            while self._slots.acquire():
                sock, _ = self._listener.accept()
                threading.Thread(target=self._serve, args=(sock,), daemon=True).start()

    def _serve(self, sock: socket.socket) -> None:
        try:
            with sock, suppress(ConnectionError, ValueError, msgspec.DecodeError):  # the client is gone, or broken
                [head] = receive_chunks(sock)
                reply = self._answer(msgspec.msgpack.decode(head, type=GatewayRequest), sock)
                send_chunks(sock, [msgspec.msgpack.encode(reply)])
        finally:
            self._slots.release()

    def _answer(self, request: GatewayRequest, sock: socket.socket) -> Reply:
        incoming = receive_chunks(sock)
        try:
            value, outgoing = self._perform(request, incoming)
            deque(incoming, maxlen=0)
            send_chunks(sock, outgoing)
        except (StorageError, OSError) as error:
            deque(incoming, maxlen=0)
            send_chunks(sock, ())
            return Reply(str(error), type(error).__name__, Reason.from_error(error).parts)
        return Reply(value)

    def _perform(self, request: GatewayRequest, chunks: Iterator[bytes]) -> tuple[Any, Iterable[Chunk]]:
        """Return a call's result, and the chunks to send."""
        storage = self._storage
        method = request.method
        key = request.key
        self._authorize(method, key)
        match method:
            case "read":
                return self._read(key)
            case "read_prefix":
                return storage.read_prefix(key, min(request.size, CHUNK_BYTES)), ()
            case "read_stream":
                return None, storage.read_stream(key, request.offset, request.size)
            case "put":
                return self._put(key, self._limit(key, chunks)), ()
            case "put_stream" | "replace":
                return getattr(storage, method)(key, self._limit(key, chunks)), ()
            case "upload":
                with self._buffering if request.size > LARGE_UPLOAD_BYTES else nullcontext():
                    return storage.upload(key, self._limit(key, chunks), request.size, overwrite=request.overwrite), ()
            case "copy":
                self._authorize("read", request.source)
                self._check_size(key, storage.size(request.source) or 0)
                storage.copy(request.source, key)
                return None, ()
            case "sweep_staging":
                storage.remove_staging(key)
                return None, ()
            case _:
                result = getattr(storage, method)(key)
                return [*result] if method in LISTINGS else result, ()

    def _authorize(self, method: str, key: str) -> None:
        if not is_allowed(self._work, method, key):
            raise StorageRefused(Reason.of("gateway_denied", key=repr(key[:300])))

    def _read(self, key: str) -> tuple[bytes | None, Iterable[Chunk]]:
        if (size := self._storage.size(key)) is None:
            return None, ()
        if size <= CHUNK_BYTES:
            return self._storage.read(key), ()
        return b"", self._storage.read_stream(key, 0, size)

    def _put(self, key: str, chunks: Iterator[bytes]) -> bool:
        head = [*islice(chunks, 2)]
        is_large = len(head) > 1
        if is_large and STREAMED.match(key):  # these keys have a single writer, as `put_stream` requires
            return self._storage.put_stream(key, chain(head, chunks))
        with self._buffering if is_large else nullcontext():
            data = b"".join(chain(head, chunks))
            number = 0
            if checked := CHECKED.fullmatch(key):
                check_object(self._work.job, key, data)
                number = int(checked[2] or 0)
                self._check_number(key, number)
            is_new = self._storage.put(key, data)
            self.reserve_numbers(number)
            return is_new

    def _check_number(self, key: str, number: int) -> None:
        """Refuse a gap in the lineage, since the controller would look for each missing entry."""
        job = self._work.job
        before = (locate(job, number - 1) for locate in (entry_key, retired_key))
        is_gap = number > self._last_number + 1 and all(self._storage.size(each) is None for each in before)
        if is_gap and number > skip_unknown_numbers(self._storage, job, self._last_number) + 1:
            raise StorageRefused(Reason.of("gateway_denied", key=key))

    def _limit(self, key: str, chunks: Iterator[bytes]) -> Iterator[bytes]:
        size = 0
        for chunk in chunks:
            size += len(chunk)
            self._check_size(key, size)
            yield chunk

    def _check_size(self, key: str, size: int) -> None:
        if size > MAX_PARSED_BYTES and not STREAMED.match(key):
            raise StorageRefused(Reason.of("gateway_too_large", key=key, limit=MAX_PARSED_BYTES >> 20))
