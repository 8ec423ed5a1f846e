"""Redaction of credentials in messages and in job specs that users may publish."""

import re
from collections.abc import Mapping
from typing import Any

MASK = "****"
USER_INFO = re.compile(r"(?<=://)[^/\s]+(?=@)")
QUERY = re.compile(r"(://[^\s?]+\?)[^\s`)]+")
SECRET_NAME = re.compile(r"secret|passw|credential|cookie|webhook|authorization|(token|key|auth|pwd)$", re.IGNORECASE)
HUB_TOKEN = re.compile(r"\bhf_[A-Za-z0-9]{30,}")


def redact_urls(text: str) -> str:
    """Mask the user information and the query of each URL."""
    return QUERY.sub(rf"\1{MASK}", USER_INFO.sub(MASK, text))


def redact_spec(spec: Mapping[str, Any]) -> dict[str, Any]:
    """Mask all environment values, fields that are named like credentials, and credentials within strings."""
    return {**_redact(spec), "environment": dict.fromkeys(spec.get("environment") or (), MASK)}


def _redact(value: Any) -> Any:
    if isinstance(value, Mapping):
        return {key: MASK if SECRET_NAME.search(str(key)) else _redact(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_redact(item) for item in value]
    return HUB_TOKEN.sub(MASK, redact_urls(value)) if isinstance(value, str) else value
