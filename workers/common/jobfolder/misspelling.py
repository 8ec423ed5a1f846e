"""Warnings for keys in `params` that the program's source never mentions.

With a misspelled key, the program would silently train with its default value.
"""

import re
from collections.abc import Collection, Iterator, Mapping
from difflib import get_close_matches
from pathlib import Path
from typing import Any

from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason

WORD = re.compile(r"[^\W\d](?:[\w-]*[^\W_])?(?![\w-])")
"""An identifier that does not end in `_`, which excludes the prefix in f"width_{number}"."""
BY_NAME = re.compile(r"""\bparams\b(?!\s*(?:\[|\.(?:get|pop|setdefault)\()\s*['"])""")
"""A use of the whole `params` dict, after which other code may read keys that this source does not mention."""


def notes_of(params: Mapping[str, Any], code: Path) -> Iterator[str]:
    """Yield a sentence for each name in `params` that is probably misspelt."""
    if not params:
        return
    source = "\n".join(path.read_text(encoding="utf-8", errors="replace") for path in sorted(code.rglob("*.py")))
    sources = params.get("sources")
    chosen_names = sources if isinstance(sources, Mapping) else ()  # the user names a mixture's sources freely
    unused = [name for name in find_unused_keys(params, source) if name not in chosen_names]
    if not unused:
        return
    is_passed_on = BY_NAME.search(source) is not None
    # If all params are passed on, `beta2` need not be a misspelt `beta1`: other code may read both.
    words = set(WORD.findall(source)) - (set(params) if is_passed_on else set())
    for name in dict.fromkeys(unused):
        if meant := get_close_matches(name, words, 1, 0.8):
            yield Reason.of(Code.HEARD_NOTE_MEANT, given=repr(name), meant=repr(meant[0]))
        elif not is_passed_on:
            yield Reason.of(Code.HEARD_NOTE_UNNAMED, given=repr(name))


def find_unused_keys(params: Mapping[str, Any], source: str) -> Collection[str]:
    """Return the keys, including nested ones, that do not occur in the source."""
    found = [name for name in params if not _contains_word(source, name)]
    for value in params.values():
        if isinstance(value, Mapping):
            found += find_unused_keys({str(name): item for name, item in value.items()}, source)
    return found


def _contains_word(source: str, word: str) -> bool:
    literal = re.escape(word)
    # A pattern that begins with a literal is searched for many times faster than one that begins with a lookbehind.
    return re.search(rf"{literal}(?<!\w{literal})(?!\w)", source) is not None
