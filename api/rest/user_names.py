"""Validation of user names."""

from typing import Annotated

from pydantic import AfterValidator

from workers.common.messages.reason import Reason
from workers.common.spec.coercion import Name

RESERVED_NAMES = frozenset({"reader", "user", "operator", "retention", ".", ".."})
"""The shared tokens, the user of automatic deletions in the audit log, and names that a URL path cannot contain."""


def check_unreserved(name: str) -> str:
    """Return a name. Raises ValueError if it is reserved, in any letter case."""
    if name.casefold() in RESERVED_NAMES:
        raise ValueError(Reason.of("user_name_reserved"))
    return name


UserName = Annotated[Name, AfterValidator(check_unreserved)]
