"""Encryption of a webhook's URL and signing secret at rest, with the key of the team secrets."""

from dataclasses import dataclass, field
from pathlib import Path

from service.store.access.secret_key import ensure_key, load_key


@dataclass(frozen=True, slots=True)
class Endpoint:
    """A webhook's confidential fields."""

    url: str = field(repr=False)
    secret: str = field(repr=False)


def encrypt_endpoint(home: Path, webhook: str, endpoint: Endpoint) -> bytes:
    """Return a ciphertext that is bound to the webhook's id. Raises Unsupported if the key file is unusable."""
    return ensure_key(home).encrypt(f"{endpoint.secret} {endpoint.url}", f"webhook/{webhook}")


def decrypt_endpoint(home: Path, webhook: str, ciphertext: bytes) -> Endpoint | None:
    """Return the endpoint, or None if the key is missing or was replaced. Raises Unsupported if it is unreadable."""
    key = load_key(home)
    text = None if key is None else key.decrypt(ciphertext, f"webhook/{webhook}")
    if text is None:
        return None
    secret, _, url = text.partition(" ")
    return Endpoint(url, secret)
