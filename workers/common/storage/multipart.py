"""Server-side copies of large objects, and removal of incomplete multipart uploads, which listings do not show.

obstore can do neither, so this module uses botocore. Ranks need botocore only to list a store without ListObjectsV2.

Muster aborts incomplete uploads itself, by prefix. Not every store has lifecycle rules. Listing the whole bucket, as
MinIO requires, would need wider permissions.
"""

import math
import os
import tempfile
import threading
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from datetime import datetime
from typing import Any
from urllib.parse import urlsplit

from workers.common.errors import StorageUnavailable
from workers.common.messages.reason import Reason
from workers.common.storage.config import JobS3Config, S3Config, Timeouts, read_proxies
from workers.common.storage.s3_errors import RequestFailure, classify_failure
from workers.common.storage.threads import map_ahead

MAX_ATTEMPTS = 3
MAX_PARTS = 10_000
COPY_PART_BYTES = 256 << 20
CONCURRENT_COPY_PARTS = 4
_SESSIONS: dict[str, Any] = {}
"""By URL. A session caches the parsed S3 model and, with instance credentials, the current keys."""
_SESSION_LOCK = threading.Lock()


def copy_in_parts(config: S3Config, timeouts: Timeouts, source: str, target: str, size: int) -> None:
    """Have the store copy an object with UploadPartCopy. The upload is aborted if that fails."""
    prefix = f"{config.prefix}/" if config.prefix else ""
    origin = {"Bucket": config.bucket, "Key": prefix + source}
    upload = {"Bucket": config.bucket, "Key": prefix + target}
    url = f"{config.url}/{target}"
    part_bytes = max(COPY_PART_BYTES, math.ceil(size / MAX_PARTS))
    # The response to a part begins only when it has been copied.
    with connect(config, replace(timeouts, response=timeouts.transfer)) as client:
        upload["UploadId"] = client.create_multipart_upload(**upload)["UploadId"]

        def copy_part(begin: int) -> dict[str, Any]:
            number = begin // part_bytes + 1
            span = f"bytes={begin}-{min(begin + part_bytes, size) - 1}"
            response = client.upload_part_copy(**upload, PartNumber=number, CopySource=origin, CopySourceRange=span)
            return {"PartNumber": number, "ETag": _require_etag(response.get("CopyPartResult", {}), url)}

        try:
            parts = [*map_ahead(copy_part, range(0, size, part_bytes), CONCURRENT_COPY_PARTS)]
            _require_etag(client.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts}), url)
        except Exception:
            with suppress(client.exceptions.NoSuchUpload):
                client.abort_multipart_upload(**upload)
            raise


def _require_etag(result: Mapping[str, str], url: str) -> str:
    """Return a result's ETag. A store sends status 200 before it does the work, so only the ETag means success."""
    if not result.get("ETag"):
        raise StorageUnavailable(Reason.of("s3_write_unconfirmed", url=url))
    return result["ETag"]


def abort_uploads(config: S3Config, timeouts: Timeouts, prefix: str, before: datetime | None = None) -> None:
    """Abort the incomplete uploads below a prefix, or only those that are known to have begun before a time."""
    below = "".join(f"{part}/" for part in (config.prefix, prefix.removesuffix("/")) if part)
    with connect(config, timeouts) as client:
        pages = client.get_paginator("list_multipart_uploads").paginate(Bucket=config.bucket, Prefix=below)
        for upload in [upload for page in pages for upload in page.get("Uploads", ())]:
            if upload["Key"].startswith(below):
                # The upload may have been completed, or aborted by another process.
                with suppress(client.exceptions.NoSuchUpload):
                    _abort_if_older(client, config.bucket, upload, before)


def _abort_if_older(client: Any, bucket: str, upload: dict[str, Any], before: datetime | None) -> None:
    name = {"Bucket": bucket, "Key": upload["Key"], "UploadId": upload["UploadId"]}
    if before is not None:
        # SeaweedFS reports only the times of the parts. An upload without parts takes no space.
        began = upload.get("Initiated") or client.list_parts(**name).get("Parts", [{}])[0].get("LastModified")
        if began is None or began >= before:
            return
    client.abort_multipart_upload(**name)


@contextmanager
def connect(config: S3Config, timeouts: Timeouts) -> Iterator[Any]:
    """Yield a botocore client, and translate its errors."""
    from botocore.exceptions import BotoCoreError, ClientError
    from botocore.parsers import ResponseParserError

    try:
        with tempfile.NamedTemporaryFile("w", suffix=".pem") as authority:
            authority.write(config.ca_certificate)
            authority.flush()
            with _SESSION_LOCK:
                client = _build_client(config, timeouts, authority.name if config.ca_certificate else True)
            with closing(client):
                yield client
    except ClientError as error:
        status = error.response["ResponseMetadata"]["HTTPStatusCode"]
        code = error.response.get("Error", {}).get("Code", "")
        failure = RequestFailure(f"{error.operation_name}: {status} ({code})", status, code)
        raise classify_failure(config, config.url, failure) from None
    except ResponseParserError:  # its text quotes the response, which may contain the access key
        raise classify_failure(config, config.url, RequestFailure("the response is not valid XML")) from None
    except BotoCoreError as error:
        raise classify_failure(config, config.url, RequestFailure(str(error))) from None


def _select_proxies(config: S3Config) -> dict[str, str]:
    """Return the store's proxy by scheme. botocore would read a rank's variables, which are its job's."""
    from urllib.request import proxy_bypass_environment  # type: ignore[attr-defined]

    variables = sorted(read_proxies(config, os.environ).items())  # lowercase names take precedence
    proxies = {name.lower().removesuffix("_proxy"): value for name, value in variables}
    host = urlsplit(config.endpoint).netloc or f"s3.{config.region}.amazonaws.com"
    if proxy_bypass_environment(host, proxies):
        return {}
    return {scheme: proxies[scheme] for scheme in ("http", "https") if scheme in proxies}


def _build_client(config: S3Config, timeouts: Timeouts, verify: str | bool) -> Any:
    from botocore import UNSIGNED
    from botocore.config import Config
    from botocore.session import Session

    if config.url not in _SESSIONS:
        # Ignore ~/.aws and the variables that would select a profile or send metrics.
        fixed = {"profile": None, "config_file": os.devnull, "credentials_file": os.devnull, "csm_enabled": False}
        _SESSIONS[config.url] = Session({name: (None, None, value, None) for name, value in fixed.items()})
    is_public = isinstance(config, JobS3Config) and config.is_public
    options = Config(
        signature_version=UNSIGNED if is_public else None,  # without keys, signing would ask the metadata address
        connect_timeout=timeouts.response,
        read_timeout=timeouts.response,
        retries={"mode": "standard", "total_max_attempts": MAX_ATTEMPTS},
        s3={"addressing_style": "virtual" if config.virtual_hosted else "path"},
        proxies=_select_proxies(config),
        defaults_mode="legacy",  # "auto" asks the metadata address for the region
        ignore_configured_endpoint_urls=True,
    )
    return _SESSIONS[config.url].create_client(
        "s3",
        config.region,
        endpoint_url=config.endpoint or None,
        verify=verify,
        config=options,
        aws_access_key_id=config.access_key_id or None,
        aws_secret_access_key=config.secret_access_key or None,
        aws_session_token=config.session_token or None,
    )
