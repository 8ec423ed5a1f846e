"""Classification of webhook responses. Feishu, DingTalk and WeCom reject a message with HTTP 200 and an error code."""

import json
import re
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from email.utils import parsedate_to_datetime
from typing import Literal
from urllib.parse import unquote, urlsplit

from httpx import codes

from service.webhooks.chat_text import flatten_text
from service.webhooks.formats import STANDARD, detect_format
from service.webhooks.sender import Response
from workers.common.messages.reason import Reason
from workers.common.redaction import MASK, redact_urls

FEISHU_RATE_LIMIT = 11232
TRANSIENT_CODES = frozenset({-1, FEISHU_RATE_LIMIT, 130101, 410100, 45009})
"""A busy system, and the rate limits of Feishu, DingTalk (two codes) and WeCom."""
RATE_LIMIT_WINDOW = timedelta(minutes=1)
FEISHU_BAD_REQUEST = 9499
"""Feishu also uses this code for a rate limit, with the text "too many request"."""
FEISHU_BOT_CODES = range(19000, 20000)
SLACK_ERROR = re.compile(rb"[a-z_]{1,64}")
REFUSAL_STATUSES = (codes.BAD_REQUEST, codes.FORBIDDEN, codes.NOT_FOUND)
MAX_QUOTED_CHARACTERS = 300
MIN_TOKEN_CHARACTERS = 6


@dataclass(frozen=True, slots=True)
class AttemptResult:
    """The result of an attempt. Team members see `reason`, so it contains no part of the URL."""

    kind: Literal["accepted", "transient", "rejected", "gone"]
    reason: Reason
    retry_after: timedelta | None = None
    """How long the endpoint wants no requests."""


@dataclass(frozen=True, slots=True)
class BotResult:
    """The result in a chat service's response body. The code of success is 0."""

    code: int
    text: str

    @property
    def is_transient(self) -> bool:
        """Whether the same message can succeed later."""
        is_feishu_rate_limit = self.code == FEISHU_BAD_REQUEST and "too many" in self.text.lower()
        return self.code in TRANSIENT_CODES or is_feishu_rate_limit


def classify_response(response: Response, format: str, url: str, secret: str, now: datetime) -> AttemptResult:
    """Decide what a response means for a webhook of the given format. `url` is the one that was requested."""
    service = detect_format(url) if format == STANDARD else format
    status = response.status
    retry_after = _parse_retry_after(response.retry_after, now)
    reason = Reason.of("webhook_redirect" if codes.is_redirect(status) else "webhook_status", status=status)
    result = _parse_bot_result(response.body, service)
    is_final = False
    if result is not None and result.code:
        quoted = _redact_text(result.text, url, secret)
        reason = Reason.of("webhook_rejected", status=status, code=result.code, said=quoted)
        if result.is_transient:
            retry_after = retry_after or RATE_LIMIT_WINDOW
        is_final = not result.is_transient and (codes.is_success(status) or _is_refusal(status, service))
    elif codes.is_success(status):
        # Relays of Slack's format reply in various ways, but not with a page such as a proxy's sign-in form.
        is_page = response.body.lstrip().startswith(b"<")
        is_slack_relay = service == "slack" and not is_page
        if result is not None or service == STANDARD or is_slack_relay:
            return AttemptResult("accepted", reason)
        reason = Reason.of("webhook_unconfirmed", status=status, format=service)
    elif service == "slack" and SLACK_ERROR.fullmatch(response.body):
        quoted = _redact_text(response.body.decode(), url, secret)
        reason = Reason.of("webhook_slack_error", status=status, said=quoted)
        is_final = _is_refusal(status, service)
    if status == codes.GONE:
        return AttemptResult("gone", Reason.of("webhook_gone", why=reason))
    if not is_final:
        return AttemptResult("transient", reason, retry_after)
    return AttemptResult("rejected", Reason.of("webhook_needs_format", why=reason) if format == STANDARD else reason)


def _is_refusal(status: int, service: str) -> bool:
    """Return whether an error status is final. Another receiver may send any status while it is being deployed."""
    return service != STANDARD and status in REFUSAL_STATUSES


def _parse_bot_result(body: bytes, service: str) -> BotResult | None:
    """Return the result if the body is a chat service's."""
    try:
        fields = json.loads(body)
    except (ValueError, RecursionError):
        return None
    # Other receivers report success as {"code": 200} or {"code": 20000}, which must not be read as a bot's error.
    match fields:
        case {"errcode": int(code), "errmsg": str(text)} if service != STANDARD or code != codes.OK:
            return BotResult(code, text)
        case {"code": int(code), "msg": str(text)} if service == "feishu" or _is_feishu_error(code):
            return BotResult(code, text)
        case {"StatusCode": 0} if service == "feishu":
            return BotResult(0, "")
        case _:
            return None


def _is_feishu_error(code: int) -> bool:
    return code in FEISHU_BOT_CODES or code in (FEISHU_BAD_REQUEST, FEISHU_RATE_LIMIT)


def _redact_text(text: str, url: str, secret: str) -> str:
    """Return an endpoint's error text as a short line, without the credentials that it may echo."""
    parts = urlsplit(url)
    pieces = [secret, *parts.path.split("/"), *(field.split("=", 1)[-1] for field in parts.query.split("&"))]
    tokens = {form for piece in pieces for form in (piece, unquote(piece)) if len(form) >= MIN_TOKEN_CHARACTERS}
    for token in sorted(tokens, key=len, reverse=True):
        text = text.replace(token, MASK)
    return redact_urls(flatten_text(text)[:MAX_QUOTED_CHARACTERS])


def _parse_retry_after(value: str, now: datetime) -> timedelta | None:
    """Parse a number of seconds or an HTTP date. Returns None if the header is absent or malformed."""
    try:
        if value.isdecimal():
            return timedelta(seconds=int(value))
        date = parsedate_to_datetime(value)
        return max(date.replace(tzinfo=date.tzinfo or UTC) - now, timedelta())
    except (ValueError, OverflowError):
        return None
