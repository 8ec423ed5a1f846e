"""Validation of S3 reads against the object's size, so that a wrong response never makes a file look damaged."""

from typing import TYPE_CHECKING, Any

import obstore
from obstore.exceptions import GenericError
from obstore.store import S3Store

from workers.common.errors import StorageUnavailable
from workers.common.messages.reason import Reason
from workers.common.storage.config import S3Config

if TYPE_CHECKING:
    from obstore import GetResult

UNSERVED_RANGE = ("status code: 416", "non-partial response")
"""obstore's errors for a range that the store has rejected or ignored."""


def request_range(client: S3Store, key: str, offset: int, size: int, etag: str = "") -> "GetResult | None":
    """Return a response with the part of a range that exists. The caller translates obstore's errors.

    The result may be None if `offset` is positive and the object ends before the range does.
    """
    condition: Any = {"if_match": f'"{etag}"'} if etag else {}
    end = offset + size
    try:
        return obstore.get(client, key, options=condition | {"range": (offset, end)})
    except GenericError as error:
        if not any(text in str(error) for text in UNSERVED_RANGE):
            raise
        # Aliyun OSS ignores a range that ends beyond the object. The body is downloaded only if it is read.
        whole = obstore.get(client, key, options=condition)
        if offset == 0 and whole.meta["size"] <= end:
            return whole
        if whole.meta["size"] < end:
            return None
        raise


def read_body(config: S3Config, key: str, response: "GetResult") -> memoryview:
    """Return a response's body. Raise StorageUnavailable unless it has the announced length."""
    begin, end = response.range
    body = memoryview(response.bytes())
    if len(body) != end - begin:
        url = f"{config.url}/{key}"
        raise StorageUnavailable(Reason.of("s3_wrong_length", url=url, found=len(body), wanted=end - begin))
    return body
