"""Construction of obstore clients from an S3Config alone, and translation of their errors.

A configuration without keys is refused, and `AWS_*` variables are hidden while a client is built. obstore would
otherwise contact the metadata address, or let a job's variables redirect its checkpoints.
"""

import os
import re
import threading
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from datetime import timedelta
from typing import Any

from obstore.exceptions import BaseError
from obstore.store import S3Store

from workers.common.storage.config import (
    IF_NONE_MATCH,
    INSTANCE_VARIABLES,
    PROXY_VARIABLES,
    JobS3Config,
    S3Config,
    read_proxies,
)
from workers.common.storage.s3_errors import RequestFailure, classify_failure

CONNECT_SECONDS = 5.0
MAX_BACKOFF_SECONDS = 4.0
MAX_RETRIES = 10
MAX_ERROR_CHARACTERS = 300
STATUS = re.compile(r"status code: (\d{3})((?: [A-Za-z]+)*)")
ERROR_CODE = re.compile(r"<Code>(\w+)</Code>")
UNDELETED_KEY = re.compile(r"DeleteObjects request failed for key .*\(code: (\w+)\)", re.DOTALL)
_ENVIRONMENT_LOCK = threading.Lock()


def build_client(
    config: S3Config, timeout: float, retry_seconds: float, idle_timeout: float | None = None, header: str = ""
) -> S3Store:
    """Return a client whose requests take at most `timeout` seconds, and are retried during `retry_seconds`.

    Each of its requests has the signed header `header: true`, if one is given.
    """
    options: Any = {
        "allow_http": config.endpoint.startswith("http://"),
        "connect_timeout": timedelta(seconds=CONNECT_SECONDS),
        "timeout": timedelta(seconds=timeout),
    }
    if idle_timeout is not None:
        options["read_timeout"] = timedelta(seconds=idle_timeout)
    if header:
        options["default_headers"] = {header: "true"}
    if config.ca_certificate:
        options["root_certificate"] = config.ca_certificate
    retry: Any = {
        "max_retries": MAX_RETRIES,
        "retry_timeout": timedelta(seconds=retry_seconds),
        "backoff": {"max_backoff": timedelta(seconds=max(0.2, min(MAX_BACKOFF_SECONDS, retry_seconds / 4)))},
    }
    with _override_environment(config):
        return S3Store(
            config.bucket,
            prefix=config.prefix or None,
            config=_list_settings(config),
            client_options=options,
            retry_config=retry,
        )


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
        # Aliyun OSS is reported to reject obstore's bulk deletes. Every store accepts one request per key.
        "disable_bulk_delete": config.put_condition != IF_NONE_MATCH,
    }
    if isinstance(config, JobS3Config) and config.is_public:
        # The keys are not sent. Without them, the client would have a provider that asks the metadata service.
        settings |= {"skip_signature": True, "access_key_id": "unused", "secret_access_key": "unused"}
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
        failure = _parse_failure(str(error))
        if isinstance(error, FileNotFoundError) and failure.code not in ("NoSuchBucket", "NoSuchUpload"):
            raise
        raise classify_failure(config, url, failure) from None


def _parse_failure(text: str) -> RequestFailure:
    """Return the status and the error code, or else the innermost cause. Repeated failures give equal texts."""
    message, _, details = text.partition("\n\nDebug source:")
    if undeleted := UNDELETED_KEY.search(message):
        return RequestFailure(f"a key of a bulk delete failed ({undeleted[1]})", 200, undeleted[1])
    if status := STATUS.search(message):
        found = ERROR_CODE.search(message)
        code = found[1] if found else ""
        return RequestFailure(status[1] + status[2] + (f" ({code})" if code else ""), int(status[1]), code)
    if "redirect without LOCATION" in message:  # obstore omits this response's status and body
        return RequestFailure("a redirect without a location", 301, "PermanentRedirect")
    if "non-partial response" in message:
        return RequestFailure("the response ignores the Range header", 200, "NotImplemented")
    return RequestFailure(_describe_cause(message, details))


def _describe_cause(message: str, details: str) -> str:
    """Describe a failure that has no S3 response."""
    if "InvalidContentType" in details:
        return "the server does not use TLS, so the endpoint must begin with http://"
    if "invalid list response" in message or "ETag Header missing" in message:
        return "the response is not from an S3 API, so the endpoint may be a web console"
    causes = re.findall(r'message: "([^"]+)"|\b(TimedOut|IncompleteMessage|InvalidCertificate\(\s*\w+)', details)
    summary = " ".join("".join(causes[-1]).replace("(", ":").split()) if causes else message.rpartition(" - ")[2]
    return summary[:MAX_ERROR_CHARACTERS]
