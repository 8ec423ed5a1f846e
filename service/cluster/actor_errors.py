"""One-line summaries of Ray's actor death messages."""

import re

from workers.common.messages.reason import Reason

FIELD = re.compile(r"(class_name|actor_id|pid|name|namespace|ip): ")
"""Prefixes of lines that only identify the actor."""
FULL = re.compile(r"Memory usage (\d+)B exceeded threshold of .* of (\d+)B limit")


def summarize_actor_error(text: str) -> str:
    """Extract the cause from an actor death message, skipping its generic first line."""
    if isinstance(text, Reason):
        return text
    if full := FULL.search(text):
        used, total = (int(part) / 1e9 for part in full.groups())
        return Reason.of("heard_full", used=f"{used:.1f}", total=f"{total:.1f}")
    lines = [line.strip() for line in text.strip().splitlines() if line.strip()]
    details = [line for line in lines[1:] if not FIELD.match(line)]
    return " ".join(details or lines)[:300]
