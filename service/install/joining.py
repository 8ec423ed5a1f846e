"""The exchange by which a node joins: a release check, the node's configuration, and a probe of the storage.

A node receives Ray's address and token, the storage configuration and the hub setting. It receives no role token, no
database URL and no secrets key.
"""

import secrets
import sys
from datetime import datetime, timedelta
from importlib.metadata import version
from pathlib import Path
from typing import Annotated, Any, Self

from pydantic import BaseModel, Field

from service.errors import Unsupported
from service.install.home import create_home
from service.install.secret_files import RAY_TOKEN
from service.install.storage_setup import SERVICE_TIMEOUTS
from service.settings import Settings, load_settings, read_token, write_private
from workers.common.errors import StorageError
from workers.common.messages.reason import Reason
from workers.common.storage.artifacts.hccl_records import JOINED_STORAGE
from workers.common.storage.backends import open_storage
from workers.common.storage.config import CONFIG_FILE, S3Config, find_root, load_config, save_config
from workers.common.storage.interface import Storage
from workers.isolation.config import Isolation

PROBES = "join"
"""The storage prefix of probe objects."""
PROBE_LIFETIME = timedelta(hours=1)
"""A node deletes its probe. This is the age at which the API deletes those of nodes that could not."""
Version = Annotated[str, Field(pattern=r"^[\w.+-]{1,40}$")]


class Release(BaseModel):
    """The versions that must be equal on a joining node and the API's machine. `python` is MAJOR.MINOR."""

    muster: Version
    ray: Version
    python: Version

    @classmethod
    def detect(cls, muster: str) -> Self:
        """Return this machine's versions, given that of Muster."""
        return cls(muster=muster, ray=version("ray"), python=f"{sys.version_info.major}.{sys.version_info.minor}")


class NodeConfig(BaseModel):
    """What a node needs to run ranks. `s3` is null for folder storage. `probe` is a key that the node must find."""

    ray_address: str
    ray_token: str = Field(repr=False)
    hub: str
    storage: str
    s3: dict[str, Any] | None = Field(repr=False)
    probe: str
    isolation: Isolation | None = None
    ray_tls: bool = False


def find_release_mismatch(node: Release, cluster: Release) -> Reason | None:
    """Return why a node with this release cannot join, or None."""
    differing = [(name.capitalize(), own, wanted) for name, own in node if own != (wanted := getattr(cluster, name))]
    if not differing:
        return None
    has = ", ".join(f"{name} {own}" for name, own, _ in differing)
    has = has.replace("Muster 0.2.0", "Muster 0.2.0/0.3.0")  # release 0.3.0 reports its version as 0.2.0
    needs = ", ".join(f"{name} {wanted}" for name, _, wanted in differing)
    return Reason.of("join_release_mismatch", now=has, wanted=needs)


def issue_config(home: Path, storage: Storage, now: datetime) -> NodeConfig:
    """Return the configuration for one node, and write its probe."""
    settings = load_settings(home)
    s3 = load_config(home / CONFIG_FILE)
    return NodeConfig(
        ray_address=settings.ray_address,
        ray_token=read_token(home, "ray"),
        hub=settings.hub,
        storage=find_root(home),
        s3=None if s3 is None else s3.to_dict(),
        probe=_write_probe(storage, now),
        isolation=settings.isolation,
        ray_tls=settings.ray_tls,
    )


def _write_probe(storage: Storage, now: datetime) -> str:
    """Write an object with a new key, which a copy of the storage cannot have."""
    for key in storage.list(PROBES):
        if key < f"{PROBES}/{now - PROBE_LIFETIME:%Y%m%d%H%M%S}":
            storage.delete(key)
    key = f"{PROBES}/{now:%Y%m%d%H%M%S}-{secrets.token_hex(8)}"
    storage.put(key, key.encode())
    return key


def check_storage(config: NodeConfig) -> None:
    """Read and delete the probe from this node. Raises Unsupported if the node cannot use the storage."""
    try:
        storage = open_storage(config.storage, None if config.s3 is None else S3Config(**config.s3), SERVICE_TIMEOUTS)
        if storage.read(config.probe) == config.probe.encode():
            storage.delete(config.probe)
            return
        why = "the API's test object is not there"
    except (StorageError, OSError) as error:
        why = str(error)
    if config.s3 is None:
        remedy = (
            "mount that folder at the same path and join as the user that owns it, "
            "or move the installation to object storage with `muster storage migrate`"
        )
    else:
        remedy = "make sure that this node reaches the same server at the installation's --storage-endpoint"
    raise Unsupported(f"this node cannot use the cluster's storage {config.storage} ({why}); {remedy}")


def save_node_config(settings: Settings, config: NodeConfig) -> None:
    """Store the node's settings and credentials in its private home directory."""
    home = settings.home
    create_home(home)
    write_private(home / RAY_TOKEN, config.ray_token)
    if config.s3 is None:
        (home / CONFIG_FILE).unlink(missing_ok=True)
        write_private(home / JOINED_STORAGE, config.storage)
    else:
        save_config(home / CONFIG_FILE, S3Config(**config.s3))
    settings.save()
