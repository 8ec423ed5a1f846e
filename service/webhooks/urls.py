"""Webhook URL normalization and allowlist matching.

URLs are parsed by the library that sends the requests, so the checked and the contacted destination cannot differ.
Error messages never quote a URL, which may contain a token.
"""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from urllib.parse import quote, unquote, unquote_to_bytes

import httpx

from workers.common.messages.reason import Reason

MAX_URL_CHARACTERS = 2000
DEFAULT_PORTS = {"http": 80, "https": 443}
HOST = re.compile(r"[a-z0-9_-]+(\.[a-z0-9_-]+)*\.?|[0-9a-f.]*:[0-9a-f:.]+")
USER_INFO = re.compile(r"[^/]*//[^/?#]*@")
DOT_SEGMENT = re.compile(r"(^|[/\\])\s*\.\.?\s*($|[/\\;?#\x00])")
"""A decoded path segment that some servers resolve to the current or the parent directory."""
MAX_DECODINGS = 3
"""Number of percent-decodings to anticipate, since each reverse proxy may apply one."""


@dataclass(frozen=True, slots=True)
class Location:
    """The normalized components of a URL that the allowlist compares."""

    scheme: str
    host: str
    port: int
    segments: tuple[str, ...]

    @property
    def origin(self) -> str:
        """The scheme, host and port, without a default port."""
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{self.scheme}://{host}" + ("" if self.port == DEFAULT_PORTS[self.scheme] else f":{self.port}")

    def contains(self, other: "Location") -> bool:
        """Return whether `other` has the same origin, and a path that starts with these segments."""
        return self.origin == other.origin and other.segments[: len(self.segments)] == self.segments


def parse_url(text: str) -> Location:
    """Parse a webhook URL. Raises ValueError with the remedy if it is invalid or ambiguous."""
    _check_characters(text)
    try:
        url = httpx.URL(text)
        host = url.raw_host.decode("ascii").lower() if url.host else ""
    except (httpx.InvalidURL, UnicodeError) as error:
        raise ValueError(Reason.of("url_invalid")) from error
    if url.scheme not in DEFAULT_PORTS:
        raise ValueError(Reason.of("url_scheme"))
    if not HOST.fullmatch(host):
        raise ValueError(Reason.of("url_host"))
    port = DEFAULT_PORTS[url.scheme] if url.port is None else url.port
    if not 0 < port < 1 << 16:
        raise ValueError(Reason.of("url_port", port=port))
    path = url.raw_path.decode("ascii").partition("?")[0]
    return Location(url.scheme, host, port, tuple(map(_normalize_segment, path.rstrip("/").split("/")[1:])))


def normalize_prefix(text: str) -> str:
    """Return the canonical form of an allowlist entry. Raises ValueError with the remedy if it is invalid."""
    location = parse_url(text)
    if "?" in text:
        raise ValueError(Reason.of("url_query"))
    if "*" in text:
        raise ValueError(Reason.of("url_wildcard"))
    prefix = "/".join([location.origin, *location.segments])
    if len(prefix) > MAX_URL_CHARACTERS:
        raise ValueError(Reason.of("url_encoded_too_long", size=len(prefix), most=MAX_URL_CHARACTERS))
    return prefix


def is_allowed(url: str, prefixes: Iterable[str]) -> bool:
    """Return whether an allowlist entry contains the URL. Raises ValueError if the URL is invalid."""
    location = parse_url(url)
    return any(parse_url(prefix).contains(location) for prefix in prefixes)


def _check_characters(text: str) -> None:
    if len(text) > MAX_URL_CHARACTERS:
        raise ValueError(Reason.of("url_too_long", size=len(text), most=MAX_URL_CHARACTERS))
    if not text.isprintable() or " " in text or "\\" in text:
        raise ValueError(Reason.of("url_characters"))
    if USER_INFO.match(text):
        raise ValueError(Reason.of("url_credentials"))
    if "#" in text:
        raise ValueError(Reason.of("url_fragment"))


def _normalize_segment(segment: str) -> str:
    """Return a path segment with canonical percent-encoding. httpx has already resolved literal dot segments."""
    decoded = segment
    for _ in range(MAX_DECODINGS):
        decoded = unquote(decoded)
    if DOT_SEGMENT.search(decoded):
        raise ValueError(Reason.of("url_dot_segment"))
    return quote(unquote_to_bytes(segment), safe="!$&'()+,;=:@")
