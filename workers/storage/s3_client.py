"""Construction of obstore clients from an S3Config alone, and translation of their errors."""

import os
import re
import threading
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from datetime import timedelta
from typing import Any

from obstore.exceptions import BaseError, PermissionDeniedError, UnauthenticatedError
from obstore.store import S3Store

from workers.errors import StorageRefused, StorageUnavailable
from workers.messages.reason import Reason
from workers.storage.config import INSTANCE_VARIABLES, PROXY_VARIABLES, S3Config, read_proxies

CONNECT_SECONDS, MAX_BACKOFF_SECONDS, MAX_RETRIES = 5.0, 4.0, 10
MAX_ERROR_CHARACTERS = 300
STATUS = re.compile(r"status code: (\d{3})((?: [A-Za-z]+)*)")
ERROR_CODE = re.compile(r"<Code>(\w+)</Code>")
TRANSIENT_CLIENT_ERRORS = ("408", "409", "429", "RequestTimeout", "NoSuchUpload", "IncompleteBody")
WRONG_REGION_ERRORS = ("redirect without LOCATION", "PermanentRedirect", "AuthorizationHeaderMalformed")
_ENVIRONMENT_LOCK = threading.Lock()


def build_client(config: S3Config, timeout: float, retry_seconds: float, idle_timeout: float | None = None) -> S3Store:
    """Return a client whose requests take at most `timeout` seconds, and are retried during `retry_seconds`."""
    options: Any = {
        "allow_http": config.endpoint.startswith("http://"),
        "connect_timeout": timedelta(seconds=CONNECT_SECONDS),
        "timeout": timedelta(seconds=timeout),
    }
    if idle_timeout is not None:
        options["read_timeout"] = timedelta(seconds=idle_timeout)
    if config.ca_certificate:
        options["root_certificate"] = config.ca_certificate
    retry: Any = {
        "max_retries": MAX_RETRIES,
        "retry_timeout": timedelta(seconds=retry_seconds),
        "backoff": {"max_backoff": timedelta(seconds=max(0.2, min(MAX_BACKOFF_SECONDS, retry_seconds / 4)))},
    }
    with _override_environment(config):
        return S3Store(
            config.bucket, prefix=config.prefix or None, config=_list_settings(config), client_options=options,
            retry_config=retry,
        )  # fmt: skip


def _list_settings(config: S3Config) -> Any:
    # With a virtual-hosted endpoint, obstore expects the bucket in the host name.
    endpoint = config.endpoint.replace("://", f"://{config.bucket}.") if config.virtual_hosted else config.endpoint
    settings = {
        "endpoint": endpoint,
        "region": config.region,
        "access_key_id": config.access_key_id,
        "secret_access_key": config.secret_access_key,
        "session_token": config.session_token,
        "virtual_hosted_style_request": config.virtual_hosted,
    }
    return {name: value for name, value in settings.items() if value}


@contextmanager
def _override_environment(config: S3Config) -> Iterator[None]:
    """Give obstore the node's proxies, and hide AWS_*, which could change the endpoint, the keys or conditional puts.

    Only the C library's environment changes. Other threads keep seeing the variables in `os.environ`.
    """
    kept = INSTANCE_VARIABLES if config.instance_credentials else ()
    with _ENVIRONMENT_LOCK:
        names = [*PROXY_VARIABLES, *(name for name in os.environ if name.startswith("AWS_") and name not in kept)]
        _put_variables(names, read_proxies(config, os.environ))
        try:
            yield
        finally:
            _put_variables(names, os.environ)


def _put_variables(names: Iterable[str], values: Mapping[str, str]) -> None:
    for name in names:
        if name in values:
            os.putenv(name, values[name])
        else:
            os.unsetenv(name)


@contextmanager
def translate_errors(config: S3Config, key: str) -> Iterator[None]:
    """Raise StorageUnavailable if a retry may help, and otherwise StorageRefused. A missing object's error passes."""
    url = f"{config.url}/{key}".rstrip("/")
    # The client's exception is dropped, because a server's response may quote the access key.
    try:
        yield
    except (BaseError, OSError) as error:
        why = config.redact(_summarize(str(error)))
        if "NoSuchBucket" in why:
            raise StorageRefused(Reason.of("s3_no_bucket", url=config.url)) from None
        if isinstance(error, FileNotFoundError) and "NoSuchUpload" not in why:
            raise
        if isinstance(error, PermissionDeniedError | UnauthenticatedError) or why.startswith(("401", "403")):
            raise StorageRefused(Reason.of("s3_denied", url=url, why=why + _describe_keys(config))) from None
        if any(text in why for text in WRONG_REGION_ERRORS):
            raise StorageRefused(Reason.of("s3_wrong_region", url=config.url, region=config.region, why=why)) from None
        kind = StorageRefused if is_permanent(why) else StorageUnavailable
        raise kind(Reason.of("s3_failed", url=url, why=f"{why} ({_describe_route(config)})")) from None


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


def is_permanent(summary: str) -> bool:
    """Return whether an error, given as its HTTP status and S3 error code, would recur in a retry."""
    return summary.startswith(("3", "4", "501")) and not any(code in summary for code in TRANSIENT_CLIENT_ERRORS)


def _summarize(text: str) -> str:
    """Return the status and the error code, or else the innermost cause. Repeated failures give equal texts."""
    message, _, details = text.partition("\n\nDebug source:")
    if status := STATUS.search(message):
        code = ERROR_CODE.search(message)
        return status[1] + status[2] + (f" ({code[1]})" if code else "")
    if "InvalidContentType" in details:
        return "the server does not use TLS, so the endpoint must begin with http://"
    if "invalid list response" in message or "ETag Header missing" in message:
        return "the response is not from an S3 API, so the endpoint may be a web console"
    causes = re.findall(r'message: "([^"]+)"|\b(TimedOut|IncompleteMessage|InvalidCertificate\(\s*\w+)', details)
    summary = " ".join("".join(causes[-1]).replace("(", ":").split()) if causes else message.rpartition(" - ")[2]
    return summary[:MAX_ERROR_CHARACTERS]
