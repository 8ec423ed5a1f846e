"""Recognition of messages from version 0.1.0, whose hosts report text without a code.

`legacy.json` holds that version's English templates in matching order. It is frozen: never reword or extend it.
"""

import json
import re
from functools import cache
from pathlib import Path
from typing import Any, Final

LEGACY_TEMPLATES: Final[dict[str, str]] = json.loads(Path(__file__).with_name("legacy.json").read_bytes())
CAUSED: Final = re.compile(r"(?P<what>.+?)(?P<cause> \(\w+: .+)", re.DOTALL)
"""A message followed by the exception that caused it."""


def parse_legacy(text: str) -> dict[str, Any] | None:
    """Return the serialized code and arguments of an old message, or None if no template matches."""
    for code, pattern in _compile_templates().items():
        if match := pattern.fullmatch(text):
            values = {name: parse_legacy(value) or value for name, value in match.groupdict().items()}
            if not isinstance(values.get("how"), str):  # "rank {rank} {how}" would match unrelated text
                return {"kind": code, "values": values}
    if (match := CAUSED.fullmatch(text)) and (what := parse_legacy(match["what"])):
        return {"kind": "caused", "values": {"what": what, "cause": match["cause"]}}
    return None


@cache
def _compile_templates() -> dict[str, re.Pattern[str]]:
    def make_group(field: re.Match[str]) -> str:
        return rf"(?P<{field[1]}>-?\d+)" if field[1] in ("rank", "number") else f"(?P<{field[1]}>.+?)"

    return {
        code: re.compile(re.sub(r"\\{(\w+)\\}", make_group, re.escape(template)), re.DOTALL)
        for code, template in LEGACY_TEMPLATES.items()
    }
