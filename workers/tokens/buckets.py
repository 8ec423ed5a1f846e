"""A job's own S3 bucket as a Store, with conditional ranged reads. It never uses the installation's keys."""

import os
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from itertools import chain
from pathlib import PurePosixPath
from typing import Any

import obstore
from obstore.exceptions import PreconditionError

from workers.common.errors import ProgramError, StorageRefused, StorageUnavailable
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason, parts_of
from workers.common.storage.config import JobS3Config, Timeouts
from workers.common.storage.s3 import S3Storage
from workers.common.storage.s3_client import build_client, translate_errors
from workers.common.storage.s3_listing import list_children, list_tree
from workers.common.storage.s3_reads import read_body, request_range
from workers.common.storage.threads import map_ahead
from workers.tokens.stores import AccessDenied, Entry, FileChanged

CONCURRENT_LISTINGS = 16
MESSAGE_CODES = {
    Code.S3_DENIED: Code.TOKENS_S3_DENIED,
    Code.S3_EXPIRED: Code.TOKENS_S3_EXPIRED,
    Code.S3_PATH_STYLE: "tokens_s3_path_style",
    Code.S3_WRONG_REGION: "tokens_s3_wrong_region",
}
"""Replacements for the messages whose remedies are options of the installation."""
_FIRST_USER: list[int] = []
"""The process that has started obstore's threads, which a fork does not copy."""


class Bucket:
    """A thread-safe Store in a bucket."""

    is_remote = True

    def __init__(self, config: JobS3Config, timeouts: Timeouts) -> None:
        self.root = f"{config.url}/"
        self._config = config
        self._timeouts = timeouts
        self._client = build_client(config, timeouts.transfer, timeouts.retry, timeouts.response)
        self._writer = S3Storage(config, timeouts)

    def stat(self, key: str) -> Entry | None:
        """See Store.stat. A refused HEAD is repeated as a GET, whose response has the error code."""
        if not key:
            return None
        with suppress(FileNotFoundError):
            with suppress(ProgramError), self._request(key):
                return _describe(obstore.head(self._client, key))
            with self._request(key):
                return _describe(obstore.get(self._client, key).meta)
        return None

    def scan(self, key: str, enters: Callable[[str], bool]) -> list[Entry]:
        """List the accepted subfolders concurrently, and omit the empty objects that stand for folders."""
        with self._request(key):
            objects, prefixes = list_children(self._client, self._config, self._timeouts, key)
        names = {prefix: prefix.rpartition("/")[2] for prefix in prefixes}
        entered = [prefix for prefix, name in names.items() if enters(name) and not name.startswith(".")]
        below = chain.from_iterable(map_ahead(self._scan_tree, entered, CONCURRENT_LISTINGS))
        entries = [*map(_describe, objects), *below]
        # Consoles create an empty object for each folder, and obstore drops the slash at the end of its key.
        folders = {key, *names, *(str(folder) for entry in entries for folder in PurePosixPath(entry.key).parents)}
        return [entry for entry in entries if entry.size or entry.key not in folders]

    def _scan_tree(self, key: str) -> list[Entry]:
        with self._request(key):
            return [*map(_describe, list_tree(self._client, self._config, self._timeouts, key))]

    def read_range(self, entry: Entry, offset: int, size: int) -> bytes:
        """See Store.read_range. The response is checked too, because a store may ignore If-Match."""
        try:
            with self._request(entry.key), suppress(PreconditionError):
                response = request_range(self._client, entry.key, offset, size, entry.version)
                if response is not None and _is_unchanged(entry, _describe(response.meta)):
                    return bytes(read_body(self._config, entry.key, response))
        except FileNotFoundError:
            raise FileChanged(Reason.of(Code.TOKENS_FILE_MISSING, file=self.root + entry.key)) from None
        raise FileChanged(Reason.of("tokens_file_modified", file=self.root + entry.key))

    def write(self, key: str, chunks: Iterable[bytes]) -> None:
        """See Store.write."""
        with self._request(key):
            self._writer.replace(key, chunks)

    def delete(self, key: str) -> None:
        """See Store.delete."""
        with self._request(key):
            self._writer.delete(key)

    def remove_staging(self, key: str) -> None:
        """See Store.remove_staging. It is skipped if the keys lack the right, or the job's Python lacks botocore."""
        if not self._config.is_public:
            with suppress(StorageRefused, ImportError):
                self._writer.remove_staging(key)

    @contextmanager
    def _request(self, key: str) -> Iterator[None]:
        """Turn a refusal into an error of the job, since no other node would fare better."""
        if not _FIRST_USER:
            _FIRST_USER.append(os.getpid())
        if _FIRST_USER[0] != os.getpid():  # the request would never return
            raise ProgramError(Reason.of("tokens_s3_forked", url=self.root + key))
        try:
            with translate_errors(self._config, key):
                yield
        except StorageUnavailable as error:
            raise StorageUnavailable(_reword(error)) from None
        except StorageRefused as error:
            why = _reword(error)
            is_denied = why.parts is not None and why.parts["kind"] == Code.TOKENS_S3_DENIED
            raise (AccessDenied if is_denied else ProgramError)(why) from None


def _is_unchanged(entry: Entry, found: Entry) -> bool:
    return found.size == entry.size and entry.version in (found.version, "")


def _reword(error: Exception) -> Reason:
    why = Reason.from_error(error)
    parts = parts_of(why)
    if parts is None or parts["kind"] not in MESSAGE_CODES:
        return why
    return Reason.of(MESSAGE_CODES[parts["kind"]], **parts["values"])


def _describe(item: Mapping[str, Any]) -> Entry:
    return Entry(item["path"], item["size"], (item["e_tag"] or "").strip('"'))
