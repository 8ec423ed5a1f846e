"""Assertions on messages by code, for text that has passed through an exception, the CLI or REST."""

import re
from string import Formatter

from workers.common.messages.plurals import to_singular
from workers.common.messages.reason import MESSAGES


def pattern(code, /, **arguments):
    """Return a regex for a catalog message. Arguments are regexes; omitted arguments match anything."""
    pieces = [(text, name) for text, name, _, _ in Formatter().parse(MESSAGES[code][0])]
    assert arguments.keys() <= {name for _, name in pieces}, f"{code} lacks some of {list(arguments)}"
    return "".join(match_text(text) + (f"(?s:{arguments.get(name, '.*?')})" if name else "") for text, name in pieces)


def match_text(text):
    """Return a regex for a template's text, which is in the singular after a count of 1."""
    singular = to_singular(text)
    return re.escape(text) if singular == text else f"(?:{re.escape(text)}|{re.escape(singular)})"


def has_code(text, code, /, **arguments):
    """Return whether the text contains the message with this code and these arguments."""
    return re.search(pattern(code, **arguments), text) is not None
