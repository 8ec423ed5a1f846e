"""HTTP transport of the SDK: authentication, idempotent retries and error types."""

from __future__ import annotations

import json
import os
import re
import secrets
import ssl
import warnings
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

import httpx

from service.proxies import is_local_url
from service.trust import CA_VARIABLE, explain_tls_error, find_tls_error, read_certificates, trust_ca

if TYPE_CHECKING:
    from typing_extensions import Self

WARNING_HEADER = "Muster-Warning"
LONG_POLL_SECONDS = 20.0
"""Maximum time that one request waits for a job to change."""
COPY_TIMEOUT = httpx.Timeout(LONG_POLL_SECONDS + 20, read=3600)
"""For a submission that waits while the service copies a checkpoint."""
TRANSIENT_STATUSES = (502, 503, 504)
ABORT_MARKER = b"\0muster-download-aborted\0"
"""Precedes the problem details that the API sends before it aborts a download."""
MAX_ABORT_BYTES = 1 << 16
CA_REMEDY = f"for a private CA, pass its certificate with --ca FILE to `muster login` or `join`, or set {CA_VARIABLE}"
PROXY_REMEDIES = {
    404: "no Muster API is at this URL; check its port and its sub-path, such as /muster",
    413: "a proxy refused the request as too large; ask its operator to allow 64 MiB (nginx: client_max_body_size 64m)",
}
"""Explanations of error responses that do not come from the API."""


class MusterError(Exception):
    """An error response: the HTTP `status`, a `detail` message and one entry in `errors` per invalid field.

    `code` identifies the message and `params` has its arguments. `errors_parts` has both for each entry of `errors`, as
    `kind` and `values`. All three are empty if the response comes from a proxy or an older server.
    """

    def __init__(self, status: int, detail: str, errors: list[dict[str, Any]]) -> None:
        super().__init__(detail)
        self.status = status
        self.detail = detail
        self.errors = errors
        self.code = ""
        self.params: dict[str, Any] = {}
        self.errors_parts: list[dict[str, Any]] = []

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.status, self.detail, self.errors), vars(self)


class NotReachable(Exception):
    """The API could not be reached."""


class TlsFailed(NotReachable):
    """The TLS handshake failed, which a retry does not change."""


def is_transient(error: Exception) -> bool:
    """Return whether the error indicates a temporary outage."""
    if isinstance(error, NotReachable):
        return not isinstance(error, TlsFailed)
    return isinstance(error, MusterError) and error.status in TRANSIENT_STATUSES


