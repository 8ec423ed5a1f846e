"""SDK methods for the tokens with which nodes join a cluster."""

from typing import Literal, TypedDict

from ..connection import Connection, quote_segment
from ..responses import Timestamp


class JoinToken(TypedDict):
    """A join token, without its secret."""

    id: str
    name: str
    state: Literal["active", "expired", "revoked"]
    created_by: str
    created: Timestamp
    expires: Timestamp
    revoked: Timestamp | None


class NewJoinToken(JoinToken):
    """A new join token. `token` cannot be retrieved again."""

    token: str


class JoinTokensMethods(Connection):
    """Methods of `Client` for join tokens."""

    def create_join_token(self, name: str, expires_in: float | str = "24h") -> NewJoinToken:
        """Create a token for `muster join` (operators only). `expires_in` is in seconds or a duration."""
        return self._call("POST", "/v1/join-tokens", json={"name": name, "expires_in": expires_in})

    def join_tokens(self) -> list[JoinToken]:
        """List the join tokens, oldest first (operators only)."""
        return self._call("GET", "/v1/join-tokens")["items"]

    def revoke_join_token(self, token_id: str) -> JoinToken:
        """Revoke a join token (operators only). Nodes that have joined with it stay in the cluster."""
        return self._call("DELETE", f"/v1/join-tokens/{quote_segment(token_id)}")
