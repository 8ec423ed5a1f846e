"""SDK methods for team secrets."""

import re
from typing import TypedDict

from ..connection import Connection, quote_segment
from ..responses import Timestamp

MAX_SECRET_BYTES = 16 << 10


class Secret(TypedDict):
    """A team secret, without its value."""

    team: str
    name: str
    updated_by: str
    updated: Timestamp
    is_usable: bool
    """False if the service's key does not decrypt it. Set the secret again."""


def check_secret_name(name: str) -> None:
    """Raise ValueError for a malformed name. It may be a pasted value, which must not reach the audit log."""
    if not re.fullmatch(r"[A-Za-z_][A-Za-z0-9_]*", name):
        raise ValueError("a secret's name must be ASCII letters, digits and '_', with no leading digit and no value")


class SecretsMethods(Connection):
    """Methods of `Client` for team secrets."""

    def secrets(self, team: str | None = None) -> list[Secret]:
        """List a team's secrets, without their values. `team` defaults to the caller's only team."""
        return self._call("GET", self._locate_secrets(team))["items"]

    def set_secret(self, name: str, value: str, team: str | None = None) -> Secret:
        """Create or replace a team secret. Jobs that list `name` in `secrets` get it as an environment variable."""
        check_secret_name(name)
        return self._call("PUT", f"{self._locate_secrets(team)}/{name}", json={"value": value})

    def delete_secret(self, name: str, team: str | None = None) -> None:
        """Delete a team secret. Running ranks keep the value."""
        check_secret_name(name)
        self._send("DELETE", f"{self._locate_secrets(team)}/{name}")

    def _locate_secrets(self, team: str | None) -> str:
        if team is None:
            team = self._find_only_team()
        return f"/v1/teams/{quote_segment(team)}/secrets"
