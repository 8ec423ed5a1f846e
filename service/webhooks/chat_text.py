"""Rendering of a webhook event as plain text for a chat, in English or Chinese."""

import re
from datetime import datetime, timedelta
from typing import Any

from workers.common.messages.reason import MESSAGES, Json, Reason, parts_of

MAX_TEXT_BYTES = 2048
"""WeCom's limit. Slack allows 3,000 characters, and Feishu and DingTalk about 20 KB."""
ELLIPSIS = "\N{HORIZONTAL ELLIPSIS}"
TITLES = {
    "job.succeeded": "chat_succeeded",
    "job.failed": "chat_failed",
    "job.cancelled": "chat_cancelled",
    "sweep.succeeded": "chat_sweep_succeeded",
    "sweep.failed": "chat_sweep_failed",
    "sweep.cancelled": "chat_sweep_cancelled",
}
NAME_ARGUMENTS = frozenset({"name", "names", "node", "job", "jobs", "team", "owner", "metrics"})
"""Arguments that are never translated: a job may be called "save"."""
FIXED_TRANSLATIONS = {english: chinese for english, chinese in MESSAGES.values() if "{" not in english}
ACTIVE_CHARACTERS = re.compile(
    r"[<>@]"  # tags and mentions
    r"|&(?=#?\w+;)"  # entities
    r"|:(?=//)"  # URLs
    r"|(?<=\w)\.(?=[^\W\d_]{2}|\d+\.\d+\.\d)"  # host names and IP addresses, which clients link without a scheme
)
LOOKALIKES = {
    "<": "\N{FULLWIDTH LESS-THAN SIGN}",
    ">": "\N{FULLWIDTH GREATER-THAN SIGN}",
    "@": "\N{FULLWIDTH COMMERCIAL AT}",
    "&": "\N{FULLWIDTH AMPERSAND}",
    ":": "\N{FULLWIDTH COLON}",
    ".": "\N{ONE DOT LEADER}",
}


def render_event(event: Json, reason_parts: Json | None, language: str) -> str:
    """Return the message for an event's payload, with a title as its first line."""
    lines = _describe_event(event, reason_parts)
    text = "\n".join(_neutralize(translate(line) if language == "zh" else line) for line in lines)
    if len(text.encode()) <= MAX_TEXT_BYTES:
        return text
    return text.encode()[: MAX_TEXT_BYTES - len(ELLIPSIS.encode())].decode(errors="ignore") + ELLIPSIS


def flatten_text(text: str) -> str:
    """Return a text as one line of printable characters."""
    return " ".join("".join(character if character.isprintable() else " " for character in text).split())


def _describe_event(event: Json, reason_parts: Json | None) -> list[Reason]:
    """Return the lines of a message. Those of unbounded length come last, so that truncation spares the others."""
    data = event["data"]
    if event["type"] not in TITLES:
        return [Reason.of("chat_test"), Reason.of("chat_webhook", webhook=data["webhook"], team=data["team"])]
    describe = _describe_sweep if event["type"].startswith("sweep.") else _describe_job
    status = Reason.of("chat_status", why=Reason(data["reason"], reason_parts))
    return [Reason.of(TITLES[event["type"]], name=data["name"]), *describe(data, status)]


def _describe_sweep(data: Json, status: Reason) -> list[Reason]:
    lines = [
        Reason.of("chat_sweep", name=data["id"], team=data["team"], owner=data["owner"]),
        Reason.of("chat_trials", **data["trial_counts"]),
        _describe_duration(data["created"], data["ended"]),
    ]
    if (winner := data["winner"]) is None:
        return [*lines, status]
    score = f"{data['metric']} {winner['score']:.6g}"
    return [*lines, Reason.of("chat_winner", number=winner["trial"], job=winner["job"], metrics=score)]


def _describe_duration(start: str, end: str) -> Reason:
    elapsed = datetime.fromisoformat(end) - datetime.fromisoformat(start)
    minutes, seconds = divmod(max(elapsed, timedelta()) // timedelta(seconds=1), 60)
    return Reason.of("chat_duration", hours=minutes // 60, minutes=minutes % 60, seconds=seconds)


def _describe_job(data: Json, status: Reason) -> list[Reason]:
    lines = [Reason.of("chat_job", job=data["id"], team=data["team"], owner=data["owner"])]
    if data["steps_total"]:
        lines.append(Reason.of("chat_steps", step=data["step"], total=data["steps_total"]))
    if data["started"]:
        lines.append(_describe_duration(data["started"], data["ended"]))
    lines.append(status)
    evaluation = (data["result"] or {}).get("evaluation") or {}
    if metrics := [f"{name} {value:.6g}" for name, value in evaluation.items() if isinstance(value, int | float)]:
        lines.append(Reason.of("chat_evaluation", metrics=", ".join(metrics)))
    return lines


def translate(line: Reason) -> str:
    """Return a message in Chinese."""
    try:
        return _render_chinese(parts_of(line))
    except KeyError:  # a code or an argument of another release
        return line


def _render_chinese(value: Any) -> str:
    if isinstance(value, list):
        return "\N{FULLWIDTH SEMICOLON}".join(map(_render_chinese, value))
    if not isinstance(value, dict):
        return FIXED_TRANSLATIONS.get(value, str(value))
    texts = {name: item if _is_name(name, item) else _render_chinese(item) for name, item in value["values"].items()}
    return MESSAGES[value["kind"]][1].format_map(texts)


def _is_name(argument: str, value: Any) -> bool:
    return argument in NAME_ARGUMENTS and isinstance(value, str)


def _neutralize(line: str) -> str:
    """Replace the characters that form mentions and links. Not every service has an escape syntax for them."""
    return ACTIVE_CHARACTERS.sub(lambda match: LOOKALIKES[match[0]], flatten_text(line))
