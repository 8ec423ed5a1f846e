"""Complete listings of a bucket, also from a store that ends them after one page.

obstore ignores IsTruncated, and stops at a page without a continuation token. A listing that ends with a full page is
therefore continued after its last key. A store without ListObjectsV2 ignores that too, and is listed with markers.
"""

import sys
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain
from typing import Any

import obstore
from obstore.store import S3Store

from workers.common.errors import StorageRefused
from workers.common.messages.reason import Reason
from workers.common.storage.config import S3Config, Timeouts
from workers.common.storage.multipart import connect

PAGE_KEYS = 1000
"""S3's default page size. obstore cannot request another."""
ListedObject = Mapping[str, Any]
"""obstore's `path`, `size`, `e_tag` and `last_modified`."""


def list_tree(client: S3Store, config: S3Config, timeouts: Timeouts, folder: str) -> Iterator[ListedObject]:
    """Yield each object below a folder. The caller translates obstore's errors."""
    seen = set[str]()
    last = None
    while True:
        keys = []
        for item in chain.from_iterable(obstore.list(client, folder or None, offset=last, chunk_size=PAGE_KEYS)):
            keys.append(item["path"])
            if item["path"] not in seen:
                yield item
        if not _ends_with_full_page(len(keys)):
            return
        has_restarted = not seen.isdisjoint(keys)
        seen.update(keys)
        last = keys[-1]
        if has_restarted:
            yield from (item for item in _list_with_markers(config, timeouts, folder, last) if item["path"] not in seen)
            return


def list_children(
    client: S3Store, config: S3Config, timeouts: Timeouts, folder: str
) -> tuple[Sequence[ListedObject], Sequence[str]]:
    """Return the objects and the folders directly in a folder. The caller translates obstore's errors."""
    listed = obstore.list_with_delimiter(client, folder or None)
    counts = [len(listed["objects"]), len(listed["common_prefixes"])]
    if not any(map(_ends_with_full_page, [*counts, sum(counts)])):  # not every store counts both toward a page
        return listed["objects"], listed["common_prefixes"]
    # obstore cannot continue a listing that has a delimiter.
    objects = []
    folders = set(listed["common_prefixes"])
    for item in list_tree(client, config, timeouts, folder):
        end = item["path"].find("/", len(folder) + 1)
        if end < 0:
            objects.append(item)
        else:
            folders.add(item["path"][:end])
    return objects, sorted(folders)


def _ends_with_full_page(count: int) -> bool:
    return count > 0 and count % PAGE_KEYS == 0


def _list_with_markers(config: S3Config, timeouts: Timeouts, folder: str, after: str) -> Iterator[ListedObject]:
    """Yield the objects after a key, with the first version of ListObjects."""
    root = f"{config.prefix}/" if config.prefix else ""
    prefix = f"{root}{folder}/" if folder else root
    url = f"{config.url}/{folder}"
    marker = root + after
    try:
        with connect(config, timeouts) as client:
            while True:
                page = client.list_objects(Bucket=config.bucket, Prefix=prefix, Marker=marker)
                rows = page.get("Contents", [])
                has_advanced = rows[0]["Key"] > marker if rows else not page.get("IsTruncated")
                if not has_advanced:
                    raise StorageRefused(Reason.of("s3_listing_incomplete", url=url))
                yield from (_convert_row(row, root) for row in rows)
                if not page.get("IsTruncated"):
                    return
                marker = rows[-1]["Key"]
    except ImportError as error:
        raise StorageRefused(Reason.of("s3_listing_needs_botocore", url=url, python=sys.executable)) from error


def _convert_row(row: Mapping[str, Any], root: str) -> ListedObject:
    path = row["Key"].removeprefix(root).removesuffix("/")
    return {"path": path, "size": row["Size"], "e_tag": row.get("ETag"), "last_modified": row["LastModified"]}
