"""The request of each webhook format: Standard Webhooks, and the group bots of Slack, Feishu, DingTalk and WeCom."""

import hmac
import json
import re
import secrets
from base64 import b64decode, b64encode
from datetime import datetime

import httpx

from service.store.job_state.webhook_outbox import DeliveryAttempt
from service.webhooks.chat_text import render_event
from service.webhooks.encryption import Endpoint
from service.webhooks.sender import WebhookRequest
from service.webhooks.urls import is_allowed
from workers.common.messages.reason import Json, Reason

STANDARD = "standard"
BOT_PREFIXES = {
    "slack": ("https://hooks.slack.com/services",),
    "feishu": ("https://open.feishu.cn/open-apis/bot/v2/hook", "https://open.larksuite.com/open-apis/bot/v2/hook"),
    "dingtalk": ("https://oapi.dingtalk.com/robot/send",),
    "wecom": ("https://qyapi.weixin.qq.com/cgi-bin/webhook/send",),
}
"""Other paths of these hosts, such as Slack's workflow triggers, accept any JSON."""
SIGNED_BOTS = ("feishu", "dingtalk")
BOT_SECRET = re.compile(r"[!-~]{1,256}")
SECRET_PREFIX = "whsec_"  # noqa: S105 - only the prefix
SECRET_BYTES = 32


def detect_format(url: str) -> str:
    """Return the format that a valid URL expects."""
    return next((name for name, prefixes in BOT_PREFIXES.items() if is_allowed(url, prefixes)), STANDARD)


def choose_secret(format: str, given: str | None) -> str:
    """Return a new webhook's signing secret, or "" if it is unsigned. Raises ValueError with the remedy."""
    if given is None:
        return generate_secret() if format == STANDARD else ""
    if format not in SIGNED_BOTS:
        raise ValueError(Reason.of("webhook_secret_unused", formats=" and ".join(SIGNED_BOTS), format=format))
    if not BOT_SECRET.fullmatch(given.strip()):
        raise ValueError(Reason.of("webhook_secret_invalid"))
    return given.strip()


def build_request(attempt: DeliveryAttempt, endpoint: Endpoint, now: datetime) -> WebhookRequest:
    """Return the request of one attempt, signed at `now`."""
    if attempt.format == STANDARD:
        payload = attempt.payload.encode()
        return WebhookRequest(endpoint.url, payload, sign_payload(endpoint.secret, attempt.id, payload, now))
    text = render_event(json.loads(attempt.payload), attempt.reason_parts, attempt.language)
    url = endpoint.url
    body = _build_body(attempt.format, text, attempt.language)
    if endpoint.secret and attempt.format == "feishu":
        body |= _sign_feishu(endpoint.secret, now)
    if endpoint.secret and attempt.format == "dingtalk":
        url = str(httpx.URL(url).copy_merge_params(_sign_dingtalk(endpoint.secret, now)))
    return WebhookRequest(url, json.dumps(body, ensure_ascii=False).encode())


def _build_body(format: str, text: str, language: str) -> Json:
    """Return a message of the service's type that interprets no Markdown."""
    if format == "slack":
        section = {"type": "section", "text": {"type": "plain_text", "text": text, "emoji": False}}
        return {"text": text.partition("\n")[0], "mrkdwn": False, "blocks": [section]}  # `text` is the notification
    if format == "feishu":
        title, *lines = text.split("\n")
        post = {"title": title, "content": [[{"tag": "text", "text": line}] for line in lines]}
        return {"msg_type": "post", "content": {"post": {"zh_cn" if language == "zh" else "en_us": post}}}
    return {"msgtype": "text", "text": {"content": text}}


def _sign_feishu(secret: str, now: datetime) -> dict[str, str]:
    """Return the signature's body fields. The timestamp and the secret form the key, and the message is empty."""
    seconds = str(int(now.timestamp()))
    return {"timestamp": seconds, "sign": _compute_signature(f"{seconds}\n{secret}", "")}


def _sign_dingtalk(secret: str, now: datetime) -> dict[str, str]:
    """Return the signature's query parameters."""
    milliseconds = str(int(now.timestamp() * 1000))
    return {"timestamp": milliseconds, "sign": _compute_signature(secret, f"{milliseconds}\n{secret}")}


def _compute_signature(key: str, message: str) -> str:
    return b64encode(hmac.digest(key.encode(), message.encode(), "sha256")).decode()


def generate_secret() -> str:
    """Return a new signing secret."""
    return SECRET_PREFIX + b64encode(secrets.token_bytes(SECRET_BYTES)).decode()


def sign_payload(secret: str, delivery: str, payload: bytes, now: datetime) -> dict[str, str]:
    """Return the HMAC-SHA256 headers of one delivery attempt, as https://www.standardwebhooks.com specifies."""
    timestamp = str(int(now.timestamp()))
    key = b64decode(secret.removeprefix(SECRET_PREFIX))
    signature = b64encode(hmac.digest(key, f"{delivery}.{timestamp}.".encode() + payload, "sha256")).decode()
    return {"webhook-id": delivery, "webhook-timestamp": timestamp, "webhook-signature": f"v1,{signature}"}
