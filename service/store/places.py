"""Identification of folders by inode, which tells a moved SQLite database or storage from a copy."""

import socket
from dataclasses import dataclass
from pathlib import Path

from sqlalchemy import Engine

from service.store.mounts import is_mount_point
from workers.common.storage.config import is_s3


@dataclass(frozen=True, slots=True)
class Place:
    """The folder of an SQLite database."""

    host: str
    path: str
    inode: int

    def matches(self, other: "Place") -> bool:
        """Return whether both are one folder. A rename or a new container keeps the inode, and a new disk the path."""
        return self.inode == other.inode or (self.host, self.path) == (other.host, other.path)


def locate_database(engine: Engine) -> Place | None:
    """Return the place of an SQLite database, or None for PostgreSQL."""
    if engine.dialect.name != "sqlite" or not engine.url.database:
        return None
    folder = Path(engine.url.database).resolve().parent
    return Place(socket.gethostname(), str(folder), read_inode(str(folder)))


def is_external(root: str) -> bool:
    """Return whether a storage is a bucket, a link or a mount, which a copy of the home directory would share."""
    return is_s3(root) or Path(root).is_symlink() or is_mount_point(Path(root))


def read_inode(root: str) -> int:
    """Return a folder's inode, or 0 for a bucket or a missing folder."""
    return Path(root).stat().st_ino if Path(root).exists() else 0