class Connection:
    """An HTTP session authenticated with a bearer token.

    `ca` is the certificate file of a private CA, or an SSL context. It defaults to the file in MUSTER_CA_FILE.
    """

    _start_advice = "start it with `muster up`"

    def __init__(self, url: str, token: str, ca: str | Path | ssl.SSLContext | None = None) -> None:
        headers = {"Authorization": f"Bearer {token}"}
        verify = _select_trust(ca or os.environ.get(CA_VARIABLE))
        if url.startswith("http://") and is_local_url(url):  # no TLS, so the slow load of the public CAs is omitted
            verify = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        # An explicit transport makes httpx ignore the proxy environment variables.
        direct = httpx.HTTPTransport(verify=verify) if is_local_url(url) else None
        try:
            self._http = httpx.Client(
                base_url=url, headers=headers, timeout=LONG_POLL_SECONDS + 20, transport=direct, verify=verify
            )
        except ImportError as error:
            text = "a SOCKS proxy is set, which Muster cannot use; set HTTPS_PROXY instead, or NO_PROXY for this host"
            raise NotReachable(f"{url}: {text}") from error

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the connection."""
        self._http.close()

    def _call(self, method: str, path: str, **options: Any) -> Any:
        response = self._send(method, path, **options)
        try:
            return response.json()
        except ValueError as error:
            raise NotReachable(
                f"{self._http.base_url}: not a Muster API; it returned {response.text[:80]!r}"
            ) from error

    def _find_only_team(self) -> str:
        teams: list[str] = sorted(self._call("GET", "/v1/whoami")["teams"])
        if len(teams) != 1:
            raise ValueError(f"name a team with --team (SDK: team=); you belong to: {', '.join(teams) or 'none'}")
        return teams[0]

    def _post_idempotent(self, path: str, **options: Any) -> Any:
        """POST with an idempotency key, and retry once if the connection breaks."""
        headers = {"Idempotency-Key": secrets.token_hex(16)}
        if "start_from" in options.get("json", ()):
            options["timeout"] = COPY_TIMEOUT
        try:
            return self._call("POST", path, headers=headers, **options)
        except NotReachable as error:
            if isinstance(error.__cause__, httpx.ConnectError):
                raise  # nothing was sent
            return self._call("POST", path, headers=headers, **options)

    def _send(self, method: str, path: str, **options: Any) -> httpx.Response:
        with self._translating_errors():
            response = self._http.request(method, path, **options)
        self._check_status(response)
        return response

    def _download(self, path: str, target: Path, **query: Any) -> httpx.Headers:
        """Stream a response into a file. Parameters that are None are omitted."""
        query = drop_none(**query)
        with self._translating_errors(), self._http.stream("GET", path, params=query, timeout=None) as response:
            self._check_status(response)
            with _replacing(target) as staging, staging.open("wb") as file:
                file.writelines(_read_download(response))
        for text in response.headers.get_list(WARNING_HEADER):
            warnings.warn(text, stacklevel=3)
        return response.headers

    @contextmanager
    def _translating_errors(self) -> Iterator[None]:
        try:
            yield
        except httpx.ConnectError as error:
            url = str(self._http.base_url)
            tls_error = find_tls_error(error)
            if tls_error is not None:
                raise TlsFailed(f"cannot connect to {url}: {explain_tls_error(tls_error, CA_REMEDY)}") from error
            if is_local_url(url) and "[SSL" not in str(error):  # after a TLS error, a server is running
                raise NotReachable(f"Muster is not running at {url}; {self._start_advice}") from error
            raise NotReachable(f"cannot connect to {url}: {error}; check the URL and your network") from error
        except httpx.HTTPError as error:
            is_dropped = isinstance(error, httpx.ReadError) or "without sending a response" in str(error)
            may_need_tls = is_dropped and self._http.base_url.scheme == "http"
            hint = " (if it serves TLS, use https://)" if may_need_tls else ""
            raise NotReachable(f"{self._http.base_url} did not respond: {error}{hint}") from error

    def _check_status(self, response: httpx.Response) -> None:
        if response.has_redirect_location:
            raise NotReachable(f"{self._http.base_url} redirects to {response.headers['location']}; use that address")
        if response.status_code >= 400:
            response.read()
            raise _parse_error(response)


def _select_trust(ca: str | Path | ssl.SSLContext | None) -> ssl.SSLContext | bool:
    """Return the `verify` argument of httpx. Raises OSError or ValueError for an unusable file."""
    if isinstance(ca, ssl.SSLContext):
        return ca
    return trust_ca("".join(read_certificates(Path(ca).expanduser()))) if ca else True


def drop_none(**values: Any) -> dict[str, Any]:
    """Return the fields or parameters that were given. Older servers reject one that they do not know, even if null."""
    return {name: value for name, value in values.items() if value is not None}


def quote_segment(text: str) -> str:
    """Quote text as one URL path segment. Dots are escaped too, because httpx would resolve `..` to another route."""
    return quote(text, safe="").replace(".", "%2E")


def _is_replaceable(target: Path) -> bool:
    """Return whether a rename can replace the file. It cannot replace /dev/stdout, for example."""
    if target.is_symlink():
        return False
    is_special = target.exists() and not target.is_file()
    return not is_special and os.access(target.parent, os.W_OK)


@contextmanager
def _replacing(target: Path) -> Iterator[Path]:
    """Yield the path to write, so that a failed download leaves `target` unchanged, or at worst empty."""
    if not _is_replaceable(target):
        try:
            yield target
        except BaseException:
            if target.is_file() and os.access(target, os.W_OK):
                os.truncate(target, 0)
            raise
        return
    staging = target.with_name(f".muster-{secrets.token_hex(6)}.partial")
    try:
        yield staging
        staging.replace(target)
    finally:
        staging.unlink(missing_ok=True)


def _read_download(response: httpx.Response) -> Iterator[bytes]:
    """Yield a response's body. If it ends early, raise the cause that the API has sent, or else NotReachable."""
    tail = b""
    try:
        for chunk in response.iter_bytes():
            tail = tail[-MAX_ABORT_BYTES:] + chunk
            yield chunk
    except httpx.HTTPError as error:
        with suppress(ValueError, IndexError):  # the cause has not arrived
            problem = json.loads(tail.rsplit(ABORT_MARKER, 1)[1])
            raise _convert_problem(problem["status"], problem) from error
        text = f"the download was interrupted after {response.num_bytes_downloaded} bytes: {error}"
        raise NotReachable(f"{text}; try again, and check the logs of the API and of any proxy") from error


def _parse_error(response: httpx.Response) -> MusterError:
    try:
        return _convert_problem(response.status_code, response.json())
    except (ValueError, KeyError, TypeError):
        title = re.search(r"<title>([^<]+)</title>", response.text)  # of a proxy's error page
        text = title[1].strip() if title else response.text
        return MusterError(response.status_code, PROXY_REMEDIES.get(response.status_code, text[:300]), [])


def _convert_problem(status: int, problem: dict[str, Any]) -> MusterError:
    error = MusterError(status, problem["detail"], problem.get("errors", []))
    if parts := problem.get("detail_parts"):
        error.code = parts["kind"]
        error.params = parts["values"]
        error.errors_parts = problem.get("errors_parts", [])
    return error
