"""Authenticated encryption (AES-256-GCM) of secrets, with a key file that stays out of the database and its backups."""

import contextlib
import os
import tempfile
from dataclasses import dataclass, field
from pathlib import Path

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from service.errors import Unsupported
from service.settings import read_credential
from workers.common.storage.folder import sync_path

KEY_FILE = "secrets.key"
KEY_BYTES = 32
NONCE_BYTES = 12


@dataclass(frozen=True, slots=True)
class SecretKey:
    """An installation's key. A ciphertext is bound to its label, so it cannot be copied to another row."""

    material: bytes = field(repr=False)

    def encrypt(self, value: str, label: str) -> bytes:
        """Return a random nonce followed by the ciphertext."""
        nonce = os.urandom(NONCE_BYTES)
        return nonce + AESGCM(self.material).encrypt(nonce, value.encode(), label.encode())

    def decrypt(self, data: bytes, label: str) -> str | None:
        """Return the value, or None if the key, the label or the data is wrong."""
        try:
            return AESGCM(self.material).decrypt(data[:NONCE_BYTES], data[NONCE_BYTES:], label.encode()).decode()
        except (InvalidTag, ValueError):
            return None


def load_key(home: Path) -> SecretKey | None:
    """Return the key, or None if its file is missing or malformed. Raises Unsupported if it cannot be read."""
    try:
        material = bytes.fromhex(read_credential(home / KEY_FILE))
    except (FileNotFoundError, ValueError):
        return None
    except OSError as error:
        raise Unsupported(f"cannot read {KEY_FILE} in Muster's home directory: {error.strerror}") from error
    return SecretKey(material) if len(material) == KEY_BYTES else None


def ensure_key(home: Path) -> SecretKey:
    """Return the key, and create it on first use. Raises Unsupported if its file is unusable."""
    if (key := load_key(home)) is not None:
        return key
    try:
        _create_key_file(home / KEY_FILE)
    except OSError as error:
        raise Unsupported(f"cannot create {KEY_FILE} in Muster's home directory: {error.strerror}") from error
    if (key := load_key(home)) is None:
        remedy = "restore it from a copy, or delete it and set all secrets again"
        raise Unsupported(f"{KEY_FILE} in Muster's home directory is malformed; {remedy}")
    return key


def _create_key_file(path: Path) -> None:
    """Publish a complete file with mode 0600. A hard link never replaces the key of a concurrent process."""
    with tempfile.NamedTemporaryFile("w", dir=path.parent, prefix=f".{path.name}.") as staging:
        staging.write(os.urandom(KEY_BYTES).hex())
        staging.flush()
        os.fsync(staging.fileno())
        with contextlib.suppress(FileExistsError):
            os.link(staging.name, path)
    sync_path(path.parent)  # the key must be durable before the first ciphertext is
