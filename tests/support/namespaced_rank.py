"""A rank entry point for which each network namespace is a node, so that no shared memory bypasses the link."""

import hashlib
from pathlib import Path

from workers.collectives import memory
from workers.rank.rank_main import run_and_exit

__all__ = ["run_and_exit"]


def identify_namespace() -> bytes:
    return hashlib.sha256(str(Path("/proc/self/ns/net").stat().st_ino).encode()).digest()[:16]


memory.node_id = identify_namespace
