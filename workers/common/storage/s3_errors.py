"""Classification of a failed S3 request as an outage or a refusal, by its HTTP status and its error code."""

import os
import re
from dataclasses import dataclass

from workers.common.errors import StorageError, StorageRefused, StorageUnavailable
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason
from workers.common.storage.config import JobS3Config, S3Config, read_proxies

TRANSIENT_STATUSES = (408, 409, 429)
TRANSIENT_CODES = ("RequestTimeout", "NoSuchUpload", "IncompleteBody")
WRONG_REGION_CODES = ("PermanentRedirect", "AuthorizationHeaderMalformed")
EXPIRY_CODES = ("ExpiredToken", "TokenRefreshRequired", "SecurityTokenExpired")
"""Amazon S3 sends the first two with status 400, and Aliyun OSS the last with 403."""
PATH_STYLE_CODES = ("SecondLevelDomainForbidden", "VirtualHostDomainRequired", "InvalidPathAccess")
"""The responses of Aliyun OSS, Huawei OBS and Volcengine TOS to a bucket name in the path."""


@dataclass(frozen=True, slots=True)
class RequestFailure:
    """A failed request. `status` is 0 if there was no response, and `code` is empty if the response had none."""

    summary: str
    status: int = 0
    code: str = ""


def classify_failure(config: S3Config, url: str, failure: RequestFailure) -> StorageError:
    """Return StorageUnavailable if a retry may succeed, and otherwise StorageRefused, with the likely remedy."""
    why = config.redact(failure.summary)
    if failure.code == "NoSuchBucket":
        return StorageRefused(Reason.of("s3_no_bucket", url=config.url))
    if _has_expired(config, failure):  # retries use new keys as soon as they are saved
        return StorageUnavailable(Reason.of(Code.S3_EXPIRED, url=config.url, why=why))
    if failure.code in PATH_STYLE_CODES and not config.virtual_hosted:
        return StorageRefused(Reason.of(Code.S3_PATH_STYLE, url=config.url, why=why))
    if failure.status in (401, 403) or failure.code == "AccessDenied":
        return StorageRefused(Reason.of(Code.S3_DENIED, url=url, why=why + _describe_keys(config)))
    if failure.code in WRONG_REGION_CODES:
        return StorageRefused(Reason.of(Code.S3_WRONG_REGION, url=config.url, region=config.region, why=why))
    if "UnknownIssuer" in why and not isinstance(config, JobS3Config):
        why += "; for a private CA, pass --storage-ca FILE with --storage-endpoint, and join the nodes again"
    kind = StorageRefused if _is_permanent(failure) else StorageUnavailable
    return kind(Reason.of(Code.S3_FAILED, url=url, why=f"{why} ({_describe_route(config)})"))


def _has_expired(config: S3Config, failure: RequestFailure) -> bool:
    # MinIO and Aliyun OSS forget a temporary access key after its expiry.
    is_forgotten_key = failure.code == "InvalidAccessKeyId" and bool(config.session_token)
    return failure.code in EXPIRY_CODES or is_forgotten_key


def _is_permanent(failure: RequestFailure) -> bool:
    if failure.status in TRANSIENT_STATUSES or failure.code in TRANSIENT_CODES:
        return False
    return 300 <= failure.status < 500 or failure.status == 501 or failure.code == "NotImplemented"


def _describe_keys(config: S3Config) -> str:
    """Return a note on a common cause of a denial, or an empty string."""
    if any(re.fullmatch(r"([\"']).*\1", key) for key in (config.access_key_id, config.secret_access_key)):
        return "; a key is enclosed in quotes"  # as from `docker run --env-file`
    return "; AWS_SESSION_TOKEN is in use, and may have expired" if config.session_token else ""


def _describe_route(config: S3Config) -> str:
    """Name the server and the proxy variables. Their values may contain passwords."""
    names = [name for name in read_proxies(config, os.environ) if name.lower() != "no_proxy"]
    server = f"endpoint {config.endpoint}" if config.endpoint else f"Amazon S3 in {config.region}"
    return f"{server}, with {', '.join(names)} set" if names else server
