"""String encoding (`code:argument`) of the messages that explain whether a script can resume from a checkpoint.

Ranks exchange these plain strings through collectives and store them in snapshots, where truncation must not lose the
code. The argument may be another such string. The templates are in `workers/common/messages/catalogs`.
"""

import re

from workers.common.messages.codes import RESUME_PREFIX
from workers.common.messages.reason import MESSAGES, Reason


def compact(code: str, argument: object = "") -> str:
    """Return the compact form of a catalog message that has at most one argument."""
    return f"{code}:{argument}"


def expand(text: str) -> Reason:
    """Return the message for a compact string. Any other text is returned unchanged."""
    code, _, argument = text.partition(":")
    if not code.startswith(RESUME_PREFIX) or code not in MESSAGES:
        return Reason(text)
    return Reason.of(code, **dict.fromkeys(re.findall(r"\{(\w+)\}", MESSAGES[code][0]), expand(argument)))
