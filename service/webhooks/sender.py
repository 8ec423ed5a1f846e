"""One webhook HTTP request, with a timeout for the whole exchange and a bounded response."""

import asyncio
import logging
import ssl
from collections.abc import Mapping
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from functools import cache

import httpx

from service.proxies import is_local_url
from service.trust import find_tls_error
from workers.common.messages.reason import Reason

TIMEOUT_SECONDS = 15.0
MAX_BODY_BYTES = 16 << 10
HEADERS = {"content-type": "application/json", "user-agent": "Muster", "accept-encoding": "identity"}

logging.getLogger("httpx").setLevel(logging.WARNING)  # at INFO, httpx logs each request's URL


@dataclass(frozen=True, slots=True)
class WebhookRequest:
    """A POST request. Its URL may contain a token."""

    url: str = field(repr=False)
    body: bytes = field(repr=False)
    headers: Mapping[str, str] = field(default_factory=dict, repr=False)


@dataclass(frozen=True, slots=True)
class Response:
    """An endpoint's response. `body` is what arrived of its first MAX_BODY_BYTES before the timeout."""

    status: int
    body: bytes = field(default=b"", repr=False)
    retry_after: str = ""


def send_request(request: WebhookRequest, timeout: float) -> Response | Reason:
    """POST without following redirects, within `timeout` seconds. Returns the response, or why there is none."""
    try:
        return asyncio.run(_exchange(request, timeout))
    except TimeoutError:
        return Reason.of("webhook_timeout", seconds=f"{timeout:g}")
    except (httpx.ConnectError, ssl.SSLError) as error:
        return Reason.of("webhook_unreachable" if find_tls_error(error) is None else "webhook_tls")
    except Exception as error:  # noqa: BLE001 - a malformed response or an unusable proxy is a failed attempt
        return Reason.of("webhook_request_error", error=type(error).__name__)


async def _exchange(request: WebhookRequest, timeout: float) -> Response:
    context = _load_tls_context()
    # An explicit transport makes httpx ignore the proxy environment variables.
    direct = httpx.AsyncHTTPTransport(verify=context) if is_local_url(request.url) else None
    # The timeouts of httpx apply to each read, so an endpoint that trickles bytes would never exceed them.
    deadline = asyncio.get_running_loop().time() + timeout
    async with httpx.AsyncClient(transport=direct, verify=context, timeout=None, follow_redirects=False) as client:  # noqa: S113
        message = client.build_request(
            "POST", request.url, headers={**HEADERS, **request.headers}, content=request.body
        )
        async with asyncio.timeout_at(deadline):
            response = await client.send(message, stream=True)
        async with aclosing(response):
            body = await _read_body(response, deadline)
    return Response(response.status_code, body, response.headers.get("retry-after", ""))


async def _read_body(response: httpx.Response, deadline: float) -> bytes:
    """Read the start of the body without decompressing it. The status counts even if the body is cut off."""
    body = b""
    with suppress(TimeoutError, httpx.TransportError):
        async with asyncio.timeout_at(deadline):
            async for chunk in response.aiter_raw():
                body += chunk
                if len(body) >= MAX_BODY_BYTES:
                    break
    return body[:MAX_BODY_BYTES]


@cache
def _load_tls_context() -> ssl.SSLContext:
    return httpx.create_ssl_context()
