"""Verification of a store by probing: one small request of each kind that Muster sends, each with its own remedy.

Verification selects the put-if-absent header by probing, not by host name. Private endpoints have any name, and a store
may ignore a header without an error.
"""

import secrets
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

from workers.common.errors import StorageError, StorageRefused, StorageUnavailable
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason, kind_of
from workers.common.storage.backends import open_storage
from workers.common.storage.config import PUT_CONDITIONS, S3Config, Timeouts
from workers.common.storage.interface import Storage

PROBE_PREFIX = "probes"
CONTENT = b"0123456789"
Probe = Callable[[Storage, str], bool]
"""Sends requests for an existing key, and returns whether the responses were correct."""


class _NoPutIfAbsent(StorageRefused):
    """The store rejects or ignores the header that makes a put conditional."""

    def __init__(self, root: str, why: str) -> None:
        super().__init__(Reason.of("s3_no_conditional_put", url=root, why=why))
        self.why = why


def select_condition(config: S3Config, timeouts: Timeouts) -> S3Config:
    """Verify a store, and return its configuration with the first put-if-absent header that it honors."""
    failures = []
    for header in dict.fromkeys((config.put_condition, *PUT_CONDITIONS)):
        candidate = replace(config, put_condition=header)
        try:
            verify_storage(open_storage(config.url, candidate, timeouts), config.url)
        except _NoPutIfAbsent as error:
            failures.append(Reason.of("s3_with_header", header=header, why=error.why))
        else:
            return candidate
    raise _NoPutIfAbsent(config.url, Reason.all(failures))


def verify_storage(storage: Storage, root: str) -> None:
    """Raise StorageRefused unless the store honors put-if-absent and permits every kind of request that Muster sends.

    Raises StorageUnavailable if it cannot be reached.
    """
    folder = f"{PROBE_PREFIX}/{secrets.token_hex(8)}"
    key = f"{folder}/object"
    storage.list(PROBE_PREFIX)  # first, so that wrong keys are not mistaken for a missing feature
    try:
        _probe_put_if_absent(storage, root, key)
        for probe, code in PROBES:
            if why := _run_probe(probe, storage, key):
                raise StorageRefused(Reason.of(code, url=root, why=why))
    except StorageRefused:
        with suppress(StorageError):  # the first failure names the cause
            storage.delete_tree(folder)
            storage.delete(key)  # the listing may omit it
        raise
    storage.delete_tree(folder)
    storage.remove_staging(folder)


def _probe_put_if_absent(storage: Storage, root: str, key: str) -> None:
    try:
        storage.put(key, b"first")
    except StorageRefused as error:
        why = Reason.from_error(error)
        if kind_of(why) != Code.S3_FAILED:
            raise
        raise _NoPutIfAbsent(root, why) from error
    if storage.put(key, b"second") or storage.read(key) != b"first":
        raise _NoPutIfAbsent(root, Reason.of("s3_overwrote"))


def _run_probe(probe: Probe, storage: Storage, key: str) -> str:
    """Return why a probe failed, or an empty string."""
    try:
        return "" if probe(storage, key) else Reason.of("s3_wrong_content")
    except StorageError as error:
        why = Reason.from_error(error)
        is_outage = isinstance(error, StorageUnavailable) and kind_of(why) != Code.S3_COPY_UNCONFIRMED
        if is_outage:
            raise
        return why


def _probe_missing_key(storage: Storage, key: str) -> bool:
    return storage.size(f"{key}-missing") is None and storage.read(f"{key}-missing") is None


def _probe_listing(storage: Storage, key: str) -> bool:
    return key in storage.list(key.rpartition("/")[0])


def _probe_multipart_upload(storage: Storage, key: str) -> bool:
    storage.replace(key, [CONTENT])  # a multipart upload at any size
    return storage.read(key) == CONTENT


def _probe_range_read(storage: Storage, key: str) -> bool:
    buffer = bytearray(3)
    storage.read_into(key, 2, memoryview(buffer))
    return buffer == CONTENT[2:5]


def _probe_copy(storage: Storage, key: str) -> bool:
    storage.copy(key, f"{key}-copy")
    return storage.read(f"{key}-copy") == CONTENT


PROBES: tuple[tuple[Probe, str], ...] = (
    (_probe_missing_key, "s3_no_missing_key"),
    (_probe_listing, "s3_no_listing"),
    (_probe_multipart_upload, "s3_no_multipart"),
    (_probe_range_read, "s3_no_range_read"),
    (_probe_copy, "s3_no_copy"),
)
"""Each probe with the code of its remedy. A probe may rely on the earlier ones."""
